"""Makes the files of a `put` ready for their commit: reads their metadata, and uploads the contents that are new."""

import asyncio
import stat
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field

from collective.catalog import DataStore, Node, located
from collective.catalog.models import path_text
from collective.core.errors import CollectiveError, Conflict, Full, NotFound, Refused
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.sizes import MIB
from collective.daemon.commands.local_tree import LocalFile, describe, flush_mapped_writes, read_small
from collective.daemon.commands.many_files import Progress
from collective.daemon.commands.portion_upload import PortionUpload, growth_bytes, nodes_have, open_upload
from collective.daemon.commands.put_options import ABOUT_ONE_FILE, PutOptions, PutResult, TooLarge
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.library_client import ReadSide
from collective.transfer.content.small_chunks import SMALL_BYTES
from collective.transfer.content.upload import TICKETS_TRIED
from collective.transfer.nodes.chunk_lists import chunks_of_pages, known_chunks
from collective.wire import control_pb2

FILES_AT_ONCE = 8  # large files, or batches of small ones
BATCH_FILES = 64  # small files; one batch is encrypted while another is sent
DIRTY_SECONDS = 600.0  # older files need no flush: Linux writes a dirty page back after 30 s by default
LEAST_SKIPPED_BYTES = MIB  # if a smaller file does not fit, the DataStore is full and the run ends


@dataclass(frozen=True)
class UploadedFile:
    """A file that is ready to be committed. `sent_bytes`: how much of its content was not stored before."""

    file: LocalFile
    put: control_pb2.PutFile
    sent_bytes: int
    is_unread: bool = False


Outcomes = dict[bytes, UploadedFile | CollectiveError]  # by path in the library


