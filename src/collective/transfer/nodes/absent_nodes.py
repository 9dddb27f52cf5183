"""Finds this home's storage nodes that are away. While one is, this home cannot know which chunks are lost."""

import asyncio
from collections.abc import Iterable, Sequence

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.catalog.retention.running_time import absent_seconds
from collective.core.errors import Unreachable
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord

POLL_SECONDS = 0.2
GIVE_UP_SECONDS = 86400.0  # of running without a status of a node that the member record names
RESTART_SECONDS = 10.0  # a mount sends nothing else meanwhile, and must answer the recall of a lease within 15


def nodes_on_record(reader: Reader) -> set[str]:
    """The addresses of the nodes that this home's member record names."""
    return {node.address for node in reader.own_member_record().nodes}


def lacks_storage(reader: Reader, domain: str) -> bool:
    """Whether a member has published a member record, and that names no node."""
    record = reader.member_record(domain)
    return bool(record.ByteSize()) and not record.nodes


def members_with_only_silent_nodes(reader: Reader) -> set[str]:
    """Other members whose disks may be dead, while they still state their copies."""
    return {
        domain
        for domain, member in reader.active_members().items()
        if member.record and {node.silent for node in member.record.nodes} == {True}
    } - {reader.own_domain}


def unregistered_nodes(reader: Reader, nodes: NodeDirectory) -> set[str]:
    """The addresses of nodes on the member record that have not registered since the coordinator started."""
    return nodes_on_record(reader) - {str(node.address) for node in nodes.all()}


def long_absent_nodes(writer: FeedWriter) -> set[str]:
    """The addresses of the nodes that were given up, or are due for that."""
    return {address for address, seconds in absent_seconds(writer).items() if seconds >= GIVE_UP_SECONDS}


def absent_nodes(reader: Reader, nodes: Iterable[NodeRecord]) -> list[str]:
    """The addresses of nodes on the member record that have not registered, or do not answer."""
    return sorted(nodes_on_record(reader) - {str(node.address) for node in nodes if node.status is not None})


async def holding_for_certain(
    reader: Reader, nodes: NodeDirectory, store_id: bytes, chunks: Sequence[tuple[bytes, int]]
) -> dict[bytes, NodeRecord]:
    """As `NodeDirectory.holding`. Raises: Unreachable also when a node that has not registered may have the rest."""
    found = await nodes.holding(store_id, chunks)
    if dict(chunks).keys() - found.keys() and (unknown := unregistered_nodes(reader, nodes)):
        raise Unreachable(f"{min(unknown)} has not registered since the coordinator started")
    return found


async def holding_lately(
    reader: Reader, nodes: NodeDirectory, store_id: bytes, chunks: Sequence[tuple[bytes, int]]
) -> dict[bytes, NodeRecord]:
    """As `NodeDirectory.holding_now`, for chunks that were just stored. If some are missing it waits briefly for nodes
    that may have them: just after the coordinator's start, and while no node answers and one may be restarting."""
    while True:
        may_register = unregistered_nodes(reader, nodes) and nodes.is_starting()
        found = await nodes.holding_now(store_id, chunks)
        if found.keys() >= dict(chunks).keys() or not (may_register or nodes.may_be_restarting(RESTART_SECONDS)):
            return found
        await asyncio.sleep(POLL_SECONDS)
