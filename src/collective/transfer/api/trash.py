"""Handles the `Control` calls about removed files and about the library at earlier times."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from blake3 import blake3

from collective.catalog import Catalog, DataStore
from collective.catalog.models import path_text
from collective.catalog.permissions import path_covers
from collective.catalog.queries.former_folders import former_places
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.requests.removed import list_removed
from collective.catalog.retention import release
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import Conflict, NotFound, Refused
from collective.core.sizes import format_count
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.api.listing import list_tree
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, feed_pb2

_Place = tuple[DataStore, bytes, int]  # a path below the folder with that inode number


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

        Raises: NotFound, Refused (an append-only DataStore named itself, or another member's), Conflict.
        """
        reply = control_pb2.EmptyTrashReply()
        heads = {one.feed_id: one.head for one in request.up_to} or self.catalog.reader.heads()
        places = [(store, folder, ROOT_NUMBER) for store, folder in self._named(request.path)]
        former = await asyncio.to_thread(self._former_folders, places)
        if request.with_versions:  # they may be earlier versions of files that exist
            places += former
        else:
            reply.notes.extend(
                f"{path_text(path)} keeps files from the time before --from-folder, and their space stays used;"
                " --versions gives those up too"
                for path in sorted({store.path_before for store, _, _ in former})
            )
        selected, reply.selection = await asyncio.to_thread(
            self._select, places, heads, with_versions=request.with_versions
        )
        if request.selection not in (b"", reply.selection):
            raise Conflict("nothing was deleted: the path means other files than at the question", "type it again")
        for (named, _, _), inodes in zip(places, selected, strict=True):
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
                store, inodes, last_seq, removed_only=not request.with_versions, dry_run=dry_run
            )
            if given_up.contents and store.is_deleted and not store.is_hidden:
                files, path = format_count(given_up.contents, "file"), path_text(store.path_before)
                reply.notes.append(
                    f"this includes {files} of the deleted DataStore {path}, which --undo then cannot bring back"
                )
            reply.contents += given_up.contents
            reply.size_bytes += given_up.size_bytes
            reply.waits_for.extend(why for why in waits_for if why not in reply.waits_for)
        return reply

    def _select(
        self, places: Sequence[_Place], heads: Mapping[bytes, feed_pb2.Position], *, with_versions: bool
    ) -> tuple[list[list[int] | None], bytes]:
        """The inodes at and below each place (None: all), and a hash of those with an earlier content at `heads`.
        Where places overlap, the first has the inode."""
        writer, selected, digest = self.catalog.writer, list[list[int] | None](), blake3()
        earlier = defaultdict[bytes, list[list[int]]](list)  # what each place before has, by DataStore
        for store, folder, top in places:
            inodes = None
            if folder or top != ROOT_NUMBER:
                below = release.inodes_below(writer, store, folder, with_backups=with_versions, top=top)
                taken = set[int]().union(*earlier[store.feed_id])
                inodes = [inode for inode in below if inode not in taken]
                earlier[store.feed_id].append(inodes)
            selected.append(inodes)
            if head := heads.get(store.feed_id):
                meant = release.with_history(writer, store, inodes, head.seq, removed_only=not with_versions)
                digest.update(store.feed_id + json.dumps(meant).encode())
        return selected, digest.digest()

    async def _release(
        self, store: DataStore, inodes: list[int] | None, last_seq: int, *, removed_only: bool, dry_run: bool
    ) -> release.GivenUp:
        """`inodes`: None for all. `removed_only`: not the earlier contents of files that still stand. What ended after
        the entry `last_seq` stays."""
        writer, store_id = self.catalog.writer, store.feed_id
        if dry_run:
            return await asyncio.to_thread(release.would_end, writer, store, inodes, removed_only=removed_only)
        given_up = release.GivenUp()
        for part in [None] if inodes is None else by_count(inodes, release.AT_ONCE):
            rule = release.Rule(release.ALL_OF_THEM, last_seq=last_seq, removed_only=removed_only, inodes=part)
            given_up += await self.deletion.release_portions(store_id, rule)
        if given_up.size_bytes:
            self.deletion.soon()
        return given_up

    def _former_folders(self, places: Sequence[_Place]) -> list[_Place]:
        """The same places in the folders that their DataStores were made from, where something is still kept."""
        reader, found = self.catalog.reader, list[_Place]()
        for store, folder, _ in places:
            for old, path in former_places(reader, store, folder):
                named = (b"/" + at for one, at, _ in places if one.feed_id == old.store.feed_id)
                is_named = any(path_covers(at, b"/" + old.path(reader)) for at in named)
                if not is_named and not old.store.limits.append_only and old.has_history(reader, path):
                    found.append((old.store, path, old.number))
        return found

    def _named(self, path: bytes) -> list[tuple[DataStore, bytes]]:
        """Own DataStores at and below a path, deleted ones too; and those that it lies in, with the rest of the path.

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
        if not named:
            return [self.catalog.reader.tree.datastore_at(path)]
        with suppress(NotFound):
            above, rest = self.catalog.reader.tree.datastore_at(path)
            if rest and above.owner == self.catalog.own_domain:
                named.append((above, rest))
        return [(store, folder) for store, folder in named if not store.limits.append_only] or named[:1]
