"""Problems of this home's nodes, of the other members and of the coordinator itself."""

from __future__ import annotations

import errno
import os
import shlex
import shutil
from collections.abc import Callable, Container, Iterable, Mapping, Sequence, Set
from pathlib import Path

from collective.catalog import holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import path_text
from collective.catalog.queries.copy_totals import copy_totals, totals_at
from collective.catalog.queries.reader import Reader
from collective.core.address import member_identity
from collective.core.clock import SKEW_HINT, SKEW_SECONDS
from collective.core.disk_errors import INODES_HINT, disk_error
from collective.core.errors import CollectiveError, Full, Unreachable, names_removal
from collective.core.layout import CHACHA20_POLY1305
from collective.core.mount_table import is_volatile
from collective.core.processes import continue_line
from collective.core.sizes import format_count, format_size, format_skew, format_span
from collective.gossip import State
from collective.health.event_loop_lag import hold_findings
from collective.health.finding import CHECKING, MEMBER_NODE_DOWN, Finding
from collective.health.member_findings import removal_words
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.peers.answer_times import PathTimes
from collective.transfer.replicas.placement import full_members
from collective.wire import lane_pb2

CERTIFICATE_WARNING_SECONDS = 14 * 86400.0  # it should have been renewed when 30 days were left
SLOW_SECONDS = 1.0  # a film starts with several questions
SLOW_ANSWERS = 20  # over a minute and a half
FULL_SHARE = 20  # one part in so many is left
NAMED_AT_MOST = 3
LOST_LISTED = 10_000  # about a megabyte of a report
HOME_DISK_INODES = 100  # more than the coordinator's ballast frees
HOME_DISK_SLOW_SECONDS = 5.0  # a busy disk takes a second or two
HOME_DISK_SHARE, HOME_DISK_BYTES = 100, 100_000_000  # the lesser is little room for a database
REPAIR_OR_REVOKE = "repair its disk and start it again; or give up what is on it: collective enroll revoke"
SAVE_REMAINS = "to save what is left of a file, copy it from a mount with `dd if=FILE of=COPY bs=64K conv=noerror,sync`"
REMOVE_EMBEDDED = "start the coordinator without --storage, then: collective enroll revoke node-01"
FREE_OWN_FILES = "give up what was removed (`collective trash empty`), remove files, or add storage"
UNREGISTERED = "has not answered since the coordinator started"
SHUT_OUT = ("removed", "replaced")  # kinds of findings: other homes refuse this one
REPLACED_MEND = "use the other, and stop this one; before that, `collective get` fetches what was stored here alone"


def node_findings(
    nodes: Sequence[NodeRecord],
    draining: Mapping[str, CollectiveError | None],
    embedded_log: str,
    start_error: tuple[str, str],
    when_full: Callable[[], str] = lambda: FREE_OWN_FILES,
) -> Iterable[Finding]:
    """Problems of this home's nodes. `draining`: the nodes being drained by address, each with the error that blocks
    it, if any. `embedded_log`: the log of the coordinator's own node, "" if it has none. `start_error`: why that node
    does not start, and the remedy. `when_full` gives the remedy for a full node."""
    reason, hint = start_error
    if embedded_log and all(node.address.local_part != "node-01" for node in nodes):
        yield Finding(
            "error",
            f"{'node-01' if nodes else 'the storage node'} has not started yet{reason and f': {reason}'}",
            hint if reason else f"collective logs --process node says why ({embedded_log}); it is tried again",
            "node-down",
        )
    with_room = _with_room([node for node in nodes if str(node.address) not in draining])
    for node in nodes:
        name = str(node.address)
        if node.status is None:
            is_own = bool(embedded_log) and name.startswith("node-01@")
            yield _node_down(node, start_error if is_own else None)
            continue
        yield from hold_findings(name, node.status.loop)
        yield from _disk_findings(name, node.status, is_bucket=node.is_bucket)
        if abs(ahead := node.status.clock_ahead_seconds) > SKEW_SECONDS:
            yield Finding(
                "warning", f"the clock of {name} is {format_skew(ahead)} this machine's", SKEW_HINT, "clock", name
            )
        if node.status.is_read_only:
            cause, mend = node.trouble
            if name not in draining and not node.is_silent_to_others:  # a drain has to read it
                mend += f"; or move its data to other disks: collective node drain {node.address.local_part}"
            yield Finding("error", f"{name} takes nothing new: {cause}", mend, "disk-read-only", name)
        elif name not in draining and not _has_room(node):
            yield _full_node(name, node.status, node.capacity_bytes, with_room, when_full())
        if (obstacle := draining.get(name)) and not node.is_empty:
            mend = obstacle.hint or "it is tried again every minute"
            mend += f"; or use {node.address.local_part} again: collective node drain {node.address.local_part} --undo"
            yield Finding("warning", f"{name} cannot be emptied: {obstacle.message}", mend, "node-stays-full", name)


