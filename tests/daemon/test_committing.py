"""A mount's way out over a real data connection: leases asked back, sessions that end, what a crash and a clean stop
leave."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from collective.core.address import FederatedAddress
from collective.core.errors import Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon.mount import coordinator_client, process
from collective.daemon.mount.coordinator_client import CoordinatorClient
from collective.daemon.runtime import SystemClock
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    RootAuthority,
    TrustStore,
    generate_leaf_key,
)
from collective.mount.coordinator_interface import PlainContent
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.data.responses import DataCaller
from collective.net.data.server import DataServer
from collective.net.paths.table import PathTable
from collective.transfer.nodes.free_space import StorageSpace
from collective.transfer.writes import lease_service as serve_leases
from collective.transfer.writes import lease_table as leases
from collective.transfer.writes import orphaned_journals
from collective.transfer.writes.lease_service import LeaseService, lease_handlers
from collective.wire import control_pb2, lane_pb2, submit_pb2

CLOCK = SystemClock()
DOMAIN = "alice.media.collective"
STORE = b"s" * 32
PATIENCE_SECONDS = 10.0


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_SECONDS):
        while not condition():
            await asyncio.sleep(0.005)


async def leased(mount: CoordinatorClient, inode: int) -> float:
    """Ask for a lease as a mount does, again and again; how long it took."""
    began = CLOCK.monotonic()
    async with asyncio.timeout(PATIENCE_SECONDS):
        while await mount.lease_directory(STORE, inode) is None:
            await asyncio.sleep(0.005)
    return CLOCK.monotonic() - began


async def changed(coordinator: Coordinator, inode: int) -> None:
    """A command's change of a directory."""
    async with coordinator.service.changing(None, [(STORE, inode)], compare_and_set=True):
        return


@dataclass
class Coordinator:
    """A data connection server with a lease service, and the mounts that are connected to it."""

    credentials: Callable[[str, ComponentKind], Credentials]
    trust: TrustStore
    marks: list[bool] = field(default_factory=list)
    journals: dict[int, bool] = field(default_factory=dict)
    port: int = 0
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    holders: dict[CoordinatorClient, Any] = field(default_factory=dict)

    async def start(self, *, out_before: bool = False) -> None:
        self.service = LeaseService(
            CLOCK,
            SILENT,
            out_before=out_before,
            mark=self.marks.append,
            space=lambda: StorageSpace(100, 40),
            journals=lambda: self.journals,
        )
        self.server = DataServer(
            self.credentials("coord", ComponentKind.COORDINATOR),
            self.trust,
            lease_handlers(self.service),
            clock=CLOCK,
        )
        self.port = await self.server.start("127.0.0.1", self.port)

    async def dial(self, side: Any, handlers: Any) -> DataConnection:
        dial = Dialer(self.credentials("client", ComponentKind.CLIENT), self.trust, PathTable(CLOCK), CLOCK)
        return await dial(FederatedAddress("coord", DOMAIN), f"127.0.0.1:{self.port}", handlers)

    async def mount(
        self, journal: int = 0, unsent: Sequence[int] = ()
    ) -> tuple[CoordinatorClient, list[int], asyncio.Task[None]]:
        """A connected committer, the directories it was asked back, and the task that keeps it."""
        made = CoordinatorClient(None, journal, CLOCK, SILENT)  # type: ignore[arg-type]  # dialling is replaced
        recalled: list[int] = []

        async def give_up(store_id: bytes, inode: int) -> None:
            recalled.append(inode)

        holder = self.holders[made] = SimpleNamespace(
            give_up=give_up, to_claim=lambda: [(STORE, inode) for inode in unsent], waiting_bytes=int, base_versions=set
        )
        holder.give_up_if_idle = lambda store_id, inode: False
        task = asyncio.create_task(made.run(holder))
        self.tasks.append(task)
        await until(lambda: made.leases_valid_until() > CLOCK.monotonic())
        return made, recalled, task

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.service.close()
        await self.server.stop()


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Coordinator]:
    """alice's, with a term of 0.9 s and renewals every 0.2 s."""
    for module in (leases, orphaned_journals, serve_leases):
        monkeypatch.setattr(module, "TERM_SECONDS", 0.9)
    monkeypatch.setattr(coordinator_client, "RENEW_SECONDS", 0.2)
    now = CLOCK.wall()
    root = RootAuthority.create("media.collective", now)
    key, request = MemberAuthority.create_request(DOMAIN)
    authority = MemberAuthority(root.sign_member(DOMAIN, request, now), key, root.certificate)
    trust = TrustStore(root.certificate, DOMAIN)
    trust.add_member(authority.certificate)

    def credentials(name: str, kind: ComponentKind) -> Credentials:
        leaf = generate_leaf_key()
        issued = authority.issue(kind, name, leaf.public_key(), now)
        return Credentials(issued, leaf, authority.certificate, root.certificate)

    made = Coordinator(credentials, trust)
    monkeypatch.setattr(coordinator_client, "dial_own_coordinator", made.dial)
    yield made
    await made.stop()


