"""Problems of the other members' homes: silent, slow, full, or refusing this one."""

import re
from collections.abc import Iterable, Mapping, Sequence, Set

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.copy_totals import totals_at
from collective.catalog.queries.reader import Reader
from collective.core.address import member_identity
from collective.core.errors import names_removal
from collective.core.layout import CHACHA20_POLY1305
from collective.gossip import State
from collective.health.finding import MEMBER_NODE_DOWN, Finding
from collective.health.member_findings import removal_words
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.peers.answer_times import PathTimes
from collective.transfer.replicas.placement import full_members

SLOW_SECONDS = 1.0  # a film starts with several questions
SLOW_ANSWERS = 20  # over a minute and a half
DISTRUST = re.compile("does not trust|is not among those that")  # how `TrustStore` refuses, here or there
SHUT_OUT = ("removed", "replaced")  # kinds of findings: other homes refuse this one
REPLACED_MEND = "use the other, and stop this one; before that, `collective get` fetches what was stored here alone"


def earlier_version_notes(reader: Reader) -> Iterable[Finding]:
    """For a machine without AES instructions: members whose version keeps it from the quicker encryption."""
    for member in reader.active_members().values():
        if member.record is not None and member.domain != reader.own_domain and member.chunk_format < CHACHA20_POLY1305:
            yield Finding(
                "note",
                f"the version at {member.domain} does not know the encryption that is four times as fast on this"
                " machine; files that were stored with it do not open there",
                "update Collective there",
                "slow-encryption",
                member.domain,
            )


def who_replaced(own_domain: str, peers: Mapping[str, PeerState]) -> list[str]:
    """Members that refuse this machine because another one took its place. They may still be connected to it."""
    revoked = f"the certificate of coord@{own_domain} was revoked"
    return [domain for domain, state in peers.items() if revoked in state.reason]


def replaced_words(who: Iterable[str]) -> str:
    """For people on such a machine."""
    return f"another machine has taken this home's place, as {' and '.join(who)} answered: this one is refused"


def peer_findings(reader: Reader, peers: Mapping[str, PeerState], invited: Set[str]) -> Iterable[Finding]:
    """`invited`: who was admitted and has said nothing yet; they need not answer."""
    reasons = {domain: state.reason for domain, state in peers.items() if not state.connected}
    refusing = [domain for domain, reason in reasons.items() if names_removal(reason, reader.own_domain)]
    if refusing:
        yield Finding(
            "error",
            f"this home was removed from the federation, as {' and '.join(refusing)} answered",
            "ask the home that founded it; to come back, join with a new invite, another name and another --home",
            "removed",
        )
    replaced = who_replaced(reader.own_domain, peers)
    if replaced:
        yield Finding("error", replaced_words(replaced), REPLACED_MEND, "replaced")
    for domain, state in peers.items():
        if domain in invited or domain in refusing or domain in replaced:
            continue
        if not state.connected and state.state is not State.LEFT and DISTRUST.search(state.reason):
            mend = f"{state.reason}; the home that has `federation.trusted_domains` in config.json adds the other there"
            yield Finding("warning", f"{domain} cannot be reached", f"{mend}, and restarts", "member-down", domain)
        elif not state.connected and state.state is not State.LEFT:
            dialled = f"{state.reason}; " if state.reason else "it is being dialled; "
            yield Finding(
                "warning",
                f"{domain} cannot be reached",
                f"{dialled}collective ping {member_identity(domain)} tries it now; if it has a new address that its"
                " dynamic DNS lacks, name that in `network.peers` of config.json",
                "member-down",
                domain,
            )
        elif state.state is State.LEFT and (count := totals_at(reader, domain).held):
            yield Finding(
                "warning",
                f"{domain} left; copies of your files lie there and cannot be reached: {count}",
                "it comes back with `--come-back` added to its start command; if it is not to:"
                f" {removal_words(reader, domain)}, and others get its copies",
                "member-left",
                domain,
            )


def shut_out_finding(reader: Reader, peers: Mapping[str, PeerState]) -> Finding | None:
    """That the other homes refuse this one. None while any is connected, since a single member may lie."""
    if any(peer.connected for peer in peers.values()):
        return None
    return next((finding for finding in peer_findings(reader, peers, set()) if finding.kind in SHUT_OUT), None)


def member_node_findings(silent_nodes: Mapping[str, Sequence[str]]) -> Iterable[Finding]:
    """`silent_nodes`: addresses by member, of other homes that hold copies and say that these do not answer."""
    for domain, addresses in sorted(silent_nodes.items()):
        mend = f"ask {member_identity(domain)} to start it; `collective status` there names the cause"
        for address in addresses:
            yield Finding("warning", f"{address} does not answer, as its home reports", mend, MEMBER_NODE_DOWN, address)


def invited_members(writer: FeedWriter) -> set[str]:
    """Members that were admitted and have not published a member record yet. Empty in a new home that lacks even the
    record of the admitting member: it cannot tell, and counts the others as unreachable."""
    reader = writer.reader
    silent = {member.domain for member in reader.members() if member.record is None}
    is_new = reader.root_state().signer in silent - reader.removed_members() and not writer.unverified_feeds()
    return set() if is_new else silent


def invited_notes(writer: FeedWriter, invited: Set[str]) -> Iterable[Finding]:
    """Notes on members that were admitted and never connected. None in recovery mode: after the loss of the database
    all members look like that."""
    if writer.unverified_feeds():
        return
    for member in writer.reader.members():
        if member.domain in invited and not member.removed and member.domain != writer.own_domain:
            yield Finding(
                "note",
                f"{member.domain} was admitted and has never connected",
                f"start the coordinator there; if it runs, collective ping {member_identity(member.domain)} shows which"
                " address is dialled, and `network.peers` of config.json takes another;"
                f" if it is not to come: {removal_words(writer.reader, member.domain)}",
                "member-invited",
                member.domain,
            )


def failed_findings(failed: Iterable[str]) -> Iterable[Finding]:
    """`failed`: members that lacked a quarter or more of the copies that they were asked for."""
    for domain in sorted(failed):
        yield Finding(
            "warning",
            f"{domain} did not show the copies that it says it holds: they do not count, and are made at other homes",
            "its owner should look at its disk, and at `collective status` there; it is asked again every day",
            "member-lacks-copies",
            domain,
        )


def full_member_notes(reader: Reader) -> Iterable[Finding]:
    """Members that hold copies of this home's files and take no more."""
    for domain in sorted(full_members(reader)):
        if totals_at(reader, domain).held:
            yield Finding(
                "note",
                f"{domain} takes no new copies: its disks are missing or full, or it offers nothing",
                "other homes get them; `collective status` there names the cause",
                "member-full",
                domain,
            )


def slow_findings(times: Mapping[tuple[str, str], PathTimes], peers: Mapping[str, PeerState]) -> Iterable[Finding]:
    """Connected members whose median round trip has been slow for minutes."""
    for (domain, path), found in times.items():
        state = peers.get(domain)
        median = found.recent_seconds(0.5, SLOW_ANSWERS)
        if state is not None and state.connected and len(found.recent) >= SLOW_ANSWERS and median > SLOW_SECONDS:
            yield Finding(
                "warning",
                f"{domain} answers slowly over {path}: half of the messages take over {median:.1f} s",
                f"collective ping {member_identity(domain)} shows it now; look for what fills the line of either home",
                "member-slow",
                domain,
            )
