"""What commands say of queued files, and which of them a home gets back without READ."""

import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from support.catalogs import FEDERATION, TestFederation, operation_id, put, put_versions
from support.memory import tmp_path as tmp_path
from support.writing import REFUSAL

from collective.catalog import DataStore, Reader, datastores, holdings
from collective.catalog.commit import outbox
from collective.catalog.commit.queued_files import QueuedLinks
from collective.catalog.database import packed_map
from collective.catalog.rights import revoke
from collective.cli import enroll, members, status, versions
from collective.core import spool
from collective.core.address import FederatedAddress
from collective.core.errors import NotFound, Refused
from collective.core.observe import SILENT
from collective.core.sizes import MIB
from collective.daemon.commands import fetch_file, save_pending
from collective.daemon.unsent_changes import ChangeDescription, UnsentJournal
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import Journal
from collective.mount.journal.records import BaseRecord
from collective.mount.journal.space import JournalSettings
from collective.transfer.api.control import ControlService
from collective.transfer.api.federation import FederationService
from collective.transfer.api.purge import PurgeService
from collective.wire import control_pb2, feed_pb2, submit_pb2

ALICE, BOB = (f"{name}.{FEDERATION}" for name in ("alice", "bob"))
NO_HOME = Mock(mounts=Path("/nonexistent"), read_mounts=list)


class World:
    """bob holds a file of alice's DataStore, which he may not read any more."""

    def __init__(self, federation: TestFederation) -> None:
        self.bob, alice = federation.add("bob"), federation.add("alice")
        self.store = datastores.create_datastore(alice.writer, b"/media", 0, 2, {}).feed_id
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"bob@{FEDERATION}")
        put(alice, b"/media/folder/hers", b"secret")
        self.folder = alice.reader.tree.resolve(b"/media/folder").number
        (self.hers,) = put_versions(alice, self.store, 1, [ALICE, BOB])
        federation.sync()
        holdings.hold(self.bob.writer, self.store, [self.hers])
        revoke(alice.writer, b"/media", [], f"bob@{FEDERATION}", now=federation.clock.wall())
        federation.sync()

    def refuse(self, layout: feed_pb2.Layout | None = None, **change: Any) -> None:
        operation = feed_pb2.TreeOperation(id=operation_id(BOB), **change)
        staged = submit_pb2.StagedOperation(operation=operation, layout=layout)
        outbox.keep_refused(self.bob.writer, self.store, [(staged, REFUSAL)], now=0.0)

    def create(self, inode: int, name: bytes, parent: int = 1, mode: int = 0o100644, **content: Any) -> None:
        self.refuse(create={"inode": inode, "parent": parent, "name": name, "mode": mode, "content": content})


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(packed_map, "PLAIN_ITEMS", 1)
    with closing(TestFederation(tmp_path)) as federation:
        yield World(federation)


