"""Problems of this home's storage nodes: silent, failing, full, or being emptied."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from collective.catalog.models import path_text
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.queries.reader import Reader
from collective.core.address import member_identity
from collective.core.clock import SKEW_HINT, SKEW_SECONDS
from collective.core.disk_errors import INODES_HINT
from collective.core.errors import CollectiveError, Full, Unreachable
from collective.core.printable import quote
from collective.core.sizes import format_count, format_size, format_skew
from collective.health.event_loop_lag import hold_findings
from collective.health.finding import NAMED_AT_MOST, Finding
from collective.health.lost_files import SAVE_REMAINS
from collective.transfer.nodes.directory import DUPLICATE_HINT
from collective.transfer.nodes.record import NodeRecord
from collective.wire import lane_pb2

FULL_SHARE = 20  # one part in so many is left
REPAIR_OR_REVOKE = "repair its disk and start it again; or give up what is on it: collective enroll revoke"
REMOVE_EMBEDDED = "start the coordinator without --storage, then: collective enroll revoke node-01"
FREE_OWN_FILES = "give up what was removed (`collective trash empty`), remove files, or add storage"
GIVEN_UP = "has been unusable for over a day, so its copies count as lost"
UNREGISTERED = "has not answered since the coordinator started"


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
    with_space = _names_with_space([node for node in nodes if str(node.address) not in draining])
    for node in nodes:
        name = str(node.address)
        if node.duplicate:
            what = f"{name} is registered at {', '.join(node.places)}; a second one at {node.duplicate} is refused"
            yield Finding("warning", what, DUPLICATE_HINT, "node-duplicate", name)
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
        elif name not in draining and not _has_space(node):
            yield _full_node(name, node.status, node.capacity_bytes, with_space, when_full())
        if (obstacle := draining.get(name)) and not node.is_empty:
            mend = obstacle.hint or "it is tried again every minute"
            mend += f"; or use {node.address.local_part} again: collective node drain {node.address.local_part} --undo"
            yield Finding("warning", f"{name} cannot be emptied: {obstacle.message}", mend, "node-stays-full", name)


def unregistered_findings(
    addresses: Iterable[str], problems: Mapping[str, tuple[str, str]], state: str = UNREGISTERED
) -> Iterable[Finding]:
    """Nodes that this home had, and that are not registered now. `problems`: why some do not start, and the remedy."""
    for address in sorted(addresses):
        mend = "start it, with --coordinator HOST:PORT if it runs and does not find this machine"
        mend += f"; if it is gone for good: collective enroll revoke {address.partition('@')[0]}"
        reason, mend = problems.get(address, ("", mend))
        yield Finding("error", f"{address} {state}{reason and f': {reason}'}", mend, "node-down", address)


def _node_down(node: NodeRecord, start_error: tuple[str, str] | None) -> Finding:
    """`start_error`: None for a node that the coordinator does not start itself."""
    name = str(node.address)
    if node.trouble[0]:
        what, mend = f"cannot use its disk: {node.trouble[0]}", node.trouble[1]
    elif node.refusal[0]:
        what, mend = f"does not answer: {node.refusal[0]}", node.refusal[1] or "see `collective doctor` at its machine"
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


def _has_space(node: NodeRecord) -> bool:
    status = node.writable_status
    return status is not None and not status.lacks_inodes and status.free_bytes > status.capacity_bytes // FULL_SHARE


def _names_with_space(nodes: Sequence[NodeRecord]) -> list[str]:
    """The names of the nodes that have free space; none if the home as a whole is nearly full."""
    not_full = [node for node in nodes if _has_space(node)]
    free_bytes = sum(node.status.free_bytes for node in not_full if node.status)
    capacity_bytes = sum(node.status.capacity_bytes for node in nodes if node.status)
    return [node.address.local_part for node in not_full] if free_bytes > capacity_bytes // FULL_SHARE else []


def _full_node(
    name: str, status: lane_pb2.NodeStatusReply, offered_bytes: int, with_space: Sequence[str], remedy: str
) -> Finding:
    """A node that takes nothing more, or soon will not. `with_space`: the nodes that take new data in its place."""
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
    if with_space:
        return Finding("note", f"{message}; there is room on {' and '.join(with_space)}", "", "disk-full", name)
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
        " a lower --pledge keeps further copies out; copies that are no longer wanted here go after a week"
    )


def node_contents(used_bytes: int, chunk_count: int) -> str:
    """What lies on a node. One that has nothing but unreadable chunks knows neither their bytes nor their number."""
    return "unreadable chunks" if chunk_count and not used_bytes else format_size(used_bytes)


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
            if node.status.quarantined_count:
                mend = f"if files cannot be read whole, it may have their remains: {SAVE_REMAINS}; after that: {mend}"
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
        fewer = f"ask for fewer copies: collective datastore set {quote(reader.store(store_id).path)} --replicas N"
        yield Finding(
            "note",
            f"this home is nearly full, and files of {path} cannot move: {few} room",
            f"invite another home, or {'add storage' if homes == 1 else fewer}",
            "overflow-stuck",
            path,
        )