@dataclass
class ContentUploader:
    """For a put into one DataStore."""

    control: CoordinatorCalls
    side: ReadSide
    store: DataStore
    owner: str
    options: PutOptions
    result: PutResult
    progress: Progress
    split: set[bytes] = field(default_factory=set)  # paths whose stored hard link is to be broken
    replacing: set[bytes] = field(default_factory=set)  # paths at which a move has found another file
    _upload_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FILES_AT_ONCE))

    async def upload(self, portion: list[LocalFile]) -> Outcomes:
        """Raises: Full, Unreachable: errors that concern all files."""
        unchanged = await asyncio.to_thread(self._unchanged, portion) if self.options.skip_unchanged else []
        outcomes: Outcomes = {one.file.path: one for one in unchanged} if await self.is_on_nodes(unchanged) else {}
        self.progress.of_file()(sum(file.size_bytes for file in portion if file.path in outcomes))
        left = [file for file in portion if file.path not in outcomes]
        for _ in range(TICKETS_TRIED):
            outcomes |= await self._upload_what_fits(left)
            if not (left := [file for file in left if isinstance(outcomes[file.path], Refused)]):
                break
        return outcomes

    async def is_on_nodes(self, ready: list[UploadedFile]) -> bool:
        """Whether all chunks are on nodes that answer now. The commit's own check is not enough: it may be long ago,
        and skips reused versions."""
        chunks = chunks_of_pages(page for one in ready for page in one.put.pages)
        large = [one.put for one in ready if one.put.content.version_id]
        for put in large:
            if not put.pages:
                chunks += known_chunks(self.side.reader, (self.store.feed_id, put.content.version_id))
        return not chunks or await nodes_have(self.control, self.side, large[0].path, self.owner, chunks)

    def _unchanged(self, portion: list[LocalFile]) -> list[UploadedFile]:
        """The files that have the size and mtime of a version that this home holds, each with that version."""
        found = []
        for file in portion:
            if file.size_bytes > INLINE_LIMIT_BYTES:
                with suppress(*ABOUT_ONE_FILE):  # reading the file reports it
                    put = self._describe(file)
                    if put.mtime_nanoseconds != file.status.st_mtime_ns:
                        continue  # clamped to the range that can be stored, or changed since its size was listed
                    node = self._held_file(put)
                    stamp = file.size_bytes, put.mtime_nanoseconds
                    if node and (node.size_bytes, node.mtime_ns) == stamp and self._reuse_content(put, node):
                        found.append(UploadedFile(file, put, 0, is_unread=True))
        return found

    async def _upload_what_fits(self, portion: list[LocalFile]) -> Outcomes:
        """Skip the largest files until the rest fits. Later files of that size are not tried: on full disks, each would
        be read to its end only to be refused. Raises: Full."""
        skipped: Outcomes = {file.path: error for file in portion if (error := self._too_large(file))}
        while True:
            portion = [file for file in portion if file.path not in skipped]
            try:
                return skipped | await self._upload_with_one_ticket(portion)
            except Full as full:
                largest = max(reversed(portion), key=lambda file: growth_bytes(self.side.reader, file, self.owner))
                skipped[largest.path] = self.refuse(largest, full)

    def refuse(self, file: LocalFile, error: Full) -> Full:
        """Remember that files of this size do not fit, and return this file's error. Raises: `error` if the file needs
        less than `LEAST_SKIPPED_BYTES`."""
        if (needed_bytes := growth_bytes(self.side.reader, file, self.owner)) < LEAST_SKIPPED_BYTES:
            raise error
        self.options.refused[self.store.feed_id] = needed_bytes, error.bare()
        return self._too_large(file) or error

    def _too_large(self, file: LocalFile) -> TooLarge | None:
        limit_bytes, why = self.options.refused.get(self.store.feed_id, (0, None))
        if why and file.size_bytes >= limit_bytes and growth_bytes(self.side.reader, file, self.owner) >= limit_bytes:
            return TooLarge(f"no room for {file.source}: {why.message}", why.hint)
        return None

    async def _upload_with_one_ticket(self, portion: list[LocalFile]) -> Outcomes:
        """The outcome of each file. Refused means that the node does not accept the ticket any more."""
        large = [file for file in portion if file.size_bytes > INLINE_LIMIT_BYTES]
        small = [file for file in portion if file.size_bytes <= SMALL_BYTES]
        opening = open_upload(self.control, self.side, large, self.owner) if large else nullcontext()
        async with opening as upload, asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._upload_one(one, upload)) for one in large if one.size_bytes > SMALL_BYTES]
            for at in range(0, len(small), BATCH_FILES):
                tasks.append(group.create_task(self._upload_batch(small[at : at + BATCH_FILES], upload)))
        return {path: outcome for task in tasks for path, outcome in task.result().items()}

    async def _upload_batch(self, files: Sequence[LocalFile], upload: PortionUpload | None) -> Outcomes:
        """Encrypt small files on one thread and send their chunks together. Falls back to `_upload_one`."""
        async with self._upload_slots:
            made = await asyncio.to_thread(lambda: [self._encrypt_small(file, upload) for file in files])
            chunks = {id_: encrypted for _, chunk in filter(None, made) for id_, encrypted in chunk.items()}
            try:
                sent = await upload.client.send_many(chunks) if upload is not None and chunks else set()
            except ABOUT_ONE_FILE:
                made, sent = [None] * len(files), set()  # retry them one by one, to find the file at fault
        found: Outcomes = {}
        for file, one in zip(files, made, strict=True):
            if one is None:
                found |= await self._upload_one(file, upload)
                continue
            put, chunk = one
            size_bytes = put.content.size_bytes
            self.progress.of_file()(size_bytes)
            was_sent = not put.content.version_id or bool(chunk.keys() & sent)  # with the commit, or a chunk
            found[file.path] = UploadedFile(file, put, size_bytes if was_sent else 0)
            sent -= chunk.keys()  # the same bytes in another file were not sent again
        return found

    def _encrypt_small(
        self, file: LocalFile, upload: PortionUpload | None
    ) -> tuple[control_pb2.PutFile, Mapping[bytes, memoryview]] | None:
        """A small file's description, and its encrypted chunk by id unless it is inline. None if the file needs
        `_upload_one`, which also reports errors."""
        try:
            put = self._describe(file)
            chunk: Mapping[bytes, memoryview] | None = {}
            if upload is not None and file.size_bytes > INLINE_LIMIT_BYTES:
                chunk = upload.encrypt(file, put)
                self._keep_version(put)
        except ABOUT_ONE_FILE:
            return None
        return None if chunk is None else (put, chunk)

    async def _upload_one(self, file: LocalFile, upload: PortionUpload | None) -> Outcomes:
        advance = self.progress.of_file()
        async with self._upload_slots:
            try:
                put = await asyncio.to_thread(self._describe, file)
                if upload is not None and file.size_bytes > INLINE_LIMIT_BYTES:
                    sent = await upload.send(file, put, advance)
                    await asyncio.to_thread(self._keep_version, put)
                else:
                    sent = put.content.size_bytes
                    advance(sent)
            except ABOUT_ONE_FILE as error:
                advance(0)
                return {file.path: error.bare()}
        return {file.path: UploadedFile(file, put, sent)}

    def _describe(self, file: LocalFile) -> control_pb2.PutFile:
        """The file's metadata and inline content, with the stored inode and version as the commit's preconditions."""
        on_unlisted = None if self.options.move or self.options.exact else self.result.note_unlisted
        put = describe(file, self.result.note_acl, on_unlisted, exact=self.options.exact)
        put.breaks_link = file.path in self.split
        if self.options.move and self.store.readable and not file.is_folder:
            there = self.side.reader.tree.find(file.path, self.owner or None)
            stamp = file.status.st_size, put.mtime_nanoseconds
            if there and stat.S_ISREG(there.mode) and (there.size_bytes, there.mtime_ns) != stamp:
                self.replacing.add(file.path)
        if not (file.has_content or put.symlink_target):
            return put
        existing = self.side.reader.tree.find(file.path, self.owner or None) if self.store.readable else None
        if existing and existing.is_directory and not file.follows_link:
            raise Conflict(
                f"{path_text(file.path)} is a folder in the library",
                "rename or remove that folder with `collective mv` or `collective rm -r`, and put it again"
                + ("" if self.options.exact else "; or see --exact in `collective put --help`"),
            )
        if file.has_content:
            if existing is not None:
                put.expected_inode, put.expected_version_id = existing.number, existing.version_id or b""
            if file.size_bytes <= INLINE_LIMIT_BYTES:
                put.content.inline = read_small(file.source)
                put.content.size_bytes = len(put.content.inline)
            elif self.options.skip_unchanged and self._is_recent(put):
                flush_mapped_writes(file.source)  # between taking the mtime and reading: the next run trusts that time
        elif existing and stat.S_ISREG(existing.mode) and file.links_to_destination():
            raise Conflict(f"{file.source} is a link to the file that it would replace", "remove the link")
        return put

    def _is_recent(self, put: control_pb2.PutFile) -> bool:
        return self.side.fetcher.clock.wall() - put.mtime_nanoseconds / 1e9 < DIRTY_SECONDS

    def _keep_version(self, put: control_pb2.PutFile) -> None:
        """Reuse the stored version if it has the same chunks and this home holds it: a new version would be replicated
        to every holder again."""
        if node := self._held_file(put):
            layout = self.side.reader.layout(self.store.feed_id, put.expected_version_id)
            if (layout.size_bytes, layout.pages) == (put.layout.size_bytes, put.layout.pages):
                self._reuse_content(put, node)

    def _held_file(self, put: control_pb2.PutFile) -> Node | None:
        """The file that `put` expects at its path, if it exists and this home holds the expected version."""
        reader, expected = self.side.reader, put.expected_version_id
        if expected and reader.own_domain in reader.holders(self.store.feed_id, expected):
            with suppress(NotFound):
                return reader.tree.get(located(self.store, put.expected_inode))
        return None

    def _reuse_content(self, put: control_pb2.PutFile, node: Node) -> bool:
        """Give `put` the file's content; False if that has changed since `_describe`."""
        content = self.side.reader.tree.content(node).to_content()
        if content.version_id != put.expected_version_id:
            return False
        put.content.CopyFrom(content)
        for name in ("layout", "pages", "key_pages"):
            put.ClearField(name)
        return True
