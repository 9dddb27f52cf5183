"""Checks submitted operations one by one, before the tree is looked at.

Pure. An operation comes with everything needed to apply it; here its parts are checked against each other: its id, the
layout and pages of its content, its size. Whether it is allowed, and still fits, the catalogue judges.
"""

import errno
import stat
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import chain

from collective.catalog.commit.batch import bytes_in_entry
from collective.catalog.commit.preconditions import content_of
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.chunks import compute_layout_hash, page_name
from collective.core.address import parse_address
from collective.core.errors import CollectiveError, Corrupt, Refused
from collective.core.layout import INLINE_LIMIT_BYTES, MAX_CHUNK_SIZE_BYTES, VersionLayout, sizes_in_page
from collective.core.sizes import by_size
from collective.transfer.writes.lease_table import Directory
from collective.wire import feed_pb2, submit_pb2

OPERATIONS_PER_SUBMIT = 1024
OPERATIONS_PER_ENTRY = 256
ENTRY_BYTES = 768 * 1024  # of operations; an entry holds 1 MiB with its layouts
ID_BYTES = 16
Malformed = dict[int, submit_pb2.OperationOutcome]  # by the operations' places in their request


def verify_operation(change: submit_pb2.StagedOperation, writer: str) -> None:
    """Check that the operation is consistent, and written by the member that submits it. Raises: Refused, Corrupt."""
    operation = change.operation
    if operation.id.writer != writer or len(operation.id.random) != ID_BYTES:
        raise Refused(f"an operation of {operation.id.writer or 'no member'} is handed in by {writer}")
    if operation.actor and parse_address(operation.actor).domain != writer:
        raise Refused(f"{writer} hands in what {operation.actor} asked for")
    if operation.WhichOneof("change") in (None, "forget"):  # the owner alone forgets, without asking
        raise Refused("the operation carries no change this version knows", "use the same version on both sides")
    content = content_of(operation)
    if content.version_id:
        if change.HasField("layout"):  # else a version that is there already, by reference
            _verify_layout(content, change)
    elif change.HasField("layout"):
        raise Corrupt("a layout came without a content that names it")
    elif content.size_bytes != len(content.inline) or len(content.inline) > INLINE_LIMIT_BYTES:
        raise Corrupt(f"an inline content of {len(content.inline)} bytes says it has {content.size_bytes}")


def _verify_layout(content: feed_pb2.Content, change: submit_pb2.StagedOperation) -> None:
    layout = change.layout
    if content.inline or (content.version_id, content.size_bytes) != (layout.version_id, layout.size_bytes):
        raise Corrupt("the content names another version than the layout beside it")
    if list(content.key_pages) != list(layout.key_pages):
        raise Corrupt("the content names other encrypted pages than the layout beside it")
    if list(map(page_name, change.pages)) != list(layout.pages):
        raise Corrupt("the pages sent are not the ones the layout names")
    if list(map(page_name, change.key_pages)) != list(layout.key_pages):
        raise Corrupt("the encrypted pages sent are not the ones the layout names")
    sizes = [*chain.from_iterable(map(cache(sizes_in_page), change.pages))]  # a sparse file repeats its page of holes
    if not 0 < layout.chunk_size_bytes <= MAX_CHUNK_SIZE_BYTES:
        raise Corrupt(f"chunks of {layout.chunk_size_bytes} bytes are none")
    shape = VersionLayout(layout.size_bytes, layout.chunk_size_bytes)
    if len(sizes) != shape.chunk_count or sizes != shape.chunk_sizes(0, len(sizes)):
        raise Corrupt("the chunks listed do not add up to the file's size")
    if compute_layout_hash(layout) != layout.layout_hash:
        raise Corrupt("the layout is not the one its hash names")


def short_ids(operations: Iterable[submit_pb2.StagedOperation]) -> str:
    """The prefixes of the operations' ids, which identify a change in the logs of all homes that it passes."""
    return " ".join(change.operation.id.random[:4].hex() for change in operations)


def refusal(error: CollectiveError) -> submit_pb2.OperationOutcome:
    """The outcome of an operation that cannot be taken at all."""
    return submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED, reason=error.message, errno=errno.EIO)


def with_refusals(reply: submit_pb2.SubmitReply, malformed: Malformed) -> submit_pb2.SubmitReply:
    """The reply about the well-formed operations, with the others' outcomes put in at their places in the request."""
    for index, outcome in sorted(malformed.items()):
        reply.outcomes.insert(index, outcome)
    return reply


def pieces(operations: Sequence[submit_pb2.StagedOperation]) -> Iterator[list[submit_pb2.StagedOperation]]:
    """The operations in order, in portions that fit into one entry each."""
    return by_size(operations, bytes_in_entry, ENTRY_BYTES, OPERATIONS_PER_ENTRY)


def touched_directories(store_id: bytes, operations: Iterable[submit_pb2.StagedOperation]) -> set[Directory]:
    """Every directory whose names an operation changes, those it removes or replaces included: they must be empty; and
    every file whose content it changes."""
    numbers: set[int] = set()
    for submitted in operations:
        operation = submitted.operation
        change = operation.WhichOneof("change")
        if change == "create":
            numbers.add(operation.create.parent)
        elif change == "link":
            numbers.add(operation.link.parent)
        elif change == "unlink":
            numbers |= {operation.unlink.parent, operation.unlink.inode}
        elif change == "rename":
            rename = operation.rename
            numbers |= {rename.from_parent, rename.to_parent, rename.replaced_inode}
        elif change == "set_content":
            numbers.add(operation.set_content.inode)
    return {(store_id, number) for number in numbers if number}


def ordering_directories(store_id: bytes, operations: Iterable[submit_pb2.StagedOperation]) -> set[Directory]:
    """The root directory, if an operation moves a name between directories: its lease serialises directory moves
    (docs/protocol/leases.md). Mounts take that lease themselves; changes from elsewhere must recall it."""
    renames = [change.operation.rename for change in operations if change.operation.HasField("rename")]
    return {(store_id, ROOT_NUMBER)} if any(one.from_parent != one.to_parent for one in renames) else set()


def implicit_leases(
    store_id: bytes, operations: Iterable[submit_pb2.StagedOperation], *, is_own: bool
) -> Iterator[Directory]:
    """The new inodes that are leased to their creator: each file created without content, which is about to be written,
    and in an own DataStore each new directory. The mount relies on that lease even if the parent's was recalled while
    the create waited."""
    for change in operations:
        create = change.operation.create
        if (is_own and stat.S_ISDIR(create.mode)) or (stat.S_ISREG(create.mode) and not create.HasField("content")):
            yield store_id, create.inode
