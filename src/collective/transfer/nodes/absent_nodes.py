"""Finds this home's storage nodes that are away. While one is, this home cannot know which chunks are lost."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from collective.catalog.queries.reader import Reader
from collective.core.errors import Unreachable
from collective.transfer.nodes.directory import NodeDirectory, NodeRecord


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


def absent_nodes(reader: Reader, nodes: Iterable[NodeRecord]) -> list[str]:
    """The addresses of nodes on the member record that have not registered, or do not answer."""
    return sorted(nodes_on_record(reader) - {str(node.address) for node in nodes if node.status is not None})


async def holding_lately(
    reader: Reader, nodes: NodeDirectory, store_id: bytes, chunks: Sequence[tuple[bytes, int]]
) -> dict[bytes, NodeRecord]:
    """As `NodeDirectory.holding`, of chunks that were just stored. A coordinator that has just started does not know
    its nodes yet: what is on none that registered may be on the others.

    Raises: Unreachable also then.
    """
    found = await nodes.holding(store_id, chunks)
    if any(id_ not in found for id_, _ in chunks) and (unknown := unregistered_nodes(reader, nodes)):
        raise Unreachable(f"{min(unknown)} has not registered since the coordinator started")
    return found
