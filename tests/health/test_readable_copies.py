"""What `status` says of copies: those that exist, and those that can be read now."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from support.catalogs import TestFederation, operation_id, put_versions
from support.memory import tmp_path as tmp_path
from support.reports import status_service

from collective.catalog import Catalog, DataStore, datastores, holdings
from collective.catalog.adopted_datastores import adopt_datastore
from collective.catalog.retention.pins import pin
from collective.catalog.rights import revoke
from collective.chunks.backend import store_fault
from collective.chunks.object_client import ObjectClient
from collective.cli.status import _describe_copies
from collective.core.address import parse_address
from collective.core.errors import Unreachable
from collective.core.sizes import format_size
from collective.daemon.coordinator.health_watch import AlertService, HealthWatch
from collective.gossip import State
from collective.health.finding import exit_code, summary
from collective.health.history import HealthHistory
from collective.health.store_safety import ReachableMembers, StoreSafety, assess, copy_findings, reach_of
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.replicas.receiver import PLEDGE_FULL
from collective.wire import feed_pb2, lane_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))
SILENT_NODE = NodeRecord(parse_address(f"node-01@{ALICE}"), 0, {}, [], [])
ANSWERS = replace(SILENT_NODE, status=lane_pb2.NodeStatusReply())


@pytest.fixture
def alice(tmp_path: Path) -> Iterator[Catalog]:
    """Her DataStore asks for two copies: ten files are at home and at bob's, two of carol's at hers and bob's."""
    federation = TestFederation(tmp_path)
    alice, bob, carol = (federation.add(name) for name in ("alice", "bob", "carol"))
    store_id = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    at_home = put_versions(alice, store_id, 10, [ALICE, BOB])
    elsewhere = put_versions(alice, store_id, 2, [CAROL, BOB])
    federation.sync()
    holdings.hold(bob.writer, store_id, [*at_home, *elsewhere])
    holdings.hold(carol.writer, store_id, elsewhere)
    federation.sync()
    yield alice
    federation.close()


def store_of(alice: Catalog) -> DataStore:
    (store,) = alice.reader.datastores()
    return store


def peers(**states: State) -> dict[str, PeerState]:
    return {f"{name}.media.collective": PeerState(state, "", 0.0, 0, 0, "") for name, state in states.items()}


def counted(alice: Catalog, nodes: list[NodeRecord], **states: State) -> StoreSafety:
    return assess(alice, store_of(alice), reach_of(alice.reader, nodes, peers(**states)), HealthHistory())


def figures(safety: StoreSafety) -> tuple[object, ...]:
    return safety.below_target, safety.below_target_now, safety.unreadable_now, safety.away


def line(copies: StoreSafety) -> str:
    """What `status` prints of them."""
    document: dict[str, Any] = {"replicas": 2, **vars(copies)}
    return _describe_copies(document, is_running=True)


def test_copies_of_a_home_that_is_dead_exist_and_cannot_be_read(alice: Catalog) -> None:
    everybody = counted(alice, [ANSWERS], bob=State.ALIVE, carol=State.ALIVE)
    assert figures(everybody) == (0, 0, 0, ())
    assert line(everybody) == "all copies there"
    assert list(copy_findings(everybody, {}, 3, set())) == []

    without_bob = counted(alice, [ANSWERS], bob=State.DEAD, carol=State.ALIVE)
    assert figures(without_bob) == (0, 12, 0, (BOB,))
    assert line(without_bob) == "all copies made, 12 file versions with fewer than 2 that can be read now"
    (finding,) = copy_findings(without_bob, {}, 3, set())
    assert (finding.severity, BOB in finding.mend) == ("warning", True)

    alone = counted(alice, [ANSWERS], bob=State.DEAD, carol=State.LEFT)
    assert figures(alone) == (0, 12, 2, (BOB, CAROL))
    assert line(alone) == "all copies made, 2 file versions that cannot be read now"
    (finding,) = copy_findings(alone, {}, 3, set())
    message = f"/media: 2 files can be read again when {BOB} or {CAROL} answers"
    assert (finding.severity, finding.message) == ("error", message)


