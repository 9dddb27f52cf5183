"""Handles the `Control` calls about removed files and about the library at earlier times."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

from collective.catalog import Catalog, DataStore
from collective.catalog.permissions import path_covers
from collective.catalog.queries.past_tree import PastTree, former_folders
from collective.catalog.requests.removed import list_removed
from collective.catalog.retention import release
from collective.core.errors import NotFound, Refused
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.api.listing import list_tree
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2


@dataclass(frozen=True)
class TrashService:
    """Answers ListRemoved, ListFilesAt and EmptyTrash."""

    catalog: Catalog
    deletion: Deletion

    async def list_removed(
        self, caller: Caller, request: control_pb2.ListRemovedRequest
    ) -> control_pb2.ListRemovedReply:
        owner = owner_named(self.catalog.reader, request.owner) or ""
        items = await asyncio.to_thread(list_removed, self.catalog.writer, request.path, owner)
        return control_pb2.ListRemovedReply(items=items)

    async def list_files_at(
        self, caller: Caller, request: control_pb2.ListFilesAtRequest
    ) -> AsyncIterator[control_pb2.ListFilesReply]:
        past = PastTree(self.catalog.reader, request.at_milliseconds * 1_000_000, self.catalog.clock.wall())
        owner = owner_named(self.catalog.reader, request.owner)
        replies = list_tree(self.catalog.reader, past, request.path, owner, recursive=request.recursive)
        while (reply := await asyncio.to_thread(next, replies, None)) is not None:
            yield reply

    async def empty(self, caller: Caller, request: control_pb2.EmptyTrashRequest) -> control_pb2.EmptyTrashReply:
        """Give up earlier contents whatever their age, for good; may be repeated. Append-only DataStores keep what they
        have. Where `waits_for` says why it cannot be done now, and with `dry_run`, the figures say what there is.

        Raises: NotFound, Refused (an append-only DataStore named itself, or another member's).
        """
        reply = control_pb2.EmptyTrashReply()
        heads = {one.feed_id: one.head for one in request.up_to} or self.catalog.reader.heads()
        for named, folder in self._named(request.path):
            store = self.catalog.reader.store(named.feed_id)  # as it is after those before it were emptied
            if store.owner != self.catalog.own_domain:
                hint = "its owner decides how long earlier versions are kept"
                raise Refused(f"{store.owner} owns this DataStore", hint)
            if store.limits.append_only:
                raise Refused("nothing of an append-only DataStore ends before its time")
            waits_for = release.waits_for(self.catalog.writer, store.feed_id)
            last_seq = reply.up_to.add(feed_id=store.feed_id, head=heads.get(store.feed_id)).head.seq
            dry_run = request.dry_run or bool(waits_for)
            given_up = await self._release(
                store, folder, last_seq, removed_only=not request.with_versions, dry_run=dry_run
            )
            reply.contents += given_up.contents
            reply.size_bytes += given_up.size_bytes
            reply.waits_for.extend(why for why in waits_for if why not in reply.waits_for)
        return reply

    async def _release(
        self, store: DataStore, folder: bytes, last_seq: int, *, removed_only: bool, dry_run: bool
    ) -> release.GivenUp:
        """`folder`: a file or folder in the DataStore, also one that is gone; b"": all of it. `removed_only`: not the
        earlier contents of files that still stand. What ended after the entry `last_seq` stays."""
        writer, store_id, inodes = self.catalog.writer, store.feed_id, None
        if folder:
            inodes = await asyncio.to_thread(release.inodes_below, writer, store, folder, with_backups=not removed_only)
        if inodes and removed_only:
            inodes = await asyncio.to_thread(self._without_moved, store, folder, inodes)
        if dry_run:
            return await asyncio.to_thread(release.would_end, writer, store, inodes, removed_only=removed_only)
        given_up = release.GivenUp()
        for part in [None] if inodes is None else by_count(inodes, release.AT_ONCE):
            rule = release.Rule(release.ALL_OF_THEM, last_seq=last_seq, removed_only=removed_only, inodes=part)
            given_up += await self.deletion.release_portions(store_id, rule)
        if given_up.size_bytes:
            self.deletion.soon()
        return given_up

    def _without_moved(self, store: DataStore, folder: bytes, inodes: list[int]) -> list[int]:
        """If the folder lies in another DataStore now: only the inodes whose paths that one lacks. The others are
        earlier versions of files that exist."""
        tree = self.catalog.reader.tree.committed()
        if store.is_deleted or tree.datastore_at(store.path + b"/" + folder, store.owner)[0].feed_id == store.feed_id:
            return inodes
        paths = {one: b"/".join([store.path, *tree.last_names(store, one, {})]) for one in inodes}
        return [one for one in inodes if self.catalog.reader.tree.find(paths[one], store.owner) is None]

    def _named(self, path: bytes) -> list[tuple[DataStore, bytes]]:
        """Own DataStores at and below a path, deleted ones too; and those that it lies in or lay in, with the rest of
        the path.

        Append-only ones are skipped, unless there is no other: then the caller reports why it cannot be emptied.
        """
        named = []
        for store in self.catalog.reader.own_datastores():
            if path_covers(path, store.path) or path_covers(path, store.path_before):
                named.append((store, b""))
            elif store.is_deleted and path_covers(store.path_before, path):
                named.append((store, path[len(store.path_before) :].strip(b"/")))
        if not named and path == b"/":
            raise NotFound("no DataStore is yours", "each owner empties the trash of his own")
        named = named or [self.catalog.reader.tree.datastore_at(path)]
        with suppress(NotFound):
            above, rest = self.catalog.reader.tree.datastore_at(path)
            if above.owner == self.catalog.own_domain and not above.limits.append_only:
                more = [(above, rest), *former_folders(self.catalog.reader, path, above)]
                named += [one for one in more if all(one[0].feed_id != store.feed_id for store, _ in named)]
        return [(store, folder) for store, folder in named if not store.limits.append_only] or named[:1]
