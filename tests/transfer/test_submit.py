"""Handing changes in at one's own coordinator: sound or not, one entry for who waits together, nothing twice."""

import asyncio
from contextlib import AbstractAsyncContextManager
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import a_layout
from support.writing import FILE, FOLDER, SYSTEM, World, WritingMember

from collective.catalog import DataStore, Inline, datastores
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.chunks import compute_layout_hash, page_name
from collective.core.errors import CollectiveError, Conflict, Full, NotFound, Refused, Unreachable
from collective.core.layout import ChunkReference, encode_page
from collective.net.calls import SUBMIT_TO_OWN
from collective.transfer.api.mounts import mount_handlers
from collective.transfer.feeds.gossip_view import read_heads, read_moved
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.transfer.writes import commit_service
from collective.transfer.writes.lease_table import Directory
from collective.transfer.writes.validation import OPERATIONS_PER_ENTRY, touched_directories
from collective.wire import control_pb2, feed_pb2, submit_pb2

CHUNK = b"i" * 32


def words(reply: submit_pb2.SubmitReply) -> list[str]:
    return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in reply.outcomes]


@pytest.fixture
def media(members: World) -> DataStore:
    alice = members.members["alice"].catalog
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    members.flow()
    return store


@pytest.fixture
def alice(members: World) -> WritingMember:
    return members.members["alice"]


async def test_batches_that_wait_together_share_an_entry(alice: WritingMember, media: DataStore) -> None:
    """Eight mounts at once: one entry, and everybody gets its own outcomes."""
    operations = [await alice.make(media.feed_id, b"%d" % number, b"x") for number in range(24)]
    before = alice.catalog.reader.heads()[media.feed_id].seq
    replies = await asyncio.gather(
        *(alice.submit.submit(media.feed_id, operations[at : at + 3], compare_and_set=False) for at in range(0, 24, 3))
    )
    assert [words(reply) for reply in replies] == [["APPLIED"] * 3] * 8
    assert alice.catalog.reader.heads()[media.feed_id].seq == before + 1
    assert len(alice.names(b"/media")) == 24
    again = await alice.submit.submit(media.feed_id, operations, compare_and_set=True)
    assert words(again) == ["APPLIED"] * 24
    assert alice.catalog.reader.heads()[media.feed_id].seq == before + 1


async def test_an_exact_change_that_does_not_fit_is_not_done(alice: WritingMember, media: DataStore) -> None:
    """EEXIST for whoever waits; a conflict name for what was promised already, and it is told."""
    first, second, third = [await alice.make(media.feed_id, b"film", bytes([n])) for n in range(3)]
    assert words(await alice.submit.submit(media.feed_id, [first], compare_and_set=True)) == ["APPLIED"]
    missed = await alice.submit.submit(media.feed_id, [second], compare_and_set=True)
    assert (words(missed), missed.outcomes[0].errno, missed.position.seq) == (["MISSED"], 17, 0)
    kept = await alice.submit.submit(media.feed_id, [third], compare_and_set=False)
    assert words(kept) == ["CONFLICT"]
    assert alice.names(b"/media") == sorted([b"film", kept.outcomes[0].name])
    assert len(alice.events.named("submit.conflict")) == 1


