"""Answers commands about space: releases earlier contents now, and says when which space comes back."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

from collective.catalog import Catalog
from collective.catalog.retention import release
from collective.catalog.retention.running_time import endings_of
from collective.catalog.retention.unneeded_chunks import leaving
from collective.core.errors import Refused
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.time_slices import by_count


@dataclass(frozen=True)
class Released:
    """Earlier contents that were given up for good, or with `dry_run` would be.

    `contents`: of files, small ones too. `size_bytes`: plain bytes that no file and no kept content needs any more;
    each holder has them back. `waits_for`: why it cannot be done now, in sentences; then nothing was given up, and the
    figures say what there is.
    """

    contents: int
    size_bytes: int
    waits_for: tuple[str, ...] = ()


@dataclass(frozen=True)
class Ending:
    """Plain bytes of one own DataStore's earlier contents that end together, `running_seconds` from now: time in which
    this home's coordinator runs."""

    store_id: bytes
    size_bytes: int
    running_seconds: float


@dataclass(frozen=True)
class Outlook:
    """When which space comes back, as far as this home knows.

    `endings`: own DataStores' earlier contents, the soonest first. `leaving_bytes`: on this home's nodes, of whatever
    DataStore, needed by nothing any more; the first of them go in `leaving_seconds` of running time. `waits_for`: what
    holds that up, in sentences; () when nothing does.
    """

    endings: tuple[Ending, ...]
    leaving_bytes: int
    leaving_seconds: float
    waits_for: tuple[str, ...] = ()


@dataclass(frozen=True)
class SpaceService:
    """Answers for own DataStores, and for this home's nodes."""

    catalog: Catalog
    deletion: Deletion

    async def release_now(
        self, store_id: bytes, folder: bytes = b"", *, removed_only: bool = False, dry_run: bool = False
    ) -> Released:
        """Give up the earlier contents of an own DataStore whatever their age; final.

        `folder`: a file or folder inside it, without a leading slash, also one that is gone; b"": all of it.
        `removed_only`: of files that are gone, and not of those that still stand. May be repeated.
        Raises: NotFound, Refused (another member's DataStore, or an append-only one).
        """
        store = self.catalog.reader.store(store_id)
        if store.owner != self.catalog.own_domain:
            raise Refused(f"{store.owner} owns this DataStore", "its owner decides how long earlier versions are kept")
        if store.limits.append_only:
            raise Refused("nothing of an append-only DataStore ends before its time")
        waits_for = tuple(release.waits_for(self.catalog.writer, store_id))
        inodes = None
        if folder:
            below = release.inodes_below(self.catalog.writer, store, folder)
            inodes = await asyncio.to_thread(lambda: [inode for part in below for inode in part])
        if dry_run or waits_for:
            would = partial(release.would_end, self.catalog.writer, store, inodes, removed_only=removed_only)
            counted = await asyncio.to_thread(would)
            return Released(counted.contents, counted.size_bytes, waits_for)
        if inodes is None:
            rule = release.Rule(release.ALL_OF_THEM)
            given_up = await self.deletion.release_portions(store_id, rule, removed_only=removed_only)
        else:
            given_up = release.GivenUp()
            for part in by_count(inodes, release.AT_ONCE):
                given_up += await self.catalog.change(release.release_inodes, store_id, part, removed_only=removed_only)
        if given_up.size_bytes:
            self.deletion.soon()
        return Released(given_up.contents, given_up.size_bytes)

    def look(self) -> Outlook:
        """When which space comes back; changes nothing. It reads much: for threads."""
        endings = [
            Ending(store.feed_id, size_bytes, seconds)
            for store in self.catalog.reader.own_datastores()
            if store.readable
            for seconds, size_bytes in endings_of(self.catalog.writer, store)
        ]
        leaves = leaving(self.catalog.writer)
        waits_for = self.deletion.waits_for()
        if not waits_for and self.deletion.stopped_by:
            waits_for = [self.deletion.stopped_by]
        return Outlook(
            tuple(sorted(endings, key=lambda ending: ending.running_seconds)),
            leaves.size_bytes,
            leaves.running_seconds,
            tuple(waits_for),
        )