def test_a_disk_that_was_missing_at_the_start_makes_files_unreadable_while_no_friend_answers(alice: Catalog) -> None:
    node = str(SILENT_NODE.address)
    alice.writer.publish(feed_pb2.Card(nodes=[feed_pb2.NodeCard(address=node)]))
    assert reach_of(alice.reader, [], peers(bob=State.DEAD), {node}) is None, "it may yet register"
    assert counted(alice, [], bob=State.DEAD).unreadable_now == 12


async def test_files_are_not_readable_again_because_the_last_friend_went(alice: Catalog) -> None:
    service, sender = status_service(alice), Mock(send=Mock(return_value=""))
    sender.name = "webhook"
    for carol in (State.ALIVE, State.DEAD):  # with a restart between
        alerts = AlertService(ALICE, [sender], service.history.alerts, 600.0, Mock())
        watch = HealthWatch(Mock(), service.history, Mock(), alerts, alice.clock, Mock())
        for _ in range(3):
            await watch.note(service.document([], peers(bob=State.DEAD, carol=carol)), 600.0)
        assert service.history.alerts["webhook"].problems["unreadable", "/media"].told


def test_an_absent_home_is_not_said_to_have_a_lost_file(alice: Catalog) -> None:
    store_id = store_of(alice).feed_id
    (version,) = put_versions(alice, store_id, 1, [ALICE])
    holdings.lose(alice.writer, [(store_id, version)])
    *_, finding = copy_findings(counted(alice, [ANSWERS], bob=State.DEAD, carol=State.ALIVE), {}, 3, set())
    assert finding.message == "/media: 1 file cannot be read now"
    assert finding.mend.startswith("no home is known to hold 1 of them")


def test_own_nodes_count_as_they_answer(alice: Catalog) -> None:
    """With one of two silent nobody knows which files are left: none is called unreadable, none has its copies."""
    one_of_two = counted(alice, [ANSWERS, SILENT_NODE], bob=State.DEAD, carol=State.ALIVE)
    assert figures(one_of_two) == (0, 12, 0, (ALICE, BOB))
    (finding,) = copy_findings(one_of_two, {}, 3, set())
    assert finding.message == "/media: 10 files may lie on a silent storage node alone"
    empty = counted(alice, [ANSWERS, replace(SILENT_NODE, is_empty=True)], bob=State.ALIVE, carol=State.ALIVE)
    assert figures(empty) == (0, 0, 0, ())
    none = counted(alice, [SILENT_NODE], bob=State.DEAD, carol=State.ALIVE)
    assert figures(none) == (0, 12, 10, (ALICE, BOB))