async def test_a_lease_is_asked_back_and_given_only_then(coordinator: Coordinator) -> None:
    """The second mount waits until the first has answered; both were told the space."""
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    second, _, _ = await coordinator.mount()
    submitted = asyncio.Event()
    asked = asyncio.Event()

    async def give_up(store_id: bytes, inode: int) -> None:
        asked.set()
        await submitted.wait()

    coordinator.holders[first].give_up = give_up
    await leased(first, 1)
    waiting = asyncio.create_task(leased(second, 1))
    await asyncio.wait_for(asked.wait(), PATIENCE_SECONDS)
    assert await first.lease_directory(STORE, 1) is None, "not granted again while it is given up"
    assert not waiting.done()
    submitted.set()
    await waiting
    assert (first.space().total_bytes, first.space().free_bytes) == (100, 40)


async def test_a_mount_that_is_gone_has_no_leases(coordinator: Coordinator) -> None:
    """Its connection was closed by its own side: nobody waits for the term."""
    await coordinator.start()
    first, _, task = await coordinator.mount()
    second, _, _ = await coordinator.mount()
    await leased(first, 1)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await until(lambda: not coordinator.service.table.all_held(CLOCK.monotonic()))
    assert await second.lease_directory(STORE, 1) is not None


async def test_a_mount_that_stands_still_loses_its_leases_after_the_term(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It neither renews nor answers; it has stopped believing before another is granted, and begins a new session."""
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    second, _, _ = await coordinator.mount()
    await leased(first, 1)
    session = first.session
    resumed = asyncio.Event()
    renew = CoordinatorClient._renew

    async def stuck(self: CoordinatorClient, *arguments: Any, first: bool = False) -> None:
        if self is standing:
            await resumed.wait()
        await renew(self, *arguments, first=first)

    async def never(store_id: bytes, inode: int) -> None:
        await resumed.wait()

    standing = first
    monkeypatch.setattr(CoordinatorClient, "_renew", stuck)
    coordinator.holders[first].give_up = never
    await leased(second, 1)
    assert first.leases_valid_until() < CLOCK.monotonic(), "the holder stopped before"
    assert first.session == session
    resumed.set()
    await until(lambda: first.session > session and first.leases_valid_until() > CLOCK.monotonic())
    assert await first.lease_directory(STORE, 2) is not None


@pytest.fixture
def restful(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mounts rest after 0.1 s without a call, and renew every 0.8 s then."""
    monkeypatch.setattr(coordinator_client, "REST_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(coordinator_client, "IDLE_SECONDS", 0.8)


async def test_a_mount_with_nothing_to_do_gives_its_leases_back(coordinator: Coordinator, restful: None) -> None:
    """Nobody has to ask it for them. It renews rarely, and has leases again at its next call."""
    await coordinator.start()
    first, recalled, _ = await coordinator.mount()
    await leased(first, 1)
    session = first.session
    await until(lambda: coordinator.marks == [True, False])
    assert first.session > session, "what it knew of its leases is void"
    resting_until = first.leases_valid_until()
    assert resting_until > CLOCK.monotonic()
    await until(lambda: first.leases_valid_until() > resting_until)
    assert first.leases_valid_until() - resting_until > 0.5, "not every 0.2 s"
    second, _, _ = await coordinator.mount()
    await leased(second, 1)
    assert not recalled
    await leased(first, 2)
    assert first.leases_valid_until() < CLOCK.monotonic() + 0.9, "this one is to be renewed in time"


async def test_a_mount_that_falls_silent_after_its_rest_is_not_flushed(
    coordinator: Coordinator, restful: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its last renewal still says that it rests."""
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    await until(lambda: first.leases_valid_until() > CLOCK.monotonic() + 1.0)
    monkeypatch.setattr(coordinator_client, "RENEW_SECONDS", 2 * PATIENCE_SECONDS)
    coordinator.holders[first].flush_paths = lambda request: asyncio.Event().wait()
    await leased(first, 1)
    assert "suspended" in await coordinator.service.flush_mounts(control_pb2.FlushMountsRequest())
    of_put = control_pb2.FlushMountsRequest(open_files=True, awaits_uploads=True)
    assert "suspended" in await asyncio.wait_for(coordinator.service.flush_mounts(of_put), 5)


async def test_a_backlog_may_take_longer_than_a_recall(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.transfer.writes.lease_service.RECALL_SECONDS", 0.0)
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    coordinator.holders[first].flush_paths = lambda request: asyncio.sleep(0.05)
    assert not await coordinator.service.flush_mounts(control_pb2.FlushMountsRequest(awaits_backlog=True))


async def test_a_mount_with_something_to_send_keeps_its_leases(coordinator: Coordinator, restful: None) -> None:
    """However long it cannot be sent."""
    await coordinator.start()
    first, _, _ = await coordinator.mount(unsent=[1])
    renewed = first.leases_valid_until()
    await until(lambda: first.leases_valid_until() > renewed + 1.0)
    assert coordinator.service.table.holder((STORE, 1), CLOCK.monotonic()) is not None


async def test_a_mount_that_rests_notices_at_once_that_its_coordinator_is_gone(
    coordinator: Coordinator, restful: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end of the connection ends its pause."""
    monkeypatch.setattr(coordinator_client, "IDLE_SECONDS", 2 * PATIENCE_SECONDS)
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    await until(lambda: first.leases_valid_until() > CLOCK.monotonic() + 1.0)
    await coordinator.server.stop()
    await until(lambda: first.leases_valid_until() == 0.0)


async def test_a_mount_does_not_rest_where_the_coordinator_knows_no_rest(
    coordinator: Coordinator, restful: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older one would end its session after a term."""
    renew = LeaseService.renew

    async def as_before(self: LeaseService, caller: DataCaller, request: lane_pb2.RenewRequest) -> lane_pb2.RenewReply:
        assert not request.rests
        reply = await renew(self, caller, request)
        reply.ClearField("may_rest")
        return reply

    monkeypatch.setattr(LeaseService, "renew", as_before)
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    await leased(first, 1)
    session, renewed = first.session, first.leases_valid_until()
    await until(lambda: first.leases_valid_until() > renewed + 1.0)
    assert first.session == session


async def test_a_holder_that_does_not_answer_is_cut_off(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It renews and never gives up: its connection is closed, and the term runs out."""
    monkeypatch.setattr(serve_leases, "RECALL_SECONDS", 0.3)
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    second, _, _ = await coordinator.mount()
    session = first.session

    async def never(store_id: bytes, inode: int) -> None:
        await asyncio.Event().wait()

    coordinator.holders[first].give_up = never
    await leased(first, 1)
    await leased(second, 1)
    await until(lambda: first.session > session)


@pytest.mark.long
async def test_a_restart_is_another_session(coordinator: Coordinator) -> None:
    """While the coordinator is away calls fail; afterwards the leases of before are void."""
    await coordinator.start()
    first, _, _ = await coordinator.mount()
    await leased(first, 1)
    session = first.session
    await coordinator.server.stop()
    await until(lambda: first.session > session)
    with pytest.raises(Unreachable):
        await first.lease_directory(STORE, 1)
    restarted = CLOCK.monotonic()
    await coordinator.start(out_before=True)
    await until(lambda: first.leases_valid_until() > CLOCK.monotonic())
    await leased(first, 1)
    assert CLOCK.monotonic() - restarted >= 0.9, "an earlier run may have leases out for a term"


async def test_what_a_dead_mount_left_comes_before_all_others(coordinator: Coordinator) -> None:
    """A journal has nobody: no lease is lent and no compare-and-set change made, until its recovery process is there;
    the directories in which the recovery process has changes to send are its own until it has sent them."""
    coordinator.journals = {1: False, 2: True}
    await coordinator.start()
    coordinator.service.look()
    second, _, _ = await coordinator.mount(journal=2)
    waiting = [asyncio.create_task(leased(second, inode)) for inode in (1, 5)]
    compare_and_set = asyncio.create_task(changed(coordinator, 9))
    await until(lambda: coordinator.service.table.lapses_in(1, CLOCK.monotonic()) > 0)
    coordinator.journals = {1: True, 2: True}  # the recovery process has it, and said nothing yet
    coordinator.service.look()
    assert not any(task.done() for task in (*waiting, compare_and_set))
    heir, asked, _ = await coordinator.mount(journal=1, unsent=[1])
    await asyncio.gather(*waiting, compare_and_set)
    assert asked == [1], "asked back before the other had it, and nothing else"
    assert heir.session


async def test_an_exact_change_waits_for_an_heir_only_so_long(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then it says why; a change that was promised already is made all the same."""
    monkeypatch.setattr(serve_leases, "COMPARE_AND_SET_WAIT_SECONDS", 0.3)
    monkeypatch.setattr(serve_leases, "WAIT_SECONDS", 0.3)
    coordinator.journals = {1: False}
    await coordinator.start()
    coordinator.service.look()
    mount, _, _ = await coordinator.mount()
    assert await mount.lease_directory(STORE, 1) is None
    with pytest.raises(Unreachable, match="a mount that died"):
        await changed(coordinator, 1)
    async with coordinator.service.changing(None, [(STORE, 1)], compare_and_set=False):
        assert coordinator.service.orphaned_journals.open


async def test_the_mark_says_whether_leases_may_be_out(coordinator: Coordinator) -> None:
    """Set before the first lease, taken away when the stop called all of them back."""
    await coordinator.start()
    first, recalled, _ = await coordinator.mount()
    assert coordinator.marks == []
    await leased(first, 1)
    await leased(first, 2)
    assert coordinator.marks == [True]
    await coordinator.service.close()
    assert sorted(recalled) == [1, 2]
    assert coordinator.marks == [True, False]


async def test_whoever_changes_a_directory_recalls_it_first(coordinator: Coordinator) -> None:
    """A command's change waits for the holder, and nobody gets the lease until it is made."""
    await coordinator.start()
    first, recalled, _ = await coordinator.mount()
    await leased(first, 1)
    async with coordinator.service.changing(None, [(STORE, 1), (STORE, 7)], compare_and_set=True):
        assert recalled == [1]
        waiting = asyncio.create_task(leased(first, 7))
        await asyncio.sleep(0)
        assert not coordinator.service.table.all_held(CLOCK.monotonic())
    await waiting


async def test_a_promised_change_is_made_all_the_same(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A compare-and-set change gives up on a holder that does not answer, a replay goes on after a term."""
    monkeypatch.setattr(serve_leases, "COMPARE_AND_SET_WAIT_SECONDS", 0.5)
    await coordinator.start()
    first, _, _ = await coordinator.mount()

    async def never(store_id: bytes, inode: int) -> None:
        await asyncio.Event().wait()

    coordinator.holders[first].give_up = never
    await leased(first, 1)
    with pytest.raises(Unreachable, match="still sending") as raised:
        async with coordinator.service.changing(None, [(STORE, 1)], compare_and_set=True):
            raise AssertionError("it was not given up")
    assert "storage node" in raised.value.hint
    async with coordinator.service.changing(None, [(STORE, 1)], compare_and_set=False):
        assert coordinator.service.table.holder((STORE, 1), CLOCK.monotonic()) is not None


def test_changes_are_cut_to_what_a_call_carries() -> None:
    """In order, none left out, each call under its limit; what no call can carry is said in words."""
    operations = [submit_pb2.StagedOperation(pages=[bytes(size)]) for size in (10, 3 << 20, 2 << 20, 5 << 20, 7, 8)]
    portions = list(coordinator_client._portions(operations))
    assert [staged for portion in portions for staged in portion] == operations
    assert [len(portion) for portion in portions] == [2, 1, 1, 2]
    assert list(coordinator_client._portions([])) == []
    with pytest.raises(Refused, match="too large"):
        list(coordinator_client._portions([submit_pb2.StagedOperation(pages=[bytes(9 << 20)])]))


@pytest.mark.parametrize(
    "call",
    [
        lambda mount: mount.submit(STORE, [submit_pb2.StagedOperation()], compare_and_set=False),
        lambda mount: mount.lease_directory(STORE, 1),
    ],
    ids=["submit", "lease"],
)
async def test_a_certificate_that_ended_refuses_no_change(coordinator: Coordinator, call) -> None:
    """After a long sleep the coordinator's has ended until it is renewed: the mount keeps what it has to send."""
    await coordinator.start()
    mount, _, _ = await coordinator.mount()
    assert mount._connection is not None
    sent = asyncio.create_task(call(mount))
    await asyncio.sleep(0)
    mount._connection.refuse(Refused("the certificate of coord@alice.media.collective is not trusted: it has expired"))
    with pytest.raises(Unreachable, match="has expired"):
        await sent


async def test_a_mistake_on_the_way_to_the_coordinator_ends_no_mount(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that breaks at the wrong moment may fail in ways that nobody thought of."""
    await coordinator.start()
    mistakes = [ValueError("negative file descriptor"), KeyError("plan")]

    async def dial(side: Any, handlers: Any) -> DataConnection:
        if mistakes:
            raise mistakes.pop()
        return await coordinator.dial(side, handlers)

    monkeypatch.setattr(coordinator_client, "dial_own_coordinator", dial)
    mount, _, task = await coordinator.mount()
    assert not task.done()

    async def upload(content: object) -> None:
        raise ValueError("negative file descriptor")

    monkeypatch.setattr(mount._uploader, "upload", upload)
    with pytest.raises(Unreachable, match="tried again"):
        await mount.upload(cast(PlainContent, None))


async def test_background_work_of_a_mount_begins_anew_after_a_mistake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "AGAIN_SECONDS", 0.0)
    rounds = iter((KeyError("x"), ValueError("y"), asyncio.CancelledError()))

    async def work() -> None:
        raise next(rounds)

    with pytest.raises(asyncio.CancelledError):
        await process.restart_on_error(work, SILENT)
    assert next(rounds, None) is None


async def test_a_connection_whose_question_for_changes_failed_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount dials another one twice a second."""
    dialled: list[Mock] = []

    async def dial(side: object) -> Mock:
        dialled.append(Mock(is_closed=False, close=AsyncMock()))
        return dialled[-1]

    monkeypatch.setattr(process, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(process, "dial_own_coordinator", dial)
    monkeypatch.setattr(process, "EVENTS", Mock(ask=AsyncMock(side_effect=Unreachable("no answer in time"))))
    side = Mock()
    side.reader.change_counter.return_value = 1
    side.reader.counters.return_value = Mock(changes=2)
    assert await anext(process._changes(side, lambda: None)) == 2
    assert [connection.close.await_count for connection in dialled] == [1]


async def test_each_lease_beyond_the_limit_recalls_the_oldest(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether the mount asked for it or made the directory."""
    monkeypatch.setattr(leases, "LEASES_PER_SESSION", 2)
    await coordinator.start()
    mount, recalled, _ = await coordinator.mount()
    for inode in (1, 2, 3):
        await leased(mount, inode)
    await until(lambda: recalled == [1])
    coordinator.service.created(1, [(STORE, 4)])
    await until(lambda: recalled == [1, 2])


async def test_a_busy_lease_does_not_delay_the_idle_ones_of_its_batch(coordinator: Coordinator) -> None:
    await coordinator.start()
    first, recalled, _ = await coordinator.mount()
    second, _, _ = await coordinator.mount()
    submitted = asyncio.Event()

    async def give_up(store_id: bytes, inode: int) -> None:
        recalled.append(inode)
        await submitted.wait()

    coordinator.holders[first].give_up = give_up
    coordinator.holders[first].give_up_if_idle = lambda store_id, inode: inode != 7
    coordinator.service.created(1, [(STORE, inode) for inode in range(leases.LEASES_PER_SESSION + 1)])
    waiting = asyncio.create_task(leased(second, 7))
    await leased(second, 8)
    await until(lambda: recalled == [7])
    assert not waiting.done()
    submitted.set()
    await waiting
    await coordinator.service.close()
    assert recalled == [7]
    assert coordinator.service.table.all_held(CLOCK.monotonic()) == []