async def test_what_is_not_whole_is_refused_and_the_rest_goes_on(alice: WritingMember, media: DataStore) -> None:
    """A stolen writer, a short id, a wrong size, a foreign actor, no change at all; each in its place."""
    good = await alice.make(media.feed_id, b"good", b"content")
    bad = []
    for spoil in ("writer", "random", "size", "actor", "layout"):
        staged = await alice.make(media.feed_id, spoil.encode(), b"content")
        if spoil == "writer":
            staged.operation.id.writer = "bob.media.collective"
        elif spoil == "random":
            staged.operation.id.random = b"short"
        elif spoil == "size":
            staged.operation.create.content.size_bytes = 9
        elif spoil == "actor":
            staged.operation.actor = "client@bob.media.collective"
        else:
            staged.layout.size_bytes = 5
        bad.append(staged)
    bad.append(alice.change())
    reply = await alice.submit.submit(media.feed_id, [*bad[:3], good, *bad[3:]], compare_and_set=False)
    assert words(reply) == ["REFUSED"] * 3 + ["APPLIED"] + ["REFUSED"] * 3
    assert all(outcome.reason and outcome.errno for outcome in reply.outcomes if outcome.outcome == submit_pb2.REFUSED)
    assert alice.names(b"/media") == [b"good"]
    with pytest.raises(Refused, match="1025 operations"):
        await alice.submit.submit(media.feed_id, [good] * 1025, compare_and_set=False)
    with pytest.raises(NotFound):
        await alice.submit.submit(b"x" * 32, [good], compare_and_set=False)


async def _of_one_chunk(alice: WritingMember, media: DataStore, name: bytes) -> submit_pb2.StagedOperation:
    """A file of 5,000 bytes in chunk `CHUNK`."""
    page, key_page = encode_page([ChunkReference(CHUNK, 5000)]), b"sealed keys"
    made = await alice.make(media.feed_id, name)
    layout = feed_pb2.Layout(
        version_id=b"v" * 16,
        size_bytes=5000,
        chunk_size_bytes=8 << 20,
        coding=feed_pb2.Coding(k=1, m=0),
        pages=[page_name(page)],
        key_pages=[page_name(key_page)],
    )
    layout.layout_hash = compute_layout_hash(layout)
    content = feed_pb2.Content(size_bytes=5000, version_id=layout.version_id, key_pages=layout.key_pages)
    made.operation.create.content.CopyFrom(content)
    made.layout.CopyFrom(layout)
    made.pages.append(page)
    made.key_pages.append(key_page)
    return made


@pytest.mark.parametrize("owner", ["alice", "bob"])
async def test_a_content_is_committed_only_while_its_chunks_are_there(members: World, owner: str) -> None:
    """Also one for another member's DataStore, and whether somebody waits for it or not."""
    alice, owning = members.members["alice"], members.members[owner]
    store = datastores.create_datastore(owning.catalog.writer, b"/shared", 0, 0, {})
    datastores.grant(owning.catalog.writer, b"/shared", [feed_pb2.READ, feed_pb2.WRITE], "alice@media.collective")
    members.flow()
    staged = await _of_one_chunk(alice, store, b"film")
    alice.gone.add(CHUNK)
    for compare_and_set in (True, False):
        with pytest.raises(Conflict, match="1 chunk is not on this home's nodes"):
            await alice.submit.submit(store.feed_id, [staged], compare_and_set=compare_and_set)
    assert alice.names(b"/shared") == []
    alice.gone.clear()
    assert words(await alice.submit.submit(store.feed_id, [staged], compare_and_set=False)) == ["APPLIED"]


@pytest.mark.parametrize("owner", ["alice", "bob"])
async def test_a_node_that_is_away_stops_no_repeated_or_discarded_content(members: World, owner: str) -> None:
    alice, owning = members.members["alice"], members.members[owner]
    store = datastores.create_datastore(owning.catalog.writer, b"/shared", 0, 0, {})
    datastores.grant(owning.catalog.writer, b"/shared", [feed_pb2.READ, feed_pb2.WRITE], "alice@media.collective")
    members.flow()
    repeated, discarded = [await _of_one_chunk(alice, store, name) for name in (b"repeated", b"discarded")]
    discarded.content_discarded = True
    discarded.layout.version_id = discarded.operation.create.content.version_id = b"w" * 16
    discarded.layout.layout_hash = compute_layout_hash(discarded.layout)
    members.away.add("bob")
    taken = words(await alice.submit.submit(store.feed_id, [repeated], compare_and_set=False))
    alice.gone.add(CHUNK)
    assert words(await alice.submit.submit(store.feed_id, [repeated, discarded], compare_and_set=False)) == taken * 2


