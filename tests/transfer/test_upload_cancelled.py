"""An upload that is cancelled ends, whatever it met before: a mount of a full home could not be unmounted."""

import asyncio
import os
from collections.abc import Sequence

import pytest

from collective.core.errors import Full
from collective.transfer.content.node_client import UploadPlan
from collective.transfer.content.upload import upload_content

CHUNK = 1 << 20


class Bytes:
    size_bytes = 2 * CHUNK

    async def read(self, offset: int, into: memoryview) -> None:
        into[:] = os.urandom(len(into))


class FullNode:
    """Refuses the second chunk, while the first one is on its way and takes a moment to stop."""

    def __init__(self) -> None:
        self.stopping, self.may_stop, self.calls = asyncio.Event(), asyncio.Event(), 0

    async def present(self, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
        return set()

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        self.calls += 1
        if self.calls == 2:
            raise Full("the storage is full")
        try:
            await asyncio.Event().wait()
        finally:
            self.stopping.set()
            await self.may_stop.wait()
        return True


@pytest.mark.parametrize("cancelled", [True, False])
async def test_a_failure_does_not_hide_that_the_upload_was_cancelled(cancelled: bool) -> None:
    node = FullNode()
    plan = UploadPlan(b"s" * 32, b"x" * 32, b"k" * 32, CHUNK, b"", [])
    uploading = asyncio.create_task(upload_content(Bytes(), plan, node))  # type: ignore[arg-type]
    await node.stopping.wait()
    if cancelled:
        uploading.cancel()
        await asyncio.sleep(0)
    node.may_stop.set()
    with pytest.raises(asyncio.CancelledError if cancelled else Full):
        await uploading
