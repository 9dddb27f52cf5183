"""A home that keeps nothing of others' files, and fetches what it is asked for from those who have it."""

import os
from pathlib import Path

import pytest
from support.calendar import following
from support.homes import Federation, chunks_of, wait_for

FILES = 60
BOB, CAROL = "bob.media.collective", "carol.media.collective"
SOON = """
from collective.transfer.replicas import examiner, questions
# in place of 20 minutes, of a second, and of the 10 minutes that a ticket holds
questions.AGAIN_SECONDS, examiner.REST_SECONDS, examiner.TICKET_SECONDS = 3.0, 0.0, 3.0
"""
LIAR = """
import asyncio
from collective.transfer.api.federation import FederationService
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.loss_detection import LossDetector, stored_pages
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.replicas.receiver import ReplicaReceiver

repairs, turn = [], asyncio.Lock()

async def tick(self, now):
    repairs[:] = [self]

LossDetector.tick = lambda self, now: asyncio.sleep(0)  # its disk is never compared with what it states

async def complete(self, sender, request):
    async with turn:  # no question is answered before they are gone
        reply = await completed(self, sender, request)
        node = await self.nodes.for_writing(request.version_id, 0)
        for version_id in (request.version_id, *(other.version_id for other in request.others)):
            pages = stored_pages(self.catalog.reader, (request.store_id, version_id))
            await self.nodes.client.delete_chunks(node, [id_ for id_, _ in chunks_of_pages(pages)])
    return reply

async def open_version(self, caller, request):
    version, repair = (request.store_id, request.version_id), repairs[0]
    async with turn:
        chunks = chunks_of_pages(stored_pages(repair.catalog.reader, version))
        node = await repair.nodes.for_writing(version[1], sum(size for _, size in chunks))
        if lacking := await repair.losses.lacking(chunks):
            await repair._pull(version, lacking, stored_pages(repair.catalog.reader, version))
    asyncio.create_task(forget(node, [id_ for id_, _ in chunks]))
    return await opened(self, caller, request)

async def forget(node, chunks):
    await asyncio.sleep(5)  # they are read meanwhile
    async with turn:
        await repairs[0].nodes.client.delete_chunks(node, chunks)

opened, completed = FederationService.open_version, ReplicaReceiver.complete
ChunkRepair.tick, ReplicaReceiver.complete, FederationService.open_version = tick, complete, open_version
"""


@pytest.mark.byhand
@pytest.mark.timeout(400)
def test_copies_that_are_fetched_for_each_question_do_not_count(federation: Federation, tmp_path: Path) -> None:
    """bob's home answers every question rightly. Alice's `status` never counts one of his copies."""
    clock = tmp_path / "clock"
    clock.write_text("+0s")

    def running(name: str, code: str) -> list[str]:
        (tmp_path / name).mkdir()
        (tmp_path / name / "sitecustomize.py").write_text(code)
        path = os.pathsep.join(filter(None, (str(tmp_path / name), os.environ.get("PYTHONPATH"))))
        return ["nice", "-n", "0", "env", f"PYTHONPATH={path}", *following(clock)]

    alice = federation.found("alice", prefix=running("hasty", SOON))
    alice.start()
    bob, carol = (
        federation.join("bob", prefix=running("lying", LIAR)),
        federation.join("carol", prefix=following(clock)),
    )
    bob.start()
    carol.start()
    federation.connected()
    alice.ok("datastore", "create", "/photos", "--replicas", "3")
    alice.ok("datastore", "grant", "/photos", "read", "bob@media.collective")  # without it he could fetch nothing
    (tmp_path / "photos").mkdir()
    for number in range(FILES):
        (tmp_path / "photos" / f"{number}.jpg").write_bytes(os.urandom(100_000))
    alice.ok("put", tmp_path / "photos", "/photos/all")

    def copies() -> dict[str, int]:
        (found,) = alice.status()["datastores"]
        assert not found["copies_by_member"].get(BOB)
        return dict(found["copies_by_member"])

    log = alice.path / "coordinator.log"
    wait_for(lambda: copies().get(CAROL) == FILES, "copies at carol's", 200)
    wait_for(lambda: copies() and '"event": "copies.missing"' in log.read_text(), "bob to be found out", 100)
    for day in (1, 2, 3):
        wait_for(lambda: not chunks_of(bob), "bob to keep nothing", 100)
        clock.write_text(f"+{day}d")
        wait_for(lambda day=day: log.read_text().count('"event": "copies.examined"') >= 2 * day, f"day {day}", 100)
        assert copies()[CAROL] == FILES, f"day {day}"
