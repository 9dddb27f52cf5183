"""A node keeps its connection to another between pushes, and replaces one that has failed or is old."""

import asyncio
import os

import pytest
from support.nodes import SECRET, STORE_ID

from collective.chunks import derive_chunk_key, encrypt_chunk
from collective.core.errors import Full, Refused, Unreachable
from collective.net.calls import PRESENT
from collective.transfer.nodes import push_connections
from collective.wire import lane_pb2


class Pushes:
    """From alice to bob. `used` has bob's end of the connection for each ticket that he is shown."""

    def __init__(self, alice, bob):
        self.alice, self.bob, self.used, self.broken = alice, bob, [], []
        bob.answer_with({PRESENT.number: self._present})

    async def _present(self, caller, head, body):
        self.used.append(caller.connection)
        if caller.connection in self.broken:
            caller.connection.abort(Unreachable("the router forgot it"))
        return await self.bob.service.shown.present(caller, head, body)

    async def push(self, count=1, limit=1 << 30):
        requests = []
        for _ in range(count):
            plain = os.urandom(1000)
            chunk = encrypt_chunk(derive_chunk_key(SECRET, plain), plain)
            await self.alice.store.put(chunk.id, chunk.encrypted)
            request = lane_pb2.PushRequest(
                lane_addresses=self.bob.location.lane_addresses,
                node_address=self.bob.location.address,
                signed_ticket=self.bob.office.upload(self.alice.domain, STORE_ID, limit)[0],
                chunk_ids=[chunk.id],
            )
            requests.append(request)
        await asyncio.gather(*(self.alice.service.push(None, request) for request in requests))
        assert all(self.bob.store.has(request.chunk_ids[0]) for request in requests)


@pytest.fixture
async def pushes(world, monkeypatch):
    monkeypatch.setattr(push_connections, "IDLE_SECONDS", 60)
    return Pushes(await world.node("alice"), await world.node("bob"))


@pytest.mark.parametrize("at_once", [1, 3])
async def test_there_are_as_many_connections_as_concurrent_pushes(pushes, at_once):
    for _ in range(3):
        await pushes.push(at_once)
    assert len(set(pushes.used)) == at_once


async def test_another_recipient_gets_its_own_connection(pushes, world):
    await pushes.push()
    await Pushes(pushes.alice, await world.node("carol")).push()
    assert len(pushes.used) == 1


async def test_a_push_dials_anew_however_many_idle_connections_broke(pushes):
    await pushes.push(4)
    pushes.broken = [*pushes.used]
    await pushes.push()
    assert len(pushes.used) == 6


async def test_each_push_needs_a_valid_ticket(pushes):
    await pushes.push()
    with pytest.raises(Full):
        await pushes.push(limit=10)
    await pushes.push()
    pushes.bob.policy.policy_epoch += 1
    with pytest.raises(Refused):
        await pushes.push()
    await asyncio.wait_for(pushes.used[-1].closed.wait(), 10)


@pytest.mark.parametrize("limit", ["IDLE_SECONDS", "REUSE_SECONDS"])
async def test_an_idle_or_old_connection_is_closed(pushes, monkeypatch, limit):
    monkeypatch.setattr(push_connections, limit, 0.01)
    await pushes.push()
    await asyncio.wait_for(pushes.used[0].closed.wait(), 10)
    await pushes.push()
