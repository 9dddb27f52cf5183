"""One content of one file that is being sent to the coordinator, and its progress."""

import asyncio
from dataclasses import dataclass

from collective.catalog.commit.preconditions import content_of
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.mount.writeback.dirty_files import DirtyFile, FrozenContent
from collective.mount.writeback.ordering import Keys
from collective.mount.writeback.send_queue import QueuedChange, StoreQueue
from collective.wire import feed_pb2


@dataclass(eq=False, slots=True)
class Flush:
    """One content of one file. `growing`: leave out the chunk that is being written. `last`: the file was closed.
    `place`: the seq of the change that it follows. If the file's create carries it, `item` is the create's."""

    file: DirtyFile
    queue: StoreQueue
    item: QueuedChange
    place: int
    growing: bool
    last: bool
    frozen: FrozenContent | None = None
    is_stored: bool = False  # the library has the content as a provisional one, which only becomes final
    following: Flush | None = None  # the file's next content, which waits until this one is answered
    task: asyncio.Task[None] | None = None
    wakeup: asyncio.Event | None = None  # ends the wait for a retry, or for the close that follows an fsync
    refusals: int = 0  # how often the coordinator did not find its chunks
    dropped: bool = False
    is_late: bool = False  # a recall timed out on its upload, so later recalls do not wait
    reads: int = 0  # measures progress: an upload reads as fast as it sends

    def count_read(self) -> None:
        self.reads += 1
        self.queue.uploads_hang = False

    @property
    def awaits_upload(self) -> bool:
        """Whether the content is still to be uploaded."""
        return self.item.change is None and not self.dropped

    @property
    def is_final(self) -> bool:
        """For a file without writers: whether the content is complete, so that no further flush is needed."""
        return self.frozen is None or not (self.frozen.provisional or self.growing)

    @property
    def is_needed(self) -> bool:
        """For a file that the newest change removes: whether an earlier change may expose this content to others."""
        return self.awaits_upload and self.is_final and self.item.ticket < self.queue.schedule.last - 1

    @property
    def is_in_create(self) -> bool:
        """Whether the content is part of the file's create."""
        return self.item.change is not None and self.item.change.operation.HasField("create")

    @property
    def content(self) -> feed_pb2.Content:
        """Available once it is uploaded."""
        assert self.item.change is not None
        return content_of(self.item.change.operation)

    def covers(self, file: DirtyFile) -> bool:
        """Whether this flush alone sends all changes of the file, before whatever is queued next."""
        is_ahead = self.queue.schedule.holds(self.item.ticket) if self.awaits_upload else self.item.refusal is None
        return is_ahead and file is self.file and self.following is None and not self.growing and file.is_marked

    def cancel_upload(self) -> None:
        if self.task is not None:
            self.task.cancel()
            self.task = None  # its traceback refers back to the flush
        self.file.thaw()

    def check_not_cancelled(self) -> None:
        """Raises: CancelledError in the task of a cancelled upload, which would send an older content in place of the
        present one. `asyncio.gather` hides a cancellation that arrives just after one of its tasks has failed."""
        if self.task is not asyncio.current_task():
            raise asyncio.CancelledError

    def move_behind(self, place: int) -> None:
        """Move to the end of the queue; `place` is the seq of the newest change. The old item sends nothing."""
        self.queue.make_ready(self.item)
        self.item, self.place = QueuedChange([], None), place
        self.queue_up()

    def queue_up(self) -> None:
        """Take a place in the queue. Unless the file is growing, the content holds back later changes."""
        self.queue.add(self.item, Keys((self.file.ino & NUMBER_MASK,)), ready=False, holds=not self.growing)

    def drop_following(self) -> None:
        if self.following is not None:
            self.following.drop()
            self.following = None

    def drop(self) -> None:
        """The content is not wanted any more."""
        self.dropped = True
        self.queue.make_ready(self.item)


def fill_create(create: feed_pb2.Create, data: bytes, mtime_ns: int) -> None:
    """Put a file's content into its create. Recovery builds the same operation from the journal."""
    create.mtime_nanoseconds = mtime_ns
    create.content.size_bytes = len(data)
    create.content.inline = data