@pytest.mark.parametrize(("owner", "calls_ahead"), [("alice", 0), ("alice", 1), ("bob", 0)])
async def test_a_content_is_not_refused_while_an_abandoned_call_may_commit_it(
    members: World, alice: WritingMember, owner: str, calls_ahead: int
) -> None:
    """After a refusal the mount would upload it again, or rewrite the renames that follow it."""
    owning = members.members[owner]
    store = datastores.create_datastore(owning.catalog.writer, b"/shared", 0, 0, {})
    datastores.grant(owning.catalog.writer, b"/shared", [feed_pb2.READ, feed_pb2.WRITE], "alice@media.collective")
    members.flow()
    ahead, film = await alice.make(store.feed_id, b"note"), await _of_one_chunk(alice, store, b"film")
    write, disk = alice.catalog.write, asyncio.Lock()

    async def write_in_turn(change: Any) -> Any:
        async with disk:
            await asyncio.sleep(0)
            return await write(change)

    async def call(change: submit_pb2.StagedOperation) -> asyncio.Task[submit_pb2.SubmitReply]:
        task = asyncio.create_task(alice.submit.submit(store.feed_id, [change], compare_and_set=False))
        for _ in range(20):  # until it waits for the disk
            await asyncio.sleep(0)
        return task

    alice.catalog.write = lambda change: asyncio.shield(write_in_turn(change))  # a thread cannot be cancelled
    async with disk:
        for change in [ahead] * calls_ahead + [film]:
            (await call(change)).cancel()
        alice.gone.add(CHUNK)
        repeated = await call(film)
    assert words(await repeated) == ["APPLIED"]


