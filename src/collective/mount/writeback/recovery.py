"""After a crash: puts what the journal holds back into the queues, in its original order."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter, itemgetter

from collective.catalog import Reader, located
from collective.catalog.commit.preconditions import content_of
from collective.catalog.models import NO_CONTENT
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.catalog.tree.operations import named_places
from collective.core.errors import CollectiveError, NotFound
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.mount.journal.journal import Journal
from collective.mount.journal.records import (
    BaseRecord,
    FillRecord,
    FlushRecord,
    OperationRecord,
    Record,
    TruncateRecord,
    WriteRecord,
)
from collective.mount.writeback.cancellation import unlinked_by
from collective.mount.writeback.dirty_files import IN_FIRST_WRITE, DirtyFile, DirtyTable
from collective.mount.writeback.file_flushes import FileFlusher
from collective.mount.writeback.flush import Flush, fill_create
from collective.mount.writeback.ordering import keys_of
from collective.mount.writeback.send_queue import QueuedChange, StoreQueue
from collective.mount.writeback.unsent import UnsentChange
from collective.mount.writeback.uploads import read_journal
from collective.wire import feed_pb2, submit_pb2

Changes = Mapping[int, Sequence[WriteRecord | TruncateRecord]]  # by ino, in order


def drop_damaged_files(journal: Journal) -> list[UnsentChange]:
    """Settle all recovered changes of the files with a damaged write; returns those that name them. Their operations go
    too: a rename would put an empty file in place of a good one."""
    if journal.damage is None:
        return []
    dropped = [
        one for one in journal.recovered if not isinstance(one, OperationRecord) and one.ino in journal.damage.inos
    ]
    seqs = {record.seq for record in dropped}
    sizes = {(file.store_id, file.ino & NUMBER_MASK): file.extents.size_bytes for file in changed_files(dropped)}
    lost = {key: UnsentChange(*key, None, size_bytes, None) for key, size_bytes in sizes.items()}
    for record in journal.recovered:
        if isinstance(record, OperationRecord):
            operation = record.operation
            if (key := (record.store_id, getattr(operation, str(operation.WhichOneof("change"))).inode)) in lost:
                seqs.add(record.seq)
                if named_places(operation):
                    lost[key] = lost[key]._replace(operation=operation)
    journal.settle(seqs)
    journal.recovered = tuple(record for record in journal.recovered if record.seq not in seqs)
    return list(lost.values())


def requeue_journal(
    journal: Journal, library: Reader, dirty: DirtyTable, flusher: FileFlusher, queue_of: Callable[[bytes], StoreQueue]
) -> Sequence[OperationRecord]:
    """Queue everything live and fill the dirty table; the operations, in order. Raises: Full, Unreachable."""
    operations = [record for record in journal.recovered if isinstance(record, OperationRecord)]
    changes = _changes_in(journal.recovered)
    flushes = [record for record in journal.recovered if isinstance(record, FlushRecord)]
    flushes += _filled(journal, {record.seq: record for record in operations}, changes)
    merged = {flush.create_seq for flush in flushes if flush.create_seq}
    newest = {flush.ino: flush for flush in sorted(flushes, key=attrgetter("seq"))}
    files, unneeded = _restore_files(journal.recovered, newest, changes)
    journal.settle(unneeded)
    steps: list[tuple[int, int, Callable[[], object]]] = []
    for restored in files.values():
        dirty.add(restored)
    for restored in _restore_times(operations, files):
        flusher.renew_base(restored)
    for record in operations:
        if record.seq not in merged:
            add = partial(queue_of(record.store_id).add_operation, record.seq, record.operation)
            steps.append((record.seq, 0, partial(add, of_directory=record.of_directory, in_doubt=record.in_doubt)))
    places: dict[int, int] = {}
    for flush in flushes:
        queue, file = queue_of(flush.store_id), files.get(flush.ino)
        item = QueuedChange([flush.seq, flush.create_seq] if flush.create_seq else [flush.seq], flush.change)
        if file is not None and file.frozen is not None and flush is newest[flush.ino]:
            places[flush.ino] = flush.place
            resumed = Flush(file, queue, item, flush.place, growing=False, last=flush.last, frozen=file.frozen)
            flusher.expect_answer(resumed)
        steps.append((flush.place, 1, partial(queue.add, item, keys_of(flush.change.operation, of_directory=False))))
    for file in files.values():
        # a file is closed now; where it was closed before a rename, the content came before the rename
        last = max(file.records[-1] if file.records else file.upto, places.get(file.ino, 0))
        steps.append((last, 2, partial(flusher.ask, file, last=True, place=last)))
    for _, _, take_step in sorted(steps, key=itemgetter(0, 1)):
        take_step()
    for flush in flushes:  # a removal that the content overtook is ahead of it again
        queue, content = queue_of(flush.store_id), QueuedChange([], flush.change)
        if not flush.create_seq and library.has_change(content.operation.id):
            flusher.update_preconditions(queue, content)
        elif queue.outdated_by(content):
            queue.contents_in_doubt.append(content)
    unsent = {(one.store_id, ino & NUMBER_MASK) for ino, one in (newest | files).items()}
    for store_id, number in _saves_without_content(library, operations, unsent):
        flusher.cancel_names(queue_of(store_id), number, ticket=0)
    return operations


def keeps_name(library: Reader, queue: StoreQueue, ino: int, create: feed_pb2.TreeOperation | None) -> bool | None:
    """Whether a file has a name once everything queued is committed. True if the library cannot say, None if the file
    is gone from it. A link count would be wrong where others removed the same name."""
    number = ino & NUMBER_MASK
    with library.database.read_transaction():  # the last batch of a dead mount may be committed meanwhile
        try:
            names = {(parent & NUMBER_MASK, name) for parent, name in library.tree.places_of(ino)}
            unlisted = library.tree.get(ino).link_count - len(names)  # links in the home's write queue
        except NotFound:
            if create is None or library.has_change(create.id):
                return None
            names, unlisted = set(named_places(create)), 0
        except CollectiveError:
            return True
        for one in queue.operations_on(number):
            if (places := named_places(one)) and not library.has_change(one.id):
                if number == one.rename.replaced_inode:
                    places.reverse()
                if not one.HasField("link"):
                    unlisted -= places[0] not in names
                    names.discard(places[0])
                if number != unlinked_by(one):
                    names.add(places[-1])
    return bool(names) or unlisted > 0


def changed_files(records: Sequence[Record]) -> list[DirtyFile]:
    """The files with writes or truncations among a journal's live records; the last written first."""
    files, _ = _restore_files(records, {}, _changes_in(records))
    _restore_times([record for record in records if isinstance(record, OperationRecord)], files)
    return sorted((file for file in files.values() if file.records), key=lambda file: -file.records[-1])


