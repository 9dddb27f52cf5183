"""Finds the node that has a chunk, so that a distant reader does not ask each one, and no other disk wakes up."""

import asyncio
from collections.abc import Iterable

from collective.core.errors import CollectiveError
from collective.core.layout import ChunkReference, encrypted_size
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord

ANSWER_SECONDS = 0.25  # for all nodes together: they answer from memory


class ChunkLocator:
    """Asks one node after the other: first the one that had the last chunk, last those that failed."""

    def __init__(self, nodes: NodeDirectory) -> None:
        self._nodes = nodes

    async def locate(self, chunks: Iterable[ChunkReference]) -> dict[bytes | None, NodeRecord]:
        """By chunk id, as far as that is found in time. An only node is not asked."""
        nodes, now = self._nodes.all(), asyncio.get_running_loop().time()
        if len(nodes) == 1:
            return {chunk.id: nodes[0] for chunk in chunks}
        left = {chunk.id: encrypted_size(chunk.size_bytes) for chunk in chunks if chunk.id}
        found: dict[bytes | None, NodeRecord] = {}
        for node in self._nodes.likeliest_first():
            if not left or node.is_reported_silent:
                break
            try:
                async with asyncio.timeout_at(now + ANSWER_SECONDS):
                    for id_ in await self._nodes.client.present_on(node, b"", [*left.items()]):
                        found[id_], node.search_rank = node, -now
                        del left[id_]
            except (CollectiveError, TimeoutError) as error:
                node.search_rank = now
                if isinstance(error, TimeoutError):
                    break
        return found
