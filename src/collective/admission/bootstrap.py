"""Founding: a root, a first member, and the first entries of their feeds, all in one home."""

from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from collective.admission.member_keys import HomeKeys, furnish, open_home_keys
from collective.catalog import Catalog, Member, member_feed_id
from collective.catalog.datastores import create_datastore
from collective.catalog.hosted import note_arrived
from collective.core.errors import Conflict, Misconfigured
from collective.identity import MemberAuthority, RootAuthority, save_private_key
from collective.wire import feed_pb2

OpenCatalog = Callable[[HomeKeys, x509.Certificate], Catalog]


def name_is_taken(member: Member) -> Conflict:
    """The error for joining by the name of a member, with the remedy for a home that was lost."""
    if member.removed:
        return Conflict(f"{member.domain} was removed, and that name cannot join again", "choose another name")
    return Conflict(
        f"{member.domain} is a member already, with another key",
        "choose another name; if that home was lost, bring it back instead: collective recover --help",
    )


def admit(member_domain: str, ca: x509.Certificate) -> feed_pb2.AdmitMember:
    """The change of the root feed that makes a member."""
    ca_der = ca.public_bytes(Encoding.DER)
    return feed_pb2.AdmitMember(
        member_domain=member_domain, ca_certificate=ca_der, generation=1, member_feed_id=member_feed_id(ca_der)
    )


def begin_member_feed(catalog: Catalog, endpoints: Iterable[feed_pb2.Endpoint]) -> None:
    """Write the first entry of a new member's feed: the signing certificate, then the member record."""
    keys = catalog.writer.own
    catalog.writer.publish(
        feed_pb2.SigningKey(certificate=keys.signing_certificate.public_bytes(Encoding.DER)),
        feed_pb2.Card(wrapping_key=keys.wrapping_key.public_key().public_bytes_raw(), endpoints=endpoints),
    )
    note_arrived(catalog.writer, 0)  # begins the count: without one, a sparse file would use up the pledge


def found_federation(
    directory: Path,
    federation_domain: str,
    member_domain: str,
    endpoints: Iterable[feed_pb2.Endpoint],
    now: float,
    open_catalog: OpenCatalog,
    root_directory: Path | None,
    datastores: Iterable[tuple[bytes, int, int]],
) -> None:
    """Make root, first member and `datastores` (path, strategy, copies) in the identity `directory`. `now` in seconds.

    `root_directory` names a folder with an existing root-ca.crt and .key to found upon. Raises: Misconfigured.
    """
    root = RootAuthority.load(root_directory) if root_directory else RootAuthority.create(federation_domain, now)
    if (other := root.federation_domain) != federation_domain:
        raise Misconfigured(f"the root in {root_directory} is not for {federation_domain}", f"write --domain {other}")
    ca_key, request = MemberAuthority.create_request(member_domain)
    ca = root.sign_member(member_domain, request, now)
    furnish(directory, MemberAuthority(ca, ca_key, root.certificate), now)
    save_private_key(directory / "root-ca.key", root.key)
    with closing(open_catalog(open_home_keys(directory), root.certificate)) as catalog:
        catalog.writer.publish_root(admit(member_domain, ca))
        begin_member_feed(catalog, endpoints)
        for path, strategy, replicas in datastores:
            create_datastore(catalog.writer, path, strategy, replicas, {})