def _changes_in(records: Sequence[Record]) -> Changes:
    changes: dict[int, list[WriteRecord | TruncateRecord]] = {}
    for change in records:
        if isinstance(change, WriteRecord | TruncateRecord):
            changes.setdefault(change.ino, []).append(change)
    return changes


def _restore_times(operations: Sequence[OperationRecord], files: Mapping[int, DirtyFile]) -> list[DirtyFile]:
    """Give each file the last mtime that an operation set after all its records. Returns the files that got one."""
    find = {(file.store_id, ino & NUMBER_MASK): file for ino, file in files.items()}.get
    changed: dict[int, DirtyFile] = {}
    for record in operations:
        attributes = record.operation.set_attributes
        file = find((record.store_id, attributes.inode)) if attributes.HasField("mtime_nanoseconds") else None
        if file is not None and record.seq > max([file.base_seq, *file.records[-1:]]):
            file.mtime_ns = attributes.mtime_nanoseconds
            file.time_ns = max(file.time_ns, record.operation.time_nanoseconds)
            changed[file.ino] = file
    return list(changed.values())


def _saves_without_content(
    library: Reader, operations: Sequence[OperationRecord], unsent: set[tuple[bytes, int]]
) -> Iterator[tuple[bytes, int]]:
    """(store id, inode number) of the empty files that an `unsent` save replaces; each is added to `unsent`.

    A journal of an earlier release may keep their renames without their contents, which would show an empty file.
    """
    for record in reversed(operations):
        saved, replaced = record.operation.rename.inode, record.operation.rename.replaced_inode
        key = record.store_id, replaced
        if replaced and (record.store_id, saved) in unsent and key not in unsent and is_empty(library, *key):
            unsent.add(key)
            yield key