async def test_each_written_file_is_saved_under_a_name_of_its_own(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.create(100, b"his", world.folder, 0o40755)
    world.create(101, b"text", 100, inline=b"old")
    world.create(102, b"temporary", 100)
    world.refuse(set_content={"inode": 102, "content": {"inline": b"new"}})
    world.refuse(rename={"inode": 102, "to_parent": 100, "to_name": b"text"})
    world.create(103, b"folder", inline=b"no folder")
    world.create(104, b"../../out", inline=b"bad name")
    world.create(105, b"copy", version_id=world.hers)
    assert outbox.pending(world.bob.writer)[3].path == b"/media/folder/his/text"
    monkeypatch.setattr(save_pending, "open_read_side", lambda *_: nullcontext(Mock(reader=world.bob.reader)))
    saved, failures = await save_pending.save_pending(Mock(mounts=tmp_path), tmp_path / "saved", Mock())
    assert (saved, list(failures.errors)) == (4, [])
    top = tmp_path / "saved/media"
    assert top.parent.stat().st_mode & 0o777 == 0o700
    assert {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()} == {
        "folder/his/text": b"new",
        "folder/his/text (2)": b"old",
        "folder (2)": b"no folder",
        "nameless": b"bad name",
    }


@pytest.fixture
async def journal(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Journal]:
    """Of a running mount of bob."""
    side = Mock(reader=world.bob.reader, fetcher=Mock(open=AsyncMock(side_effect=Refused("no READ"))))
    monkeypatch.setattr(save_pending, "open_read_side", lambda *_: nullcontext(side))
    folder = JournalFolder(tmp_path, JournalSettings(reserve_bytes=0, reserve_share=0), b"boot", SILENT)
    yield (opened := await folder.open(Path("/mnt")))
    await opened.close()
    folder.release()


async def write(world: World, journal: Journal, inode: int, offset: int, data: bytes, **base: Any) -> None:
    content = feed_pb2.Content(**base)
    journal.append_base(BaseRecord(0, inode, world.store, content, content.size_bytes, 0, 0))
    await journal.append_write(inode, offset, data, 0)


async def save(tmp_path: Path) -> tuple[dict[str, bytes], list[str]]:
    """The saved files, and the names of what failed."""
    count, failures = await save_pending.save_pending(Mock(mounts=tmp_path), tmp_path / "saved", Mock())
    files = {path.name: path.read_bytes() for path in tmp_path.glob("saved/media/*")}
    assert count == len(files)
    return files, [Path(name).name for name, _ in failures.errors]


async def test_unsent_contents_are_saved_from_the_journal(world: World, journal: Journal, tmp_path: Path) -> None:
    world.create(100, b"temporary")
    await write(world, journal, 100, 9 * MIB, b"x" * MIB)
    for change in (
        {"set_attributes": {"inode": 100, "mtime_nanoseconds": 7 * 10**9}},
        {"rename": {"inode": 100, "to_parent": 1, "to_name": b"film"}},
    ):
        journal.append_operation(world.store, feed_pb2.TreeOperation(**change))
    world.create(101, b"log", inline=b"old")
    await write(world, journal, 101, 3, b" new", inline=b"old", size_bytes=3)
    assert await save(tmp_path) == ({"film": bytes(9 * MIB) + b"x" * MIB, "log": b"old new"}, [])
    assert (tmp_path / "saved/media/film").stat().st_mtime == 7


@pytest.mark.parametrize(
    ("changes", "saved"),
    [
        ("mv 100 a b", {"b": b"A", "b (2)": b"B"}),
        ("mv 99 committed b", {"a": b"A", "b (2)": b"B"}),
        ("ln 100 c, rm 100 c, rm 101 b", {"a": b"A", "b": b"B"}),
        ("ln 100 c, mv 101 b c", {"a": b"A", "c": b"B"}),
        ("mv 100 a b_(2), mv 99 committed b", {"b (2)": b"A", "b (3)": b"B"}),
    ],
)
async def test_a_name_goes_to_the_file_that_has_it_last(
    world: World, journal: Journal, tmp_path: Path, changes: str, saved: dict[str, bytes]
) -> None:
    world.create(100, b"a", inline=b"A")
    world.create(101, b"b", inline=b"B")
    for verb, inode, *names in map(bytes.split, changes.encode().split(b",")):
        place = {"inode": int(inode), "parent": 1, "name": names[0]}
        move = {"from_parent": 1, "from_name": names[0], "to_parent": 1, "to_name": names[-1].replace(b"_", b" ")}
        change = {b"ln": {"link": place}, b"rm": {"unlink": place}, b"mv": {"rename": {"inode": int(inode), **move}}}
        journal.append_operation(world.store, feed_pb2.TreeOperation(**change[verb]))
    assert await save(tmp_path) == (saved, [])


async def test_numbering_many_saves_of_one_file_takes_linear_time(
    world: World, journal: Journal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for inode in range(100, 110):
        world.create(inode, b"state")
    monkeypatch.setattr(save_pending, "marked", marked := Mock(wraps=save_pending.marked))
    assert len((await save(tmp_path))[0]) == 10
    assert marked.call_count == 9


async def test_a_saved_file_is_not_replaced_by_the_partial_file_of_another(
    world: World, journal: Journal, tmp_path: Path
) -> None:
    world.create(100, b"text", inline=b"first")
    world.create(101, f".text{fetch_file.PARTIAL}".encode(), inline=b"second")
    assert sorted((await save(tmp_path))[0].values()) == [b"first", b"second"]


async def test_saving_takes_little_memory_for_each_file(
    world: World, journal: Journal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(500):
        world.create(100 + number, b"photo %d" % number, world.folder, inline=b"x")
    monkeypatch.setattr(spool, "PAGE_ITEMS", 16)
    held = [0]

    async def fetch(*_: object, **__: object) -> None:
        world.bob.database.memo().clear()
        held[0] = tracemalloc.get_traced_memory()[0]

    monkeypatch.setattr(save_pending, "fetch_file", fetch)
    tracemalloc.start()
    try:
        saved, _ = await save_pending.save_pending(Mock(mounts=tmp_path, path=tmp_path), tmp_path / "saved", Mock())
    finally:
        tracemalloc.stop()
    assert saved == 500
    assert held[0] / saved < 400


async def test_no_older_content_stands_in_for_one_that_fails(world: World, journal: Journal, tmp_path: Path) -> None:
    world.create(100, b"log", inline=b"old")
    await write(world, journal, 100, 0, b"new", version_id=world.hers, size_bytes=MIB)
    assert await save(tmp_path) == ({"log (2)": b"old"}, ["log"])


@pytest.mark.parametrize(("size", "failed"), [(100, "journal-1"), (MIB, "film")])
async def test_a_damaged_journal_is_reported_and_left_as_it_is(
    world: World, journal: Journal, tmp_path: Path, size: int, failed: str
) -> None:
    world.create(100, b"film")
    await write(world, journal, 100, 0, b"x" * size)
    (segment,) = tmp_path.glob("journal-1/*.segment")
    segment.write_bytes(damaged := segment.read_bytes().replace(b"x" * 50, b"y" * 50, 1))
    assert (await save(tmp_path))[1] == [failed]
    assert segment.read_bytes() == damaged


def after_reading_the_queue(monkeypatch: pytest.MonkeyPatch, change: Callable[[], object]) -> None:
    targets = save_pending._targets

    def changing(*arguments: Any) -> Iterator[Any]:
        found = list(targets(*arguments))
        change()
        yield from found

    monkeypatch.setattr(save_pending, "_targets", changing)


@pytest.mark.usefixtures("journal")
async def test_a_file_that_is_committed_meanwhile_is_left_out_and_a_retried_one_is_saved(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit() -> None:
        outbox.retry_refused(world.bob.writer)
        (first,) = outbox.queued_batch(world.bob.writer, world.store, 1)
        outbox.note_outcomes(world.bob.writer, [first.number], [outbox.Outcome(outcome=submit_pb2.APPLIED)], now=0.0)

    world.create(100, b"committed", inline=b"A")
    world.create(101, b"retried", inline=b"B")
    after_reading_the_queue(monkeypatch, commit)
    assert await save(tmp_path) == ({"retried": b"B"}, [])


@pytest.mark.usefixtures("journal")
async def test_a_failed_fetch_counts_unless_the_file_is_in_the_owners_feed_by_then(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An answer alone is not enough: the owner may be lost before its entry arrives."""

    async def fetch(*arguments: Any, **options: Any) -> None:
        world.bob.writer.database.execute("UPDATE staged SET state = ?", outbox.DONE)
        raise Refused("no READ")

    for inode, name, version in (100, b"answered", b"v" * 16), (101, b"committed", world.hers):
        create = {"inode": inode, "parent": 1, "name": name, "mode": 0o100644, "content": {"version_id": version}}
        world.refuse(feed_pb2.Layout(version_id=version), create=create)
    monkeypatch.setattr(save_pending, "fetch_file", fetch)
    assert await save(tmp_path) == ({}, ["answered"])


@pytest.mark.usefixtures("journal")
async def test_a_fetch_that_breaks_off_leaves_no_partial_file(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command takes only an empty folder, so it would never be continued."""
    create = {"inode": 100, "parent": 1, "name": b"film", "mode": 0o100644, "content": {"version_id": b"v" * 16}}
    world.refuse(feed_pb2.Layout(version_id=b"v" * 16), create=create)
    side = Mock(reader=world.bob.reader, fetcher=AsyncMock())
    monkeypatch.setattr(save_pending, "open_read_side", lambda *_: nullcontext(side))
    monkeypatch.setattr(fetch_file, "verified_bytes", AsyncMock(side_effect=NotFound("no chunk")))
    assert await save(tmp_path) == ({}, ["film"])


@pytest.mark.usefixtures("journal")
async def test_a_discard_meanwhile_fails_a_file_only_if_an_earlier_content_stays_queued(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.create(100, b"stays", inline=b"old")
    world.refuse(set_content={"inode": 100, "content": {"inline": b"new"}})
    world.create(101, b"discarded", inline=b"B")
    after_reading_the_queue(monkeypatch, lambda: outbox.discard(world.bob.writer, [2, 3]))
    assert await save(tmp_path) == ({}, ["stays"])


@pytest.mark.usefixtures("journal")
async def test_a_file_that_an_adoption_moves_to_a_queue_that_was_read_already_is_saved(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_and_move(reader: Reader, store: DataStore) -> QueuedLinks:
        queued = QueuedLinks(reader, store)
        world.bob.writer.database.execute("UPDATE staged SET feed_id = ?", store.feed_id)
        return queued

    datastores.create_datastore(world.bob.writer, b"/adopter", 0, 1, {})
    world.store = world.bob.reader.datastores()[-1].feed_id
    world.create(100, b"text", inline=b"A")
    monkeypatch.setattr(save_pending, "QueuedLinks", read_and_move)
    saved, failures = await save_pending.save_pending(Mock(mounts=tmp_path), tmp_path / "saved", Mock())
    assert (saved, list(failures.errors)) == (1, [])


async def test_only_its_writer_opens_a_queued_version_without_read_and_no_committed_one(world: World) -> None:
    his = b"v" * 16
    for version in his, world.hers:
        world.refuse(feed_pb2.Layout(version_id=version), set_content={"content": {"version_id": version}})
    credentials = Mock(identity=Mock(address=FederatedAddress("coord", BOB)))
    service = FederationService(world.bob, Mock(), Mock(), Mock(), Mock(), credentials, [], Mock())

    async def ask(domain: str, version: bytes, machine: str = "client") -> None:
        caller = Mock(peer=Mock(member_domain=domain, address=FederatedAddress(machine, domain)))
        await service.fetch_pages(caller, control_pb2.FetchPagesRequest(store_id=world.store, version_id=version))

    await ask(BOB, his)
    for refused in (BOB, world.hers), (f"carol.{FEDERATION}", his), (BOB, his, "laptop"):
        with pytest.raises(NotFound):
            await ask(*refused)


async def test_purge_and_delete_warn_of_queued_changes(world: World) -> None:
    world.create(100, b"text")
    world.bob.writer.publish_root(feed_pb2.RemoveMember(member_domain=ALICE))
    purging = PurgeService(world.bob, Mock(), FEDERATION, AsyncMock(return_value=set()))
    means = (await purging.purge(Mock(), control_pb2.PurgeMemberRequest(member=ALICE))).means
    assert any("/media: 1 change of yours" in one and "pending --save" in one for one in means)

    world.store = datastores.create_datastore(world.bob.writer, b"/his", 0, 1, {}).feed_id
    world.create(100, b"text")
    for undo in False, True:
        request = control_pb2.DeleteDataStoreRequest(path=b"/his", undo=undo)
        (note,) = (await ControlService(world.bob, Mock()).delete_datastore(Mock(), request)).notes
        assert "in no other home: 1 change" in note
        assert ("--undo" in note) != undo


def test_purge_warns_of_unsent_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, answer in (
        ("current_folder", NO_HOME),
        ("count_unsent", 2),
        ("call", control_pb2.PurgeMemberReply()),
    ):
        monkeypatch.setattr(members, name, Mock(return_value=answer))
    assert "2 unsent changes" in CliRunner().invoke(members.purge, ["alice"]).output


@pytest.mark.parametrize("path", ["/media/text", f"/media@{ALICE}/text", f"/media@{ALICE}"])
def test_pending_names_the_owner_once(monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    reply = control_pb2.ListPendingReply(changes=[{"path": path.encode(), "owner": ALICE}])
    for name, answer in (
        ("current_folder", NO_HOME),
        ("read_unsent", ()),
        ("call", reply),
    ):
        monkeypatch.setattr(versions, name, Mock(return_value=answer))
    assert CliRunner().invoke(versions.pending).output.count(ALICE) == 1


@pytest.mark.parametrize(
    ("reason", "words", "start"),
    [
        ("", "", "Nothing is held up. 1 change of mounts on the way."),
        ("no key", "--discard --all --dry-run", "note: unsent contents stay"),
    ],
)
def test_pending_mentions_unsent_contents(monkeypatch: pytest.MonkeyPatch, reason: str, words: str, start: str) -> None:
    unsent = UnsentJournal("/mnt", True, 1, listed=[ChangeDescription("write", "/media/film", ALICE, 5, reason, "")])
    for name, answer in (
        ("current_folder", NO_HOME),
        ("read_unsent", [unsent]),
        ("call", control_pb2.ListPendingReply()),
    ):
        monkeypatch.setattr(versions, name, Mock(return_value=answer))
    assert CliRunner().invoke(versions.pending, words).output.startswith(start)


def test_status_says_where_the_copies_leave_out_pending_changes() -> None:
    store = {"owner": ALICE, "readable": True}
    assert "pending" in status._uncounted(store, [{"owner": ALICE, "state": "refused"}])
    assert "pending" in status._uncounted(store, [{"owner": BOB, "state": "unsent"}])
    assert not status._uncounted(store, [{"owner": BOB, "state": "waiting"}])


@pytest.mark.parametrize("lost", [1, 2])
def test_revoking_a_node_points_to_pending_for_unnamed_files(capsys: pytest.CaptureFixture[str], lost: int) -> None:
    enroll._print_consequences("node-01", control_pb2.RevokeMachineReply(contents_lost=lost, lost_paths=[b"/a/b"]))
    assert ("collective pending" in capsys.readouterr().out) == (lost > 1)


@pytest.mark.parametrize("agrees", [False, True])
def test_discarding_all_asks_a_person_first(monkeypatch: pytest.MonkeyPatch, agrees: bool) -> None:
    refused = control_pb2.PendingChange(number=1, change="write", state="refused")
    monkeypatch.setattr(versions, "current_folder", Mock(return_value=NO_HOME))
    monkeypatch.setattr(versions, "sys", Mock())  # stdin is a terminal
    monkeypatch.setattr(versions, "confirmed", Mock(return_value=agrees))
    replies = [control_pb2.ListPendingReply(changes=changes) for changes in [[refused]] * 3 + [[]]]
    monkeypatch.setattr(versions, "_list_pending", Mock(side_effect=replies))
    monkeypatch.setattr(versions, "_discard", discard := Mock(return_value=1))
    result = CliRunner().invoke(versions.pending, ["--discard", "--all"])
    assert "may be the only copy" in result.output
    assert (result.exit_code == 0, discard.called) == (agrees, agrees)


@pytest.mark.parametrize("is_listed", [False, True])
def test_nothing_is_discarded_if_more_was_refused_during_the_question(
    monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    first, later = (control_pb2.PendingChange(number=number, change="write", state="refused") for number in (1, 2))
    monkeypatch.setattr(versions, "confirmed", Mock(return_value=True))
    reply = control_pb2.ListPendingReply
    after = reply(changes=[first, later]) if is_listed else reply(changes=[first], unlisted_refused=1)
    monkeypatch.setattr(versions, "_list_pending", Mock(side_effect=[reply(changes=[first]), after]))
    with pytest.raises(Refused, match="refused meanwhile"):
        versions._confirm_discard(Mock())
