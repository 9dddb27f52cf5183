"""What a member may change where its change is committed: WRITE to change, DELETE to remove what another member made.

Removing, replacing by a rename and renaming away need DELETE if another member created the file; else WRITE is enough.
Overwriting needs only WRITE, since earlier versions are kept. A right on the whole DataStore is looked up once. Rights
on folders go by the present path; for a removed path, by the nearest folder that still exists.

Rights are checked before preconditions, and the refusal is always the same: a member without WRITE learns nothing of
names and contents. With WRITE and without READ, it learns only the outcome for the names in its change, and whether a
file still has the content that it wrote.
"""

from contextlib import suppress
from functools import cached_property

from collective.catalog.commit.inode_numbers import usable_by
from collective.catalog.commit.preconditions import CommitView, changed_inode
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.permissions import Verdict
from collective.catalog.tree.operations import ROOT_NUMBER, InodeRow, named_places
from collective.core.address import FederatedAddress, parse_address
from collective.core.errors import Refused
from collective.wire import feed_pb2


class WritersRights:
    """The rights of one member in one DataStore, for the length of a batch."""

    def __init__(self, writer: FeedWriter, view: CommitView, domain: str, now: float) -> None:
        self._writer = writer
        self._reader = writer.reader
        self._view = view
        self._domain = domain
        self._now = now
        self._whole: dict[tuple[str, int], Verdict] = {}  # by actor and right

    def check(self, operation: feed_pb2.TreeOperation) -> str:
        """ "" or why the writer may not make this change, whether or not it fits the tree as it stands."""
        if self._domain == self._view.store.owner:
            return ""
        for right, directory in self._needed(operation):
            verdict = self._judge(operation.actor, right, directory)
            if not verdict.allowed:
                return verdict.reason
        return ""

    def may_write_there(self, operation: feed_pb2.TreeOperation) -> bool:
        """Whether the writer has WRITE in every folder that a change names. A missing folder passes if its inode number
        is leased to the writer, whose earlier changes may create it."""
        if self._judge(operation.actor, feed_pb2.WRITE, ROOT_NUMBER).allowed:
            return True
        return all(
            self._judge(operation.actor, feed_pb2.WRITE, folder).allowed
            or (self._view.node(folder) is None and any(folder in block for block in self._own_numbers))
            for right, folder in self._needed(operation)
            if right == feed_pb2.WRITE
        )

    @cached_property
    def _own_numbers(self) -> list[range]:
        return usable_by(self._writer, self._view.store, self._domain)

    def _subject(self, actor: str) -> FederatedAddress:
        """The component that `actor` names, if it is one of the writer's; else the writer's coordinator."""
        with suppress(Refused):
            if (address := parse_address(actor)).domain == self._domain:
                return address
        return FederatedAddress("coord", self._domain)

    def _needed(self, operation: feed_pb2.TreeOperation) -> list[tuple[int, int]]:
        """(right, number of the directory it is needed in)."""
        match operation.WhichOneof("change"):
            case "create":
                return [(feed_pb2.WRITE, operation.create.parent)]
            case "link":
                return [(feed_pb2.WRITE, operation.link.parent), *self._at(operation.link.inode)]
            case "unlink":
                change = operation.unlink
                needed = self._taking(change.parent, self._view.child(change.parent, change.name))
                # another file that it expects is linked there next
                linked = {one.content.inode for one in operation.expectations} - {0, change.inode}
                return needed + [right for number in linked for right in self._at(number)]
            case "rename":
                rename = operation.rename
                needed = self._taking(rename.from_parent, self._view.child(rename.from_parent, rename.from_name))
                replaced = self._view.child(rename.to_parent, rename.to_name)
                if replaced is not None and replaced.number != rename.inode:
                    return needed + self._taking(rename.to_parent, replaced)
                return [*needed, (feed_pb2.WRITE, rename.to_parent)]
            case _:
                return self._at(changed_inode(operation))

    def _at(self, number: int) -> list[tuple[int, int]]:
        place = self._view.place(number)
        return [(feed_pb2.WRITE, place[0] if place is not None else number)]

    def may_read(self, actor: str) -> bool:
        """Whether the writer sees the DataStore's names and versions."""
        if self._domain == self._view.store.owner:
            return True
        return self._judge(actor, feed_pb2.READ, ROOT_NUMBER).allowed

    def knows(self, operation: feed_pb2.TreeOperation, expectation: feed_pb2.Expectation) -> bool:
        """Whether the writer may learn if an expectation holds (preconditions.Knows)."""
        if self.may_read(operation.actor):
            return True
        if expectation.HasField("link"):
            return (expectation.link.parent, expectation.link.name) in named_places(operation)
        node = self._view.node(expectation.content.inode)
        return node is not None and node.content_actor.endswith(f"@{self._domain}")

    def _taking(self, parent: int, node: InodeRow | None) -> list[tuple[int, int]]:
        needed = [(int(feed_pb2.WRITE), parent)]
        if node is not None and node.creator != self._domain:
            needed.append((feed_pb2.DELETE, parent))
        return needed

    def _judge(self, actor: str, right: int, directory: int) -> Verdict:
        store_id = self._view.store.feed_id
        if (whole := self._whole.get((actor, right))) is None:
            whole = self._whole[actor, right] = self._reader.may(self._subject(actor), right, store_id, now=self._now)
        if whole.allowed or not (path := self._view.path(self._view.nearest_folder(directory) or ROOT_NUMBER)):
            return whole
        there = self._reader.may(self._subject(actor), right, store_id, path, now=self._now)
        return there if there.allowed else whole