@pytest.mark.parametrize(
    ("silent", "sleepers", "code", "words"),
    [
        ((False, False), (), 0, "Everything can be read"),
        ((False, True), (), 1, "What lies on it alone cannot be read now"),
        ((True, True), (), 2, "Some files can be read again"),
        ((False, True), (BOB,), 0, ""),
        ((False, True), (f"node-01@{BOB}",), 0, ""),
    ],
)
@pytest.mark.parametrize("owner", ["alice", "bob"])
def test_nodes_of_another_home_count_as_its_member_record_says(
    tmp_path: Path, owner: str, silent: tuple[bool, ...], sleepers: tuple[str, ...], code: int, words: str
) -> None:
    """Files lie at bob's alone, whose coordinator answers. It is no problem that a node is off which may be."""
    federation = TestFederation(tmp_path)
    alice, bob = (federation.add(name) for name in ("alice", "bob"))
    home = federation.catalogs[owner]
    store_id = datastores.create_datastore(home.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(home.writer, b"/media", [feed_pb2.READ], "*@media.collective")
    versions = put_versions(home, store_id, 2, [BOB])
    federation.sync()
    holdings.hold(bob.writer, store_id, versions)
    nodes = [feed_pb2.NodeCard(address=f"node-0{number}@{BOB}", silent=one) for number, one in enumerate(silent)]
    bob.writer.publish(feed_pb2.Card(wrapping_key=bob.reader.own_member_record().wrapping_key, nodes=nodes))
    federation.sync()
    service = replace(status_service(alice), sleepers=frozenset(sleepers))
    report: Any = service.document([], peers(bob=State.ALIVE))
    assert (exit_code(report), words in summary(report)) == (code, True), report["findings"]
    federation.close()


def test_no_copies_are_promised_of_files_that_no_home_holds(alice: Catalog) -> None:
    whole = counted(alice, [ANSWERS], bob=State.ALIVE, carol=State.ALIVE)
    (finding,) = copy_findings(replace(whole, below_target=2, files_by_copies={0: 2, 2: 10}), {}, 3, set())
    assert "no copies can be made" in finding.mend


@pytest.mark.parametrize("refusal", ["the storage of this home is full", "the storage is full"])
def test_a_full_friend_does_not_read_as_a_full_disk_here(alice: Catalog, refusal: str) -> None:
    lacking = replace(counted(alice, []), below_target=2)
    (finding,) = copy_findings(lacking, {"bob": f"{refusal}: 1 MB wanted"}, 3, set())
    assert finding.mend.startswith("bob: its storage is full: 1 MB wanted; ask for more storage there")


def test_one_copy_is_named_in_the_singular() -> None:
    assert _describe_copies({"replicas": 1, "below_target": 1}, is_running=True) == "1 file version below 1 copy"
    perhaps = _describe_copies({"replicas": 1, "below_target_now": 2}, is_running=True)
    assert perhaps == "all copies made, 2 file versions that may lie on a silent storage node alone"


def test_while_nobody_looks_nothing_is_said_of_now(alice: Catalog) -> None:
    """`status` without a running coordinator: copies are counted as ever."""
    nobody = counted(alice, [], bob=State.DEAD)
    assert figures(nobody) == (0, None, None, ())
    assert line(nobody) == "all copies there"
    assert list(copy_findings(nobody, {}, 3, set())) == []


def test_with_too_few_homes_the_remedy_is_another_one_or_fewer_copies(alice: Catalog) -> None:
    """Waiting for copies that nobody can hold would last for ever."""
    lacking = replace(counted(alice, []), below_target=12, below_target_now=12, unreadable_now=0)
    (finding,) = copy_findings(lacking, {}, 1, set())
    assert "only this home" in finding.mend
    assert "collective datastore set /media --replicas 1 " in finding.mend
    (finding,) = copy_findings(lacking, {}, 2, set())
    assert finding.mend.startswith("no other home is chosen for them yet")


def test_missing_copies_are_explained_by_the_limit_or_the_refusal(alice: Catalog) -> None:
    put_versions(alice, store_of(alice).feed_id, 1, [ALICE, BOB])
    lacking = counted(alice, [ANSWERS], bob=State.ALIVE, carol=State.ALIVE)
    (finding,) = copy_findings(lacking, {}, 3, set())
    assert "copies are being made;" in finding.mend
    (finding,) = copy_findings(lacking, {}, 3, set(), bwlimit=512_000)
    assert "at most 512 kB a second now (--bwlimit" in finding.mend
    (finding,) = copy_findings(lacking, {BOB: f"{BOB} hosts 1999999 of 2000000 {PLEDGE_FULL} 5000 more"}, 3, set())
    assert f"its pledge of {format_size(2_000_000)} has no room for them; ask a member for a larger" in finding.mend


def test_missing_copies_of_a_removed_owner_are_reported_to_its_readers(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store_id = datastores.create_datastore(bob.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "alice@media.collective")
    versions = put_versions(bob, store_id, 2, [BOB, ALICE])
    federation.sync()
    holdings.hold(alice.writer, store_id, versions)
    federation.sync()
    assert "orphan-copies-missing" not in str(status_service(alice).document([ANSWERS], peers(bob=State.ALIVE)))
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    report: Any = status_service(alice).document([ANSWERS], {})
    (found,) = [one for one in report["findings"] if one["kind"] == "orphan-copies-missing"]
    assert "2 files have fewer than 2 copies" in found["message"]
    assert f"collective datastore adopt /media@{BOB}" in found["mend"]
    federation.close()


@pytest.mark.parametrize("was_reader", [False, True])
def test_what_an_adoption_leaves_behind_lacks_no_copies_at_a_host_without_the_new_key(
    tmp_path: Path, was_reader: bool
) -> None:
    federation = TestFederation(tmp_path)
    alice, bob, carol = (federation.add(name) for name in ("alice", "bob", "carol"))
    store_id = datastores.create_datastore(bob.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "carol@media.collective")
    if was_reader:
        datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "alice@media.collective")
        datastores.grant(bob.writer, b"/media", [feed_pb2.WRITE, feed_pb2.DELETE], "carol@media.collective")
    versions = put_versions(bob, store_id, 2, [BOB, ALICE])
    federation.sync()
    holdings.hold(alice.writer, store_id, versions)
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    federation.sync()

    def owners() -> list[str]:
        report: Any = status_service(alice).document([ANSWERS], peers(carol=State.ALIVE))
        return [store["owner"] for store in report["datastores"]]

    assert owners() == [BOB]
    list(adopt_datastore(carol.writer, carol.reader.store(store_id), b"/media", federation.clock.wall()))
    if was_reader:
        revoke(carol.writer, b"/media", [], "alice@media.collective", now=federation.clock.wall())
    federation.sync()
    assert owners() == [CAROL]
    federation.close()


def test_a_former_reader_counts_no_missing_copies_by_its_outdated_tree(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store_id = datastores.create_datastore(bob.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "alice@media.collective")
    datastores.maintain(bob.writer, federation.clock.wall())
    put_versions(bob, store_id, 2, [BOB])

    def is_healthy() -> object:
        datastores.maintain(bob.writer, federation.clock.wall())
        federation.sync()
        return status_service(alice).document([ANSWERS], peers(bob=State.ALIVE))["healthy"]

    assert not is_healthy()
    revoke(bob.writer, b"/media", [], "alice@media.collective", now=federation.clock.wall())
    assert is_healthy()
    federation.close()


@pytest.mark.parametrize("may_sleep", [True, False])
def test_a_friends_datastore_is_named_when_its_files_cannot_be_read(tmp_path: Path, may_sleep: bool) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store_id = datastores.create_datastore(bob.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "alice@media.collective")
    put_versions(bob, store_id, 2, [BOB])
    federation.sync()
    service = replace(status_service(alice), sleepers=frozenset([BOB] if may_sleep else []))
    assert "shared-unreadable" not in str(service.document([ANSWERS], peers(bob=State.ALIVE)))
    report: Any = service.document([ANSWERS], peers(bob=State.DEAD))
    (found,) = [one for one in report["notes" if may_sleep else "findings"] if one["kind"] == "shared-unreadable"]
    assert found["message"] == f"/media@{BOB}: 2 files cannot be read now"
    assert BOB in found["mend"]
    pin(alice.writer, alice.reader.tree.resolve(b"/media"))
    assert "cannot be read now, unless pinned here" in str(service.document([ANSWERS], peers(bob=State.DEAD)))
    revoke(bob.writer, b"/media", [], "alice@media.collective", now=federation.clock.wall())
    federation.sync()
    report = service.document([ANSWERS], peers(bob=State.DEAD))
    assert (report["available"], "shared-unreadable" in str(report)) == (True, False)
    federation.close()


def test_files_that_cannot_be_read_are_an_error_where_another_member_has_the_same_path(tmp_path: Path) -> None:
    """Who is away is a matter of one DataStore, not of its path."""
    federation = TestFederation(tmp_path)
    alice, bob, carol = (federation.add(name) for name in ("alice", "bob", "carol"))
    store_id = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    versions = put_versions(alice, store_id, 2, [CAROL])
    federation.clock.advance(60)
    datastores.create_datastore(bob.writer, b"/media", feed_pb2.MEDIA, 1, {})
    federation.sync()
    holdings.hold(carol.writer, store_id, versions)
    federation.sync()
    report: Any = status_service(alice).document([], peers(bob=State.ALIVE, carol=State.DEAD))
    assert [store["path"] for store in report["datastores"]] == ["/media", "/media"]
    assert "unreadable" in [finding["kind"] for finding in report["findings"]]
    assert report["health"] == "HEALTH_ERR"
    federation.close()


@pytest.mark.parametrize(
    ("call", "bob", "share"),
    [
        (("sizes", "owner"), State.DEAD, 0.5),
        (("get", "chunk"), State.DEAD, 0.5),
        (("sizes", "owner"), State.ALIVE, 1.0),
        (("put", "chunk", b""), State.DEAD, 1.0),
        (("delete", "chunk"), State.DEAD, 1.0),
    ],
)
async def test_an_object_store_that_is_down_lowers_availability(
    alice: Catalog, call: tuple[Any, ...], bob: State, share: float
) -> None:
    """Unless another home has the files too, or the store only refuses changes."""
    objects = Mock(**{f"{name}.side_effect": OSError("refused") for name in ("list", "get", "put", "delete")})
    with pytest.raises(Unreachable) as failed:
        getattr(ObjectClient(objects, "s3://films/a"), call[0])(*call[1:])
    service = status_service(alice)
    watch = HealthWatch(Mock(), service.history, Mock(), AsyncMock(), alice.clock, Mock())
    for error in ("", failed.value.message):
        status = lane_pb2.NodeStatusReply(storage_path="s3://films/a", disk_errors=len(error), last_disk_error=error)
        status.store_fault = store_fault(failed.value if error else None)
        report = service.document([replace(ANSWERS, status=status)], peers(bob=bob, carol=State.ALIVE))
        is_failing = bool(error and call[0] not in ("put", "delete"))
        assert ("An object store reports errors" in summary(report)) == is_failing
        assert bool(report["datastores"][0]["below_target_now"]) == (is_failing or bob is State.DEAD)
        await watch.note(report, 30.0)
    assert service.history.availability(store_of(alice).feed_id.hex()) == share


def test_a_node_that_was_off_since_the_start_counts_as_silent(alice: Catalog) -> None:
    second = replace(SILENT_NODE, address=parse_address(f"node-02@{ALICE}"))
    card = alice.reader.own_member_record()
    card.nodes.extend(feed_pb2.NodeCard(address=str(node.address)) for node in (ANSWERS, second))
    alice.writer.publish(card)
    for registered in ([ANSWERS, second], [ANSWERS]):
        assert counted(alice, registered, carol=State.ALIVE).unreadable_at_most == 10


def test_no_loss_is_called_survivable_on_a_silent_node(alice: Catalog) -> None:
    """Its disk may be dead. A home that is off has a day."""
    assert counted(alice, [ANSWERS], bob=State.DEAD, carol=State.ALIVE).survives
    assert not counted(alice, [SILENT_NODE], bob=State.ALIVE, carol=State.ALIVE).survives
    reach = ReachableMembers(
        frozenset({ALICE, CAROL}), frozenset({ALICE, CAROL}), {BOB: [f"node-01@{BOB}"]}, frozenset()
    )
    assert not assess(alice, store_of(alice), reach, HealthHistory()).survives


def test_no_loss_is_called_survivable_on_a_home_that_left(alice: Catalog) -> None:
    report = status_service(alice).document([ANSWERS], peers(bob=State.LEFT, carol=State.ALIVE))
    assert report["datastores"][0]["survives"] == "no home (12 files have no second copy)"


def test_a_report_counts_each_datastore_once(alice: Catalog) -> None:
    """While many files change, each count reads them all."""
    with patch.object(alice.file_counts, "of", wraps=alice.file_counts.of) as count:
        status_service(alice).document([ANSWERS], peers(bob=State.ALIVE))
    assert count.call_count == 1
