"""Changes that waited for a removed owner reach the member that adopted her DataStore."""

from __future__ import annotations

import os

import pytest
from catalog.test_adopting import ALICE, EVERY_RIGHT, World
from support.catalogs import FEDERATION, plan_path

from collective.catalog import datastores
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import adopters_with_work, follow_adoption
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import add_numbers, lease_numbers, take_numbers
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
    for adopter in adopters_with_work(home.reader):
        follow_adoption(home.writer, adopter)
    assert not adopters_with_work(home.reader)


def test_all_arrive_but_what_the_owner_herself_refused(world: World) -> None:
    queue(world.carol, b"too-large", submit_pb2.REFUSED, "over the quota")
    queue(world.carol, b"entry-lost", submit_pb2.APPLIED)
    queue(world.carol, b"too-late", submit_pb2.REFUSED, f"{ALICE} was removed from the federation")
    take_numbers(world.carol.writer, world.old.feed_id, 65_532)  # her last is next to bob's first
    queue(world.carol, b"waiting")
    queue(world.bob, b"own")
    world.remove_alice()
    assert not adopters_with_work(world.carol.reader)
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
