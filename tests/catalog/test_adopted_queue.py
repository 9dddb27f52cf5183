"""Changes that waited for a removed owner reach the member that adopted her DataStore."""

import os
from unittest.mock import AsyncMock, MagicMock

import pytest
from catalog.test_adopting import ALICE, EVERY_RIGHT, World
from support.catalogs import FEDERATION, operation_id, plan_path

from collective.catalog import datastores
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import adopted_version, adoptions_with_work, follow_adoption
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import add_numbers, lease_numbers, take_numbers
from collective.core.errors import NotFound
from collective.mount.changes.adopted_files import AdoptedFiles
from collective.mount.changes.view import LeasedNames
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.wire import control_pb2, feed_pb2, submit_pb2


@pytest.fixture
def world(tmp_path) -> World:
    """bob and carol may write, and have neighbouring blocks of inode numbers."""
    world = World(tmp_path)
    datastores.grant(world.alice.writer, b"/media", EVERY_RIGHT, f"carol@{FEDERATION}")
    for home in world.carol, world.bob, world.dave:
        numbers = lease_numbers(world.alice.writer, world.old.feed_id, home.own_domain, 1)
        add_numbers(home.writer, world.old.feed_id, numbers)
    world.federation.sync()
    return world


def queue(home, name: bytes, outcome: int = 0, reason: str = "") -> list:
    request = control_pb2.PutFile(path=b"/media/" + name, mode=0o644, content=feed_pb2.Content())
    id_ = feed_pb2.OperationId(writer=home.own_domain, random=os.urandom(16))
    plan = plan_path(home.writer, id_, request, f"coord@{home.own_domain}")
    numbers = outbox.enqueue(home.writer, plan.store.feed_id, plan.changes, now=1e9)
    if outcome:
        outbox.note_outcomes(home.writer, numbers, [outbox.Outcome(outcome=outcome, reason=reason)], now=1e9)
    return plan.changes


def send(home, owner, store) -> None:
    rows, now = outbox.queued_batch(home.writer, store.feed_id), owner.clock.wall()
    changes = [row.change for row in rows]
    outcomes, _ = commit_operations(
        owner.writer, store.feed_id, changes, actor_domain=home.own_domain, now=now, compare_and_set=False
    )
    outbox.note_outcomes(home.writer, [row.number for row in rows], outcomes, now=now)


def follow(home) -> None:
    for old_id, new in adoptions_with_work(home.reader):
        follow_adoption(home.writer, old_id, new)
    assert not adoptions_with_work(home.reader)


def test_all_arrive_but_what_the_owner_herself_refused(world: World) -> None:
    queue(world.carol, b"too-large", submit_pb2.REFUSED, "over the quota")
    queue(world.carol, b"entry-lost", submit_pb2.APPLIED)
    queue(world.carol, b"too-late", submit_pb2.REFUSED, f"{ALICE} was removed from the federation")
    take_numbers(world.carol.writer, world.old.feed_id, 65_532)  # her last is next to bob's first
    queue(world.carol, b"waiting")
    queue(world.bob, b"own")
    world.remove_alice()
    assert not adoptions_with_work(world.carol.reader)
    new = world.adopt(world.bob)
    for home in world.bob, world.carol:
        follow(home)
        send(home, world.bob, new)
    world.federation.sync()
    assert all(
        world.bob.reader.tree.find(b"/media/" + name) for name in (b"entry-lost", b"too-late", b"waiting", b"own")
    )
    assert [change.path for change in outbox.pending(world.carol.writer)] == [b"/media/too-large"]
    assert world.carol.reader.tree.find(b"/media/too-large")
    assert not world.bob.reader.tree.find(b"/media/too-large")


def test_a_change_leaves_the_queue_when_the_old_owners_entry_arrives_late(world: World) -> None:
    queue(world.carol, b"sent")
    send(world.carol, world.alice, world.old)
    world.carol.database.execute("UPDATE staged SET feed_id = x'00'")  # elsewhere while the entry arrives
    world.federation.sync()
    world.remove_alice()
    new = world.adopt(world.bob)
    world.carol.database.execute("UPDATE staged SET feed_id = ?", world.old.feed_id)
    follow(world.carol)
    send(world.carol, world.bob, new)
    assert outbox.awaits_entry(world.carol.writer, new.feed_id)
    follow(world.carol)
    assert not world.carol.database.has("SELECT 1 FROM staged")


async def test_a_file_that_was_opened_before_the_adoption_is_read_and_written_there(world: World) -> None:
    carol = world.carol
    queue(carol, b"log")
    log, names = carol.reader.tree.resolve(b"/media/log"), LeasedNames(carol.reader, MagicMock())
    film = next(node for _, node in names.list(names.place_of(log.ino)[0]) if node.version_id)
    version = names.content(film)
    world.remove_alice()
    new = world.adopt(world.bob)
    with pytest.raises(NotFound):
        names.content(film)  # the queue may hold a later one
    write = feed_pb2.SetContent(inode=log.number, content=feed_pb2.Content(size_bytes=4, inline=b"line"))
    operation = feed_pb2.TreeOperation(id=operation_id(carol.own_domain), actor=f"coord@{carol.own_domain}")
    operation.set_content.CopyFrom(write)
    sender = OutboxSender(carol, AsyncMock(), lambda _: 0)
    commits = CommitService(carol, MagicMock(give_way=AsyncMock()), sender, MagicMock(), AsyncMock(), AsyncMock())
    await commits.submit(world.old.feed_id, [outbox.Change(operation=operation)], compare_and_set=False)
    await sender.close()
    assert names.content(names.get(log.ino)).data == b"line"
    assert names.place_of(log.ino)[1] == b"log"
    assert adopted_version(carol.reader, version).store_id == names.content(film).store_id == new.feed_id


def test_a_removal_stays_shown_and_the_queue_passes_two_adoptions(world: World) -> None:
    carol, tree = world.carol, world.carol.reader.tree
    queue(carol, b"new")
    folder, file = tree.resolve(b"/media/films"), tree.resolve(b"/media/films/list")
    unlink = feed_pb2.Unlink(parent=folder.number, name=b"list", inode=file.number)
    change = outbox.Change(operation=feed_pb2.TreeOperation(id=operation_id(carol.own_domain), unlink=unlink))
    refusal = outbox.Outcome(outcome=submit_pb2.REFUSED, reason=f"{ALICE} was removed from the federation")
    outbox.keep_refused(carol.writer, world.old.feed_id, [(change, refusal)], now=1e9)
    assert not tree.find(b"/media/films/list")
    world.remove_alice()
    world.old = world.adopt(world.bob)
    follow(carol)
    world.remove_bob()
    world.adopt(carol)
    follow(carol)
    send(carol, carol, *carol.reader.own_datastores())
    assert not outbox.pending(carol.writer)
    assert tree.find(b"/media/new")


def test_a_change_that_missed_the_first_of_two_adoptions_goes_to_the_second(world: World) -> None:
    carol, first = world.carol, world.old
    queue(carol, b"new")
    opened = carol.reader.tree.resolve(b"/media/films/list")
    world.remove_alice()
    world.old = world.adopt(world.bob)
    world.remove_bob()
    latest = world.adopt(carol)
    follow(carol)
    send(carol, carol, latest)
    assert not outbox.pending(carol.writer)
    assert carol.reader.tree.find(b"/media/new")
    assert AdoptedFiles(carol.reader).get(opened.ino).store_id == first.feed_id
