"""Copies beyond those that a DataStore asks for, as when `--replicas` was lowered.

    placed on too many --the owner, once enough others hold it--> not placed here any more
        --this home, once enough on whom it is placed hold it--> stated as lost
        --a week of running later, while one of them still holds it--> deleted

The owner alone decides who keeps a copy, and only among those that hold one: no two homes can give up each other's.
Only statements of members that are in step now count, so that none is older than what was given up since.
The owner's own copy goes in this way too where files may leave its home (retention/overflow).
"""

from collections.abc import Callable, Container, Iterable, Sequence

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import lose, snapshot_versions
from collective.catalog.recovery.missing_pages import missing_pages
from collective.catalog.retention.pins import is_pinned
from collective.wire import feed_pb2

Version = tuple[bytes, bytes]
"""(store id, version id)."""


def members_to_keep(
    writer: FeedWriter, version: Version, placed: Sequence[str], replicas: int, in_step: Container[str]
) -> list[str]:
    """The members that keep an over-replicated version of an own DataStore: its writer, the owner, then the others in
    order. All of `placed` until enough of them are known to hold it."""
    first = [domain for domain in (placed[0], writer.own_domain) if domain in placed]
    kept = list(dict.fromkeys([*first, *(one for one in placed if holds(writer, version, one, in_step))]))
    kept = kept[: max(replicas, len(set(first)))]
    if len(kept) < replicas or not all(holds(writer, version, one, in_step) for one in kept):
        return list(placed)
    return kept


def is_surplus_here(writer: FeedWriter, version: Version, in_step: Container[str]) -> bool:
    """Whether a version is placed on others alone, enough of them hold it, and it is not pinned here. What this home
    wrote for another member stays: that one takes its copy from here."""
    own, placed, store = writer.own_domain, writer.reader.placed_members(*version), writer.reader.find_store(version[0])
    author = writer.database.value("SELECT writer FROM versions WHERE feed_id = ? AND version_id = ?", *version)
    if store is None or not placed or own in placed or author == own != store.owner:
        return False
    lacking = [one for one in placed if not holds(writer, version, one, in_step)]
    # a member that left or was removed stays placed beside its substitute
    is_enough = not lacking or (
        len(placed) - len(lacking) >= store.replicas
        and not any(one in in_step for one in lacking)
        and store.owner in in_step  # else `replicas` may be stale, and no home replaces a lost copy
        and store.owner != own  # its chunks go without the week's delay
        and not store.is_orphaned
        and version[1] not in snapshot_versions(writer)
    )
    return is_enough and not is_pinned(writer, version[1])


def give_up(writer: FeedWriter, versions: Sequence[Version], in_step: Container[str]) -> list[Version]:
    """State that those of these copies which are still surplus are not here any more. Their chunks go later. Returns
    the others, which stay."""
    with writer.database.change():
        going = [version for version in versions if is_surplus_here(writer, version, in_step)]
        if going:
            lose(writer, going)
    return sorted(set(versions) - set(going))


def split_unpinned(
    writer: FeedWriter, versions: Iterable[Version], unneeded_size: Callable[[bytes], int | None]
) -> tuple[set[Version], set[Version]]:
    """Of versions whose pin has ended: those that are whole here, and the others that have unneeded chunks here.
    What is pinned again, placed here or released is in neither."""
    reader, whole, begun = writer.reader, set[Version](), set[Version]()
    live = "SELECT 1 FROM versions WHERE feed_id = ? AND version_id = ? AND NOT released"
    for version in versions:
        if not writer.database.has(live, *version) or missing_pages(reader, *version) or is_pinned(writer, version[1]):
            continue
        if writer.own_domain in reader.placed_members(*version):
            continue
        if writer.own_domain in reader.holders(*version):
            whole.add(version)
        elif any(map(unneeded_size, reader.chunk_ids(reader.committed_layout(*version)))):
            begun.add(version)
    return whole, begun


def holds(writer: FeedWriter, version: Version, domain: str, in_step: Container[str]) -> bool:
    """Whether a member is known to hold a version now. Not if its member record lists a silent node: that disk may have
    died, and nothing is stated as lost meanwhile."""
    if domain != writer.own_domain and domain not in in_step:
        return False
    row = writer.database.row(
        "SELECT c.held, r.card FROM copies c JOIN members m ON m.domain = c.domain AND NOT m.removed"
        " LEFT JOIN cards r ON r.domain = c.domain WHERE c.feed_id = ? AND c.version_id = ? AND c.domain = ?",
        *version,
        domain,
    )
    is_held, record = row or (False, None)
    return bool(is_held) and not any(node.silent for node in writer.database.decode(feed_pb2.Card, record).nodes)