@pytest.mark.parametrize("owner", ["alice", "bob"])
async def test_a_node_that_is_away_stops_only_mounts_that_can_upload_again(
    members: World, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, owning = members.members["alice"], members.members[owner]
    store = datastores.create_datastore(owning.catalog.writer, b"/shared", 0, 0, {})
    datastores.grant(owning.catalog.writer, b"/shared", [feed_pb2.READ, feed_pb2.WRITE], "alice@media.collective")
    members.flow()
    monkeypatch.setattr(type(SUBMIT_TO_OWN), "answered_by", lambda method, handler: handler)
    monkeypatch.setattr(alice.leases, "session_of", lambda caller: None)
    hand_in: Any = mount_handlers(alice.submit, Mock(), Mock(), Mock())[SUBMIT_TO_OWN.number]
    changes = [await alice.make(store.feed_id, b"note"), await _of_one_chunk(alice, store, b"film")]
    old = submit_pb2.SubmitRequest(store_id=store.feed_id, operations=changes)
    new = submit_pb2.SubmitRequest(store_id=store.feed_id, operations=changes, can_upload_again=True)
    alice.gone.add(CHUNK)
    with pytest.raises(Conflict):
        await hand_in(None, old)
    alice.submit.present_for_certain = AsyncMock(side_effect=Unreachable("the node is away"))
    assert await hand_in(None, new) == submit_pb2.SubmitReply(upload_again=[changes[1].operation.id.random])
    assert alice.names(b"/shared") == []
    assert words(await hand_in(None, old)) == ["APPLIED"] * 2


async def test_pages_are_the_ones_the_layout_names(alice: WritingMember, media: DataStore) -> None:
    """Another page, another size, another hash: nothing of it reaches the feed."""
    good, *bad = [await _of_one_chunk(alice, media, b"%d" % number) for number in range(8)]
    bad[0].pages[0] = encode_page([ChunkReference(b"j" * 32, 5000)])
    bad[1].key_pages[0] = b"other keys"
    bad[2].layout.layout_hash = bytes(32)
    bad[3].operation.create.content.size_bytes = 4999
    bad[4].layout.chunk_size_bytes = 1024
    bad[4].layout.layout_hash = compute_layout_hash(bad[4].layout)
    bad[5].layout.chunk_size_bytes = 0
    for size in (bad[6].layout, bad[6].operation.create.content):
        size.size_bytes = 1 << 62
    bad[6].layout.chunk_size_bytes = 1
    for made_up in bad[5:]:
        made_up.layout.layout_hash = compute_layout_hash(made_up.layout)
    reply = await alice.submit.submit(media.feed_id, [*bad, good], compare_and_set=False)
    assert words(reply) == ["REFUSED"] * 7 + ["APPLIED"]
    (page,) = good.pages
    assert alice.catalog.reader.page(page_name(page)) == page
    assert list(alice.catalog.reader.layout(media.feed_id, b"v" * 16).members) == [alice.domain]


async def test_a_batch_that_cannot_be_written_spoils_no_other(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database refuses what is about `bad`: its sender is told, the batch beside it is committed."""

    def commit(writer: object, store_id: bytes, staged: list[submit_pb2.StagedOperation], **more: object) -> object:
        if any(one.operation.create.name == b"bad" for one in staged):
            raise Full("the disk is full")
        return commit_operations(writer, store_id, staged, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(commit_service, "commit_operations", commit)
    good, bad = await alice.make(media.feed_id, b"good"), await alice.make(media.feed_id, b"bad")
    outcomes = await asyncio.gather(
        alice.submit.submit(media.feed_id, [good], compare_and_set=False),
        alice.submit.submit(media.feed_id, [bad], compare_and_set=False),
        return_exceptions=True,
    )
    assert isinstance(outcomes[0], submit_pb2.SubmitReply)
    assert isinstance(outcomes[1], Full)
    assert alice.names(b"/media") == [b"good"]


async def test_a_caller_that_leaves_takes_nothing_along(alice: WritingMember, media: DataStore) -> None:
    """Its change is committed all the same; whoever waits beside it is served."""
    first, second = await alice.make(media.feed_id, b"first"), await alice.make(media.feed_id, b"second")
    leaving = asyncio.create_task(alice.submit.submit(media.feed_id, [first], compare_and_set=False))
    staying = asyncio.create_task(alice.submit.submit(media.feed_id, [second], compare_and_set=False))
    await asyncio.sleep(0)
    leaving.cancel()
    assert words(await staying) == ["APPLIED"]
    await alice.submit.close()
    assert b"second" in alice.names(b"/media")


async def test_members_hand_in_for_themselves_alone(members: World, media: DataStore) -> None:
    """bob's coordinator cannot pass on what alice is said to have done, nor write where alice does not own."""
    alice, bob = members.members["alice"], members.members["bob"]
    hers = await alice.make(media.feed_id, b"hers")
    reply = await alice.submit.receive(bob.domain, submit_pb2.SubmitRequest(store_id=media.feed_id, operations=[hers]))
    assert words(reply) == ["REFUSED"]
    with pytest.raises(CollectiveError, match="does not own"):
        await bob.submit.receive(alice.domain, submit_pb2.SubmitRequest(store_id=media.feed_id, operations=[hers]))
    carol = members.members["carol"]
    with pytest.raises(Refused, match="WRITE was not granted"):
        await carol.make(media.feed_id, b"hers")
    stolen = submit_pb2.LeaseNumbersRequest(store_id=media.feed_id, count=1)
    with pytest.raises(Refused):
        await alice.numbers.lease(carol.domain, stolen)


def test_whatever_a_change_needs_for_itself_is_named() -> None:
    """Directories whose names change, those that must be empty, and files whose content changes."""
    operations = [
        submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(**change))  # type: ignore[arg-type]
        for change in (
            {"create": feed_pb2.Create(parent=1, inode=9)},
            {"link": feed_pb2.Link(parent=2, inode=9)},
            {"unlink": feed_pb2.Unlink(parent=3, inode=4)},
            {"rename": feed_pb2.Rename(inode=9, from_parent=5, to_parent=6, replaced_inode=7)},
            {"rename": feed_pb2.Rename(inode=9, from_parent=5, to_parent=6)},
            {"set_content": feed_pb2.SetContent(inode=8)},
            {"set_attributes": feed_pb2.SetAttributes(inode=9)},
        )
    ]
    assert touched_directories(b"s", operations) == {(b"s", number) for number in range(1, 9)}


def spoiled(alice: WritingMember, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """From now on the catalogue meets `error` at every change that makes a name that begins with `bad`."""

    def commit(writer: object, store_id: bytes, staged: list[submit_pb2.StagedOperation], **more: object) -> object:
        if any(one.operation.create.name.startswith(b"bad") for one in staged):
            raise error
        return commit_operations(writer, store_id, staged, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(commit_service, "commit_operations", commit)


@pytest.mark.parametrize("error", [Refused("not like this"), OverflowError("too large for the database")])
async def test_a_change_that_can_never_be_committed_is_found_and_kept(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """Two of twenty changes spoil every entry they are in: the others are committed, these are refused, once, and stay
    readable and listed until they are discarded."""
    names = [b"bad %d" % n if n in (3, 11) else b"%02d" % n for n in range(20)]
    changes = [await alice.make(media.feed_id, name, name) for name in names]
    spoiled(alice, monkeypatch, error)
    reply = await alice.submit.submit(media.feed_id, changes, compare_and_set=False)
    assert words(reply) == ["REFUSED" if name.startswith(b"bad") else "APPLIED" for name in names]
    assert words(await alice.submit.submit(media.feed_id, changes, compare_and_set=False)) == words(reply), (
        "a second time: the same"
    )
    assert alice.names(b"/media") == sorted(names)
    rows = outbox.pending(alice.catalog.writer)
    assert [(row.path, row.state, row.owner) for row in rows] == [
        (b"/media/bad 3", "refused", alice.domain),
        (b"/media/bad 11", "refused", alice.domain),
    ]
    assert all(str(error) in row.reason for row in rows)
    kept = alice.catalog.reader.tree.content(alice.catalog.reader.tree.resolve(b"/media/bad 3"))
    assert isinstance(kept, Inline)
    assert kept.data == b"bad 3"
    assert outbox.discard(alice.catalog.writer, [row.number for row in rows]) == 2
    assert len(alice.names(b"/media")) == 18


async def test_whoever_waits_for_a_change_is_told_why_it_is_not_done(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing of a compare-and-set change is kept; what may pass refuses nothing."""
    bad = await alice.make(media.feed_id, b"bad", b"content")
    spoiled(alice, monkeypatch, Refused("not like this"))
    with pytest.raises(Refused, match="not like this"):
        await alice.submit.submit(media.feed_id, [bad], compare_and_set=True)
    spoiled(alice, monkeypatch, OSError("the disk fails"))
    with pytest.raises(OSError, match="the disk fails"):
        await alice.submit.submit(media.feed_id, [bad], compare_and_set=False)
    assert outbox.pending(alice.catalog.writer) == []


@pytest.mark.parametrize("compare_and_set", [True, False])
async def test_who_may_not_write_disturbs_no_mount(
    members: World, media: DataStore, monkeypatch: pytest.MonkeyPatch, compare_and_set: bool
) -> None:
    """The changes are refused, wherever they are meant for, and no lease is called back for them."""
    alice, carol = members.members["alice"], members.members["carol"]
    folder, other = [await alice.make(media.feed_id, name, mode=FOLDER) for name in (b"folder", b"other")]
    await alice.submit.submit(media.feed_id, [folder, other], compare_and_set=True)
    called_back: set[object] = set()
    changing = alice.leases.changing

    def watched(
        session: int | None, directories: set[Directory], *, compare_and_set: bool
    ) -> AbstractAsyncContextManager[None]:
        called_back.update(directories)
        return changing(session, directories, compare_and_set=compare_and_set)

    monkeypatch.setattr(alice.leases, "changing", watched)

    async def hand_in(member: WritingMember) -> list[str]:
        create = feed_pb2.Create(parent=folder.operation.create.inode, name=b"file", inode=5_000_000, mode=FILE)
        request = submit_pb2.SubmitRequest(
            store_id=media.feed_id, operations=[member.change(create=create)], exact=compare_and_set
        )
        return words(await alice.submit.receive(member.domain, request))

    assert await hand_in(carol) == ["REFUSED"]
    assert not called_back
    datastores.grant(alice.catalog.writer, b"/media/other", [feed_pb2.WRITE], "carol@media.collective")
    assert await hand_in(carol) == ["REFUSED"]
    assert not called_back, "she may write elsewhere"
    await hand_in(members.members["bob"])
    assert called_back == {(media.feed_id, folder.operation.create.inode)}


async def test_who_may_write_in_one_folder_calls_back_leases_there(
    members: World, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also for what it puts into a folder that comes with the same call, and not for a move from elsewhere."""
    alice, carol = members.members["alice"], members.members["carol"]
    hers, other = [await alice.make(media.feed_id, name, mode=FOLDER) for name in (b"hers", b"other")]
    here, there = hers.operation.create.inode, other.operation.create.inode
    film = await alice.make(media.feed_id, b"film", b"x", parent=there)
    await alice.submit.submit(media.feed_id, [hers, other, film], compare_and_set=True)
    datastores.grant(alice.catalog.writer, b"/media/hers", [feed_pb2.WRITE], "carol@media.collective")
    members.flow()
    called_back: set[object] = set()
    changing = alice.leases.changing

    def watched(
        session: int | None, directories: set[Directory], *, compare_and_set: bool
    ) -> AbstractAsyncContextManager[None]:
        called_back.update(number for _, number in directories)
        return changing(session, directories, compare_and_set=compare_and_set)

    monkeypatch.setattr(alice.leases, "changing", watched)
    inode_numbers.add_numbers(
        carol.catalog.writer,
        media.feed_id,
        inode_numbers.lease_numbers(alice.catalog.writer, media.feed_id, carol.domain, 10),
    )
    folder = await carol.make(media.feed_id, b"new", parent=here, mode=FOLDER)
    made = folder.operation.create.inode
    inside = await carol.make(media.feed_id, b"note", b"x", parent=made)
    number = film.operation.create.inode
    move = feed_pb2.Rename(inode=number, from_parent=there, from_name=b"film", to_parent=here, to_name=b"film")
    request = submit_pb2.SubmitRequest(
        store_id=media.feed_id, operations=[folder, inside, carol.change(rename=move)], exact=True
    )
    assert words(await alice.submit.receive(carol.domain, request)) == ["APPLIED", "APPLIED", "REFUSED"]
    assert called_back == {here, made}


async def test_who_did_not_write_a_version_is_not_told_whether_it_is_there(alice: WritingMember) -> None:
    """A copy is offered to alice by somebody who may do nothing in her DataStore: one answer for all ids."""
    store = datastores.create_datastore(alice.catalog.writer, b"/diary", 0, 0, {})
    nobody = cast(Any, None)
    copies = ReplicaReceiver(alice.catalog, nobody, nobody, lambda: 0)
    layout = a_layout()
    create = feed_pb2.Create(
        parent=1, name=b"film", inode=(await alice.numbers.take(store.feed_id, 1)).start, mode=FILE
    )
    create.content.CopyFrom(feed_pb2.Content(size_bytes=layout.size_bytes, version_id=layout.version_id))
    staged = alice.change(create=create)
    staged.layout.CopyFrom(layout)
    staged.pages.append(b"page")
    commit_operations(
        alice.catalog.writer,
        store.feed_id,
        [staged],
        actor_domain=alice.domain,
        now=SYSTEM.wall(),
        compare_and_set=True,
    )
    answers = set()
    for version_id in (layout.version_id, bytes(16)):
        request = control_pb2.OfferCopyRequest(store_id=store.feed_id, version_id=version_id)
        with pytest.raises(CollectiveError) as refused:
            await copies.offer("carol.media.collective", request)
        answers.add((type(refused.value), refused.value.message, refused.value.hint))
    assert alice.catalog.reader.layout(store.feed_id, layout.version_id).size_bytes == layout.size_bytes
    assert len(answers) == 1


async def test_an_answer_waits_for_the_database_alone(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other homes get the entry when its head is kept beside the database, which begins after the answer, as soon as
    that disk takes it."""
    seen = read_heads(alice.catalog.reader)
    heads, before = alice.catalog.writer.heads_kept, alice.catalog.reader.heads()[media.feed_id].seq
    keep, tried = heads.keep, asyncio.Event()

    def refuse(feed_id: bytes, position: feed_pb2.Position) -> None:
        tried.set()
        raise Full("no space for a head")

    monkeypatch.setattr(heads, "keep", refuse)
    reply = await alice.submit.submit(
        media.feed_id, [await alice.make(media.feed_id, b"film", b"x")], compare_and_set=True
    )
    assert (words(reply), reply.position.seq) == (["APPLIED"], before + 1)
    assert not tried.is_set()
    assert [news.entries for news in read_moved(alice.catalog.writer, seen)] == [[]]
    assert tried.is_set()
    assert alice.catalog.writer.entries_after(media.feed_id, before) == []
    monkeypatch.setattr(heads, "keep", keep)
    (news,) = read_moved(alice.catalog.writer, seen)
    assert [seq for seq, _ in news.entries] == [before + 1], "gossip pushes the entry, so no follower pulls"


async def test_the_last_head_is_synced_when_the_coordinator_stops(alice: WritingMember, media: DataStore) -> None:
    """Gossip has ended by then. Without the head, a database that lacks the entry would pass for the newest."""
    made = await alice.make(media.feed_id, b"film", b"x")
    reply = await alice.submit.submit(media.feed_id, [made], compare_and_set=True)
    await alice.submit.close()
    assert alice.catalog.writer.heads_kept.newest(media.feed_id) == reply.position


async def test_a_bad_compare_and_set_batch_spoils_no_other(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two callers hand in at the same moment, so that they would share an entry: only one of them gets the error."""
    good, bad = await alice.make(media.feed_id, b"good"), await alice.make(media.feed_id, b"bad")
    spoiled(alice, monkeypatch, Refused("not like this"))
    outcomes = await asyncio.gather(
        *(alice.submit.submit(media.feed_id, [one], compare_and_set=True) for one in (good, bad)),
        return_exceptions=True,
    )
    assert isinstance(outcomes[0], submit_pb2.SubmitReply)
    assert isinstance(outcomes[1], Refused)
    assert alice.names(b"/media") == [b"good"]


async def test_nothing_is_committed_past_a_part_of_a_call_that_failed(
    alice: WritingMember, media: DataStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk has room for the short second entry alone: its file would get a conflict name, for want of a folder."""

    def commit(writer: object, store_id: bytes, staged: list[submit_pb2.StagedOperation], **more: object) -> object:
        if len(staged) > 1:
            raise Full("the disk is full")
        return commit_operations(writer, store_id, staged, **more)  # type: ignore[arg-type]

    folder = await alice.make(media.feed_id, b"folder", mode=FOLDER)
    parent = folder.operation.create.inode
    files = [await alice.make(media.feed_id, b"%d" % number, parent=parent) for number in range(OPERATIONS_PER_ENTRY)]
    with monkeypatch.context() as patch:
        patch.setattr(commit_service, "commit_operations", commit)
        with pytest.raises(Full):
            await alice.submit.submit(media.feed_id, [folder, *files], compare_and_set=False)
    await alice.submit.submit(media.feed_id, [folder, *files], compare_and_set=False)
    assert alice.names(b"/media") == [b"folder"]