def unregistered_findings(addresses: Iterable[str], problems: Mapping[str, tuple[str, str]]) -> Iterable[Finding]:
    """Nodes that this home had before its coordinator started, and still waits for. `problems`: why some do not
    start, and the remedy."""
    for address in sorted(addresses):
        mend = "start it, with --coordinator HOST:PORT if it runs and does not find this machine"
        mend += f"; if it is gone for good: collective enroll revoke {address.partition('@')[0]}"
        reason, mend = problems.get(address, ("", mend))
        yield Finding("error", f"{address} {UNREGISTERED}{reason and f': {reason}'}", mend, "node-down", address)


def _node_down(node: NodeRecord, start_error: tuple[str, str] | None) -> Finding:
    """`start_error`: None for a node that the coordinator does not start itself."""
    name = str(node.address)
    if node.trouble[0]:
        what, mend = f"cannot use its disk: {node.trouble[0]}", node.trouble[1]
    elif start_error is None:
        what, mend = "does not answer", "start it at its machine, with its options there: collective node"
        mend += "; as a service: sudo systemctl start collective-node@USER"
        mend += f"; if it runs, its --lane or a firewall keeps this machine from {', '.join(node.places)}"
        mend += ", or its disk hangs, or its clock is months off"
    else:
        reason, hint = start_error
        what = f"does not answer: {reason}" if reason else "does not answer"
        mend = hint or (
            "it is started again by itself; collective logs --process node says why it ended;"
            " if it has not, its disk may hang: look at `dmesg`"
        )
    return Finding("error", f"{name} {what}", mend, "node-down", name)


def _disk_findings(name: str, status: lane_pb2.NodeStatusReply, *, is_bucket: bool) -> Iterable[Finding]:
    """Errors of a node's disk or object store, and broken chunks on it."""
    if is_bucket:
        storage = "object store"
        errors_mend = status.last_disk_hint or "look at the object store's servers and logs"
        broken_mend = "look at the disks of the object store; this ends when other homes have sent the chunks again"
    else:
        storage, quarantine = "disk", f"{status.storage_path}/quarantine"
        hint = status.last_disk_hint or "look at dmesg and smartctl -a"
        errors_mend = f"on its machine: {hint}; after a repair, start the node again"
        broken_mend = f"look at the disk's health (smartctl -a); when all copies are there again, empty {quarantine}"
    if status.disk_errors and not (is_bucket and status.is_read_only):  # else that finding has the same words
        times = format_count(status.disk_errors, "time")
        failed = f"failed {times} since the node started, last: {status.last_disk_error}"
        yield Finding("warning", f"the {storage} of {name} {failed}", errors_mend, "disk-errors", name)
    if status.is_volatile:
        what = f"{name} loses its chunks when its machine restarts: {status.storage_path} lies in memory"
        mend = "stop the node, copy that folder to a disk with `rsync -a`, and name the copy with --storage-path"
        yield Finding("warning", what, mend, "disk-volatile", name)
    if status.quarantined_count:
        broken = format_count(status.quarantined_count, "broken chunk")
        yield Finding("warning", f"{name} set {broken} aside", broken_mend, "chunks-broken", name)


def _has_room(node: NodeRecord) -> bool:
    status = node.writable_status
    return status is not None and not status.lacks_inodes and status.free_bytes > status.capacity_bytes // FULL_SHARE


def _with_room(nodes: Sequence[NodeRecord]) -> list[str]:
    """The names of the nodes that have room; none if the home as a whole is nearly full."""
    roomy = [node for node in nodes if _has_room(node)]
    free_bytes = sum(node.status.free_bytes for node in roomy if node.status)
    capacity_bytes = sum(node.status.capacity_bytes for node in nodes if node.status)
    return [node.address.local_part for node in roomy] if free_bytes > capacity_bytes // FULL_SHARE else []


