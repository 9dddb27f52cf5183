"""Asks whose copies can be relied on, before something is destroyed because they exist.

Acknowledgements are not enough: a dead disk reports no loss, and a home on a new one signs nothing until recovered.
"""

import asyncio
from collections.abc import Callable, Container

from collective.catalog import Catalog
from collective.catalog.proofs import failed_members
from collective.core.errors import CollectiveError
from collective.net.calls import PING
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2

PING_SECONDS = 5.0  # commands wait for it


async def unconfirmed_members(
    catalog: Catalog, coordinators: PeerCalls, present: Container[str], own_is_compared: Callable[[], bool]
) -> set[str]:
    """The members, this home included, that do not answer, have a silent node, have not compared their statements with
    their nodes, or failed this home's questions."""
    members, failed = list(catalog.reader.active_members()), failed_members(catalog.writer)

    async def confirms(domain: str) -> bool:
        if domain == catalog.own_domain:
            return own_is_compared()
        nodes = catalog.reader.member_record(domain).nodes
        if domain not in present or domain in failed or any(node.silent for node in nodes):
            return False
        try:
            return not (await coordinators.call(domain, PING, control_pb2.PingRequest(), PING_SECONDS)).copies_unchecked
        except CollectiveError:
            return False

    answers = await asyncio.gather(*map(confirms, members))
    return {domain for domain, is_confirmed in zip(members, answers, strict=True) if not is_confirmed}
