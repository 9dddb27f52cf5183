"""Which home signs the root feed: the founder's, until a deputy's takes over because that one is gone for good.

    founder signs --`take_over`--> a deputy opens the next epoch and signs --> the founder returns and follows it
    two deputies opened epochs with one number --`settle_rivals`--> whose domain sorts first opens the next, on its own
    an epoch supersedes its opener's removal --`depose_removed_signer`--> a home that signed before opens the next

What the others had signed meanwhile comes back as superseded entries, and is signed again (recovery/reapply).
"""

from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from collective.catalog.entries.entry import decode, parse_body, parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.recovery.new_epochs import open_epoch
from collective.core.errors import Misconfigured, NotFound, Refused
from collective.identity import unwrap_key, wrap_key
from collective.wire import feed_pb2

KEY_NAME = b"root"


def deputy_for(writer: FeedWriter, domain: str) -> feed_pb2.Deputy:
    """The root's key, wrapped to a member's wrapping key. Raises: NotFound, Refused."""
    member = writer.reader.active_members().get(domain)
    if member is None:
        raise NotFound(f"{domain} is no member", "`collective federation members` lists them")
    if member.record is None:
        raise Refused(f"{domain} was admitted and has never connected", "wait until its coordinator runs")
    if writer.own.root_key is None:
        raise Refused("this home does not hold the federation's root key")
    recipient, key = member.record.wrapping_key, writer.own.root_key.private_bytes_raw()
    wrapped = wrap_key(recipient, key, feed_id=writer.root_feed_id, key_name=KEY_NAME)
    return feed_pb2.Deputy(member_domain=domain, recipient_key=recipient, wrapped_key=wrapped)


def root_key_of(writer: FeedWriter) -> Ed25519PrivateKey:
    """The root's key, of a home that has it or is a deputy's. Raises: Refused, Corrupt."""
    if writer.own.root_key is not None:
        return writer.own.root_key
    deputy = writer.reader.root_state().deputies.get(writer.own_domain)
    if deputy is None:
        raise Refused(
            "this home is no deputy", "the home that admits members names one: collective federation deputy add NAME"
        )
    raw = unwrap_key(writer.own.wrapping_key, deputy.wrapped_key, feed_id=writer.root_feed_id, key_name=KEY_NAME)
    key = Ed25519PrivateKey.from_private_bytes(raw)
    if key.public_key() != writer.applier.root_certificate.public_key():
        raise Refused("what this home received as the root's key is another one", "ask for it again")
    return key


def take_over(writer: FeedWriter, key: Ed25519PrivateKey) -> None:
    """Sign the root feed here from now on. Raises: Misconfigured while feeds of this home are unverified."""
    writer.check_verified(writer.root_feed_id)
    if writer.own_feed_is_unverified():
        raise Misconfigured("this home is in recovery mode", "wait until `collective status` says that it is over")
    writer.own = replace(writer.own, root_key=key)
    with writer.database.change():
        open_epoch(writer, writer.root_feed_id)


def depose_removed_signer(writer: FeedWriter) -> bool:
    """Take over from a home whose removal was rolled back here, and which may never sign it again; whether it did."""
    if writer.own.root_key is None or writer.writes("root", ""):
        return False
    root, signer = writer.root_feed_id, writer.reader.root_state().signer
    entries = writer.database.column("SELECT entry FROM abandoned WHERE feed_id = ?", root)
    bodies = (decode(feed_pb2.RootBody, parse_entry(raw).public_part) for raw in entries)
    rollbacks = sum(one.remove_member.member_domain == signer for body in bodies for one in body.operations)
    if not rollbacks:
        return False
    if writer.own_domain not in writer.reader.active_members() or writer.unverified_feeds() or writer.is_forked(root):
        return False
    members = [member.domain for member in writer.reader.members()]
    if rollbacks > 1 and signer in members[: members.index(writer.own_domain)]:
        return False  # two homes that removed each other would take turns without end: the later member yields
    take_over(writer, writer.own.root_key)
    writer.observer.warning("root.taken_over", before=signer)
    return True


def settle_rivals(writer: FeedWriter) -> bool:
    """Open the next epoch of the root feed when another home opened one with this number and its domain sorts after
    this one; whether it did."""
    feed = writer.reader.feed(writer.root_feed_id)
    if feed is None or not writer.writes("root", "") or writer.is_unverified(feed.feed_id):
        return False
    rivals = writer.database.rows(
        "SELECT entry FROM abandoned WHERE feed_id = ? AND epoch_number = ? AND epoch_id <> ? ORDER BY seq",
        feed.feed_id,
        feed.head.epoch_number,
        feed.head.epoch_id,
    )
    openers = {parse_body("root", parse_entry(raw).public_part).epoch_start.opened_by for (raw,) in rivals}
    if not any(opener > writer.own_domain for opener in openers):
        return False
    with writer.database.change():
        open_epoch(writer, feed.feed_id)
    return True