def is_empty(library: Reader, store_id: bytes, number: int) -> bool:
    """Whether the library has no bytes of a file."""
    try:
        return not library.tree.get(located(library.store(store_id), number)).size_bytes
    except CollectiveError as error:
        return isinstance(error, NotFound)


def _filled(journal: Journal, operations: dict[int, OperationRecord], changes: Changes) -> Iterator[FlushRecord]:
    """Convert fill records to the flush records that they stand for. A fill without its create or data comes from a
    damaged disk: it is settled, and the file gets an ordinary flush. Of one create's fills the newest counts."""
    for record in reversed(journal.recovered):
        if not isinstance(record, FillRecord):
            continue
        create = operations.pop(record.create_seq, None)
        data = None
        if create is not None and create.operation.create.inode == record.ino & NUMBER_MASK:
            data = _data_of_fill(journal, record, create.store_id, changes)
        if create is None or data is None:
            journal.settle([record.seq])
            continue
        change = submit_pb2.StagedOperation(operation=create.operation)
        fill_create(change.operation.create, data, record.mtime_ns)
        yield FlushRecord(record.seq, record.ino, create.store_id, change, record.upto, create.seq, create.seq)


def _data_of_fill(journal: Journal, record: FillRecord, store_id: bytes, changes: Changes) -> bytes | None:
    """None if the journal has lost the data, or it is damaged."""
    taken = [change for change in changes.get(record.ino, ()) if change.seq <= record.upto]
    file = DirtyFile(record.ino, store_id, NO_CONTENT, 0, 0, 0)
    for change in taken:
        file.change(change)
    if not taken or file.size_bytes > INLINE_LIMIT_BYTES:
        return None
    try:
        return read_journal(journal, file)
    except CollectiveError:
        return None


def _restore_files(
    live: Sequence[Record], newest: Mapping[int, FlushRecord], changes: Changes
) -> tuple[dict[int, DirtyFile], list[int]]:
    """The files, and the seqs that none needs. `newest`: the last flush of each; only that one can be unanswered."""
    bases: dict[int, BaseRecord] = {}
    unneeded: list[int] = []
    for record in live:
        if isinstance(record, BaseRecord):
            if (older := bases.get(record.ino)) is not None:
                unneeded.append(older.seq)
            bases[record.ino] = record
    for ino, (first, *_) in changes.items():
        if ino not in bases and isinstance(first, WriteRecord) and first.store_id:
            bases[ino] = BaseRecord(IN_FIRST_WRITE, ino, first.store_id, feed_pb2.Content(), 0, 0, 0)
    files: dict[int, DirtyFile] = {}
    for ino, base in bases.items():
        flush = newest.get(ino)
        if flush is None or _is_in_base(flush, base):
            file = DirtyFile.restore(base, changes.get(ino, ()))
        else:
            file = DirtyFile.restore(base, changes.get(ino, ()), flush.upto)
            file.refreeze(flush.upto, (flush.keep_start, flush.keep_end), last=flush.last)
        if file.dirty:
            files[ino] = file
        else:
            unneeded.append(base.seq)
    # a write without a base record was never acknowledged
    unneeded += [record.seq for ino, records in changes.items() if ino not in bases for record in records]
    return files, unneeded


def _is_in_base(flush: FlushRecord, base: BaseRecord) -> bool:
    """Whether the base contains all of the flush. With the same `upto` a flush may still add the last chunk, or make
    the content final."""
    if flush.upto == base.upto:
        closes = flush.last and base.provisional
        return not closes and content_of(flush.change.operation).version_id == base.content.version_id
    return flush.upto < base.upto
