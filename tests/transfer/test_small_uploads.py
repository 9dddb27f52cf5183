"""Small chunks of concurrent uploads reach a node together."""

import asyncio
import os
from contextlib import aclosing
from functools import partial

from support.nodes import CHUNK, SECRET, STORE_ID, STORE_KEY

from collective.core.errors import Corrupt
from collective.core.layout import encrypted_size
from collective.identity import ComponentKind
from collective.net.data.connection import DataConnection
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.upload import _encrypt

SIZE = 10_000


def client_and_chunks(world, node, count):
    ticket, _ = node.office.upload(node.domain, STORE_ID, 1 << 30)
    plan = UploadPlan(STORE_ID, SECRET, STORE_KEY, CHUNK, ticket, [node.location])
    dial = partial(world.parts.dial_as, world.parts.credentials(node.member, "client", ComponentKind.CLIENT))
    made = [_encrypt(plan, None, memoryview(os.urandom(SIZE)), bytearray(encrypted_size(SIZE))) for _ in range(count)]
    return NodeClient(plan, dial), {chunk.id: encrypted for chunk, _, encrypted in made}


async def test_fifty_chunks_take_a_few_calls(world, monkeypatch):
    client, chunks = client_and_chunks(world, await world.node("alice"), 50)
    methods, call = [], DataConnection.call

    def counted(connection, method, *arguments, **settings):
        methods.append(method)
        return call(connection, method, *arguments, **settings)

    monkeypatch.setattr(DataConnection, "call", counted)
    async with aclosing(client):
        assert all(await asyncio.gather(*map(client.send, chunks, chunks.values(), strict=True)))
        assert 0 < len(methods) <= 5
        assert await client.present([(id_, encrypted_size(SIZE)) for id_ in chunks], check=True) == set(chunks)


async def test_a_refused_chunk_fails_only_its_own_upload(world):
    client, chunks = client_and_chunks(world, await world.node("alice"), 3)
    list(chunks.values())[1][100] ^= 1
    async with aclosing(client):
        results = await asyncio.gather(*map(client.send, chunks, chunks.values(), strict=True), return_exceptions=True)
        assert [type(result) for result in results] == [bool, Corrupt, bool]
        assert await client.present([(id_, encrypted_size(SIZE)) for id_ in chunks], check=True) == set(
            list(chunks)[::2]
        )
