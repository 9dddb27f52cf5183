"""Mistakes planted into the rule of deletion: the stories of `storage_story` must find each. Never in the product."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from collective.catalog.retention import needed_chunks, release, unneeded_chunks
from collective.transfer.deletion import rounds
from collective.transfer.replicas import loss_detection
from collective.transfer.writes.commit_service import CommitService

__all__ = ["FOUND_BY", "STORAGE_BUGS"]


def _copies_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    """The file is gone, so its version is: another file made of it is not looked for."""
    patch.setattr(release, "_is_named", lambda writer, store, version, forgotten: False)


def _days_do_not_count(patch: pytest.MonkeyPatch) -> None:
    """What was removed ends with the next round."""
    patch.setattr(release, "seq_of_age", lambda reader, store_id, age_seconds: reader.feed(store_id).head.seq)


def _a_release_deletes_its_chunks(patch: pytest.MonkeyPatch) -> None:
    """Whatever else lists them: nobody reads the lists of the versions that stay."""

    def versions(self: Any, found: Any, in_step: Any) -> Iterator[None]:
        yield from ()

    patch.setattr(needed_chunks._Search, "versions", versions)


def _what_waits_for_its_owner_is_not_asked(patch: pytest.MonkeyPatch) -> None:
    def queued(self: Any) -> Iterator[None]:
        yield from ()

    patch.setattr(needed_chunks._Search, "queued", queued)
    patch.setattr(unneeded_chunks, "UNLISTED_SECONDS", 0)


def _commits_do_not_look(patch: pytest.MonkeyPatch) -> None:
    """What was on the node when the upload asked is believed to be there still; and uploads are not waited for."""
    patch.setattr(unneeded_chunks, "UNLISTED_SECONDS", 0)

    @asynccontextmanager
    async def with_chunks(
        self: Any, store_id: bytes, operations: Any, can_upload_again: bool
    ) -> AsyncIterator[list[bytes]]:
        yield []

    patch.setattr(CommitService, "_with_chunks", with_chunks)


def _a_statement_is_enough(patch: pytest.MonkeyPatch) -> None:
    """What a home says that it holds is compared with no disk."""
    patch.setattr(loss_detection, "unlisted_chunks", lambda reader, layouts, listing: ({}, set()))


def _nothing_is_ever_deleted(patch: pytest.MonkeyPatch) -> None:
    """Safe, and of no use."""

    async def delete_due(self: Any, *unused: Any) -> int:
        return 0

    patch.setattr(rounds.Deletion, "_delete_due", delete_due)


STORAGE_BUGS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    plant.__name__.strip("_"): plant
    for plant in (
        _copies_are_forgotten,
        _days_do_not_count,
        _a_release_deletes_its_chunks,
        _what_waits_for_its_owner_is_not_asked,
        _commits_do_not_look,
        _a_statement_is_enough,
        _nothing_is_ever_deleted,
    )
}
FOUND_BY = {
    "copies_are_forgotten": 4,
    "days_do_not_count": 12,
    "a_release_deletes_its_chunks": 0,
    "what_waits_for_its_owner_is_not_asked": 30,
    "commits_do_not_look": 17,
    "a_statement_is_enough": 1,
    "nothing_is_ever_deleted": 0,
}