def _full_node(
    name: str, status: lane_pb2.NodeStatusReply, offered_bytes: int, with_room: Sequence[str], remedy: str
) -> Finding:
    """A node that takes nothing more, or soon will not. `with_room`: the nodes that take new data in its place."""
    if status.lacks_inodes:
        message = f"{name} takes no new files: no inodes are left on its disk, whatever space is free"
        mend = INODES_HINT
    else:
        message, mend = f"{name} is nearly full", remedy
        if offered_bytes > status.capacity_bytes and status.last_disk_hint and not status.last_disk_error:
            mend += f"; {status.last_disk_hint}"
        elif offered_bytes > status.capacity_bytes:
            reserve = format_size(status.reserve_bytes)
            mend += f"; its disk is smaller than --storage says, and the last {reserve} of it stay free"
    if with_room:
        return Finding("note", f"{message}; there is room on {' and '.join(with_room)}", "", "disk-full", name)
    return Finding("warning", message, mend, "disk-full", name)


def full_storage_remedy(reader: Reader) -> str:
    """What frees space, by whose copies this home holds."""
    here = copy_totals(reader, "owner", domain=reader.own_domain)
    owners = sorted((owner for owner in here if here[owner].held_bytes), key=lambda owner: -here[owner].held_bytes)
    if not owners or reader.own_domain in owners:
        return FREE_OWN_FILES if reader.own_datastores() else "add storage"
    whose = ", ".join(map(member_identity, owners[:NAMED_AT_MOST])) + (", …" if owners[NAMED_AT_MOST:] else "")
    return (
        f"copies for {whose} take the space: add storage, or ask for files to be removed there;"
        " a lower --pledge keeps further copies out"
    )


def node_contents(used_bytes: int, chunk_count: int) -> str:
    """What lies on a node. One that has nothing but unreadable chunks counts them, and not their bytes."""
    return format_count(chunk_count, "unreadable chunk") if chunk_count and not used_bytes else format_size(used_bytes)


def drain_notes(nodes: Sequence[NodeRecord], draining: Container[str], embedded: str) -> Iterable[Finding]:
    """How far nodes are that are being emptied. `embedded`: the one that the coordinator starts itself."""
    for node in nodes:
        name = str(node.address)
        if name not in draining or node.status is None:
            continue
        if node.status.chunk_count:
            left = node_contents(node.status.used_bytes, node.status.chunk_count)
            mend = "" if node.status.used_bytes else f"{REPAIR_OR_REVOKE} {node.address.local_part}"
            yield Finding("note", f"{name} is being emptied: {left} left", mend, "node-draining", name)
        else:
            short = node.address.local_part
            mend = REMOVE_EMBEDDED if name == embedded else f"collective node remove {short}"
            mend += f"; to use it again: collective node drain {short} --undo"
            yield Finding("note", f"{name} is empty", mend, "node-draining", name)


def storage_note(reader: Reader, nodes: Sequence[NodeRecord], embedded_log: str) -> Iterable[Finding]:
    """For a home that has DataStores and was started without storage, perhaps by mistake."""
    if not nodes and not embedded_log and reader.own_datastores():
        yield Finding(
            "note",
            "this home has no storage node: nothing can be stored in its DataStores from here",
            "start the coordinator with --storage SIZE, or a node beside it",
            "no-storage",
        )


def tier_findings(obstacles: Mapping[str, CollectiveError]) -> Iterable[Finding]:
    """`obstacles`: by fast node, why files cannot leave it. A node that is silent has a finding of its own."""
    for name, error in obstacles.items():
        if not isinstance(error, Unreachable):
            what = f"files cannot move from the fast node {name} to a slower one: {error.message}"
            yield Finding("note" if isinstance(error, Full) else "warning", what, error.hint, "tier-stuck", name)


