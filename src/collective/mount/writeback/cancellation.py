"""Cancels the queued renames and links of a removed file whose content is discarded. Pure.

Invariant: an operation gives a file a name only after the content that was queued before it. So a batch, a call to the
owner or a mount may end anywhere, and others find a whole file. Of two saves by rename, the first one discarded:

    queued                              rewritten
    rename first to NAME, over old      unlink first
    rename second to NAME, over first   rename second to NAME, over old

Both lead to the same tree. Operations keep their ids and their places, and touch no further names.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from collective.catalog.tree.operations import RENAME_EXCHANGE, named_places
from collective.wire import feed_pb2


class Rewrite(NamedTuple):
    """What is sent in place of an operation."""

    operation: feed_pb2.TreeOperation | None = None
    giver: int | None = None  # the position of the rename whose replaced file this one removes instead


def cancel_names(number: int, operations: Sequence[feed_pb2.TreeOperation]) -> dict[int, Rewrite]:
    """Rewrite a file's uncommitted operations, by position, so that it gets no further name.

    Empty if the file keeps one of those names, or is exchanged: no single operation does the other half of that.
    """
    rewrites: dict[int, Rewrite] = {}
    withheld: dict[tuple[int, bytes], int] = {}  # names that the file does not get -> the position of their giver
    own_expectations = expectations_of(number, operations)
    for position, old in enumerate(operations):
        if old.rename.flags & RENAME_EXCHANGE or old.rename.inode == old.rename.replaced_inode == number:
            return {}
        places = named_places(old)
        gives_name = named_by(old) == number
        if not places:  # attributes of a file that may be unlinked by now
            if withheld:
                rewrites[position] = Rewrite()
        elif old.HasField("link"):
            rewrites[position] = Rewrite()
        elif (giver := withheld.pop(places[0 if gives_name else -1], None)) is not None:
            rewrites[position] = _remove_instead(old, number, operations[giver], giver)
        elif gives_name:
            unlink = _unlink(old, number)
            unlink.expectations.extend(own_expectations)
            rewrites[position] = Rewrite(unlink)
        elif withheld and own_expectations and not old.expectations:  # with a name withheld, it may remove the last
            guarded = feed_pb2.TreeOperation(expectations=own_expectations)
            guarded.MergeFrom(old)
            rewrites[position] = Rewrite(guarded)
        if gives_name:
            withheld[places[-1]] = position
    return {} if withheld else rewrites


def _remove_instead(old: feed_pb2.TreeOperation, number: int, giver: feed_pb2.TreeOperation, position: int) -> Rewrite:
    """Rewrite `old`, which takes a name from the file, to take it from the file that `giver` would have replaced."""
    kept = giver.rename.replaced_inode
    if old.rename.replaced_inode == number and old.rename.inode != kept:
        new = _without_change(old)
        new.rename.CopyFrom(old.rename)
        new.rename.replaced_inode = kept
    elif kept:  # also for a rename between two links of one file, which would leave both
        new = _unlink(old, kept)
    else:
        return Rewrite()
    new.expectations.extend(expectations_of(kept, [giver]))
    return Rewrite(new, position if kept else None)


def _unlink(old: feed_pb2.TreeOperation, number: int) -> feed_pb2.TreeOperation:
    """An unlink of the name that the rename or unlink `old` takes away."""
    new = _without_change(old)
    new.unlink.parent, new.unlink.name = named_places(old)[0]
    new.unlink.inode = number
    new.unlink.mtime_nanoseconds = old.rename.mtime_nanoseconds or old.unlink.mtime_nanoseconds
    return new


def without_effect(link: feed_pb2.TreeOperation) -> feed_pb2.TreeOperation:
    """A no-op in place of a cancelled link, whose name may stay reserved until an operation with its id arrives."""
    new = _without_change(link)
    new.set_attributes.inode = link.link.parent
    return new


def _without_change(old: feed_pb2.TreeOperation) -> feed_pb2.TreeOperation:
    new = feed_pb2.TreeOperation()
    new.CopyFrom(old)
    new.ClearField("change")
    new.ClearField("expectations")
    return new


def expectations_of(number: int, operations: Iterable[feed_pb2.TreeOperation]) -> list[feed_pb2.Expectation]:
    """The content that a file is expected to have at its removal, if one of the operations states it."""
    return [one for operation in operations for one in operation.expectations if one.content.inode == number][:1]


def named_by(operation: feed_pb2.TreeOperation) -> int:
    """The inode that an operation renames or links, or 0."""
    return operation.rename.inode or operation.link.inode


def unlinked_by(operation: feed_pb2.TreeOperation) -> int:
    """The inode that an operation unlinks or replaces, or 0."""
    return 0 if operation.rename.flags else operation.unlink.inode or operation.rename.replaced_inode