def overflow_notes(reader: Reader, stuck: Mapping[bytes, int]) -> Iterable[Finding]:
    """For a home that is nearly full, by DataStore: how many other homes its files need to move."""
    for store_id, homes in stuck.items():
        path = path_text(reader.store(store_id).path)
        few = "no other home answers and has" if homes == 1 else f"fewer than {homes} other homes answer and have"
        fewer = f"ask for fewer copies: collective datastore set {shlex.quote(path)} --replicas N"
        yield Finding(
            "note",
            f"this home is nearly full, and files of {path} cannot move: {few} room",
            f"invite another home, or {'add storage' if homes == 1 else fewer}",
            "overflow-stuck",
            path,
        )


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
        if not state.connected and state.state is not State.LEFT:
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


def mount_findings(unserved: Mapping[str, int]) -> Iterable[Finding]:
    """`unserved`: folders by the number of their mount's suspended process, 0 when that is gone."""
    for directory, pid in unserved.items():
        if pid:
            yield Finding(
                "error",
                f"the mount at {directory} is suspended: programs wait there",
                f"continue its process: {continue_line(pid)}",
                "mount-suspended",
                directory,
            )
            continue
        yield Finding(
            "error",
            f"the mount at {directory} has ended: programs get errors there",
            f"a service restarts it by itself; without one: collective mount {shlex.quote(directory)} with its options."
            " collective logs --process mount says why it ended; if not, look in `dmesg` for a lack of memory",
            "mount-ended",
            directory,
        )


def home_disk_findings(home: Path, write_delay_seconds: float = 0.0) -> Iterable[Finding]:
    """The disk with the database, which need not be that of a storage node."""
    if is_volatile(home):
        yield Finding(
            "warning",
            f"this home loses its keys and its database when the machine restarts: {home} lies in memory",
            "stop the coordinator, copy that folder to a disk with `cp -a`, remove heads/place in the copy, and name"
            " the copy with --home",
            "home-disk-volatile",
        )
    if write_delay_seconds > HOME_DISK_SLOW_SECONDS:
        yield Finding(
            "warning",
            f"a write to the disk with this home's database has waited for {write_delay_seconds:.0f} s",
            f"changes wait too; if it happens often, see `dmesg`, or move {home} to a faster disk",
            "home-disk-slow",
        )
    try:
        (home / "lock").open("r+b").close()  # ext4 need not show in its mount flags that an error made it read-only
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EIO):
            failure = disk_error(error, f"the database in {home} takes no changes")
            yield Finding("error", failure.message, failure.hint, "home-disk-failed")
    try:
        total_bytes, _, free_bytes = shutil.disk_usage(home)
        disk = os.statvfs(home)
    except OSError:
        return  # the coordinator ends for that
    if free_bytes < min(total_bytes // HOME_DISK_SHARE, HOME_DISK_BYTES):
        yield Finding(
            "warning" if free_bytes else "error",
            f"the disk with this home's database has {format_size(free_bytes)} left: changes need room there",
            f"make room on the disk of {home}; all goes on by itself then",
            "home-disk-full",
        )
    elif disk.f_favail < min(disk.f_files // HOME_DISK_SHARE, HOME_DISK_INODES):
        yield Finding(
            "warning",
            f"the disk with this home's database has {disk.f_favail} of its inodes left: changes need room there",
            f"delete files on the disk of {home}; `df -i` counts its inodes",
            "home-disk-full",
        )


def journal_findings(mounts: Path, unreadable: Mapping[Path, OSError]) -> Iterable[Finding]:
    """Of journals that cannot be listed: on a failing disk, or after `sudo collective mount`."""
    for path, error in unreadable.items():
        if not isinstance(error, PermissionError):
            failure = disk_error(error, f"the coordinator cannot see or send changes left in {path}")
            yield Finding("warning", failure.message, failure.hint, "journal-unreadable")
    if any(isinstance(error, PermissionError) for error in unreadable.values()):
        yield Finding(
            "warning",
            "a mount's journal belongs to another user: the coordinator cannot see or send changes left in it",
            f"unmount, run sudo chown -R {os.geteuid()} {shlex.quote(os.path.realpath(mounts.parent))}, and mount"
            " without sudo",
            "journal-unreadable",
        )


def page_backup_findings(failure: CollectiveError | None) -> Iterable[Finding]:
    """`failure`: why the second copy of the lists of chunks is behind the database."""
    if failure is not None:
        what = f"new files with one copy would not survive the loss of this home's database ({failure.message})"
        yield Finding("warning", what, f"{failure.hint}; it is tried again within ten minutes", "page-backup-failed")


def separate_bucket_notes(nodes: Sequence[NodeRecord], page_backup: str) -> Iterable[Finding]:
    """For a coordinator whose own node has no bucket: it has no key for those of other nodes."""
    if any(node.is_bucket for node in nodes):
        what = (
            "files with one copy would not survive the loss of this machine: their lists of chunks are not saved to a"
            " further node's bucket"
        )
        yield Finding("note", what, f"back up {page_backup}", "pages-not-in-bucket")


def lost_file_findings(writer: FeedWriter, reasons: Mapping[tuple[bytes, bytes], str]) -> Iterable[Finding]:
    """Files with broken chunks. `reasons`: why one could not be fetched again, by (store, version)."""
    held, gone, examples = holdings.count_lost(writer, NAMED_AT_MOST)
    if held:
        current = {
            reason
            for version, reason in list(reasons.items())  # a copy: the repair goes on meanwhile
            if holdings.is_missing_here(writer, version) and writer.reader.holders(*version)
        }
        why = "; ".join(sorted(current)[:NAMED_AT_MOST])
        yield Finding(
            "warning", f"being made whole from other copies: {format_count(held, 'file')}", why, "files-repaired"
        )
    if gone:
        more = ", … (`collective health -v` lists them)" if gone > NAMED_AT_MOST else ""
        named = ", ".join(_paths_of(writer, examples)) + more
        yield Finding(
            "error",
            f"{format_count(gone, 'file')} cannot be read whole: chunks are broken or lost and no other copy is"
            f" known: {named}",
            "if a storage node is off, start it; if it may not read its chunks, give them to its user;"
            " if a disk of a pool is missing, mount it; if you replaced a disk and have the old one, copy its chunks/"
            f" over with `rsync -a`, and a file pages-* as pages-{writer.own_domain}, while the node is stopped;"
            " if this home had a bucket before a recovery, start it with that --storage-path;"
            f" else put them again from where they came, or remove them; {SAVE_REMAINS} before you empty a quarantine"
            " folder",
            "files-lost",
        )


def lost_files(writer: FeedWriter) -> list[str]:
    """The paths of the first `LOST_LISTED` files that cannot be read whole. Not for event loops."""
    return sorted(_paths_of(writer, holdings.count_lost(writer, LOST_LISTED)[2]))


def _paths_of(writer: FeedWriter, places: Iterable[tuple[bytes, int, bytes]]) -> Iterable[str]:
    """The DataStore's path stands in where its names cannot be read, or the folder was removed meanwhile."""
    tree, stores = writer.reader.tree.committed(), {store.feed_id: store for store in writer.reader.datastores()}
    for store_id, parent, name in places:
        store = stores[store_id]
        folder = tree.own_path(store, parent) if store.readable else None
        yield path_text(store.path if folder is None else folder + b"/" + name)


def checking_findings(copies: int) -> Iterable[Finding]:
    """`copies`: those that count as held here, and were not compared with the disks since the start."""
    if copies:
        yield Finding(
            "warning",
            f"being checked: whether {format_count(copies, 'copy', 'copies')} that this home held before a restart"
            f" {'is' if copies == 1 else 'are'} on its disks",
            "it ends by itself; every storage node of this home has to answer for it",
            CHECKING,
        )


def certificate_findings(left_seconds: float, *, needs_root: bool = False) -> Iterable[Finding]:
    """`left_seconds`: until the first certificate in the coordinator's chain expires. `needs_root`: that of an
    authority, which only the root's key renews, ends as well."""
    if left_seconds <= 0:
        yield Finding(
            "error",
            "this home's certificates have ended, and other members refuse it",
            "it asks them for new ones by itself, as soon as a home that has them is reached; compare the clocks too;"
            " meanwhile `get` reads your own files while the coordinator is stopped"
            + (
                "; if the home that admits members is gone, a deputy runs: collective federation take-over" * needs_root
            ),
            "certificate",
        )
    elif left_seconds < CERTIFICATE_WARNING_SECONDS:
        yield Finding(
            "warning",
            f"the coordinator's certificate ends in {format_span(left_seconds)}",
            "its authority ends too: the home that admits members has to run, or a deputy has to take over"
            if needs_root
            else "it renews itself where identity/member-ca.key lies in this home; the log says what failed",
            "certificate",
        )
