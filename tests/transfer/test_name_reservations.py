"""Names reserved for operations on their way: each goes to the operation that has it, and two never have one."""

import asyncio
import errno
import heapq
import itertools
from collections.abc import Callable
from random import Random

import pytest
from support.writing import FILE, FOLDER, SYSTEM, World, WritingMember

from collective.catalog import DataStore, datastores
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.errors import Refused
from collective.transfer.writes.lease_table import LeaseTable
from collective.transfer.writes.name_reservations import NAMES_PER_MEMBER, RESERVED_SECONDS, NameReservations
from collective.transfer.writes.reservation_service import ReservationService
from collective.wire import feed_pb2, submit_pb2

STORE = b"s" * 32
HERE = (STORE, 1)
Staged = submit_pb2.StagedOperation


def creation(writer: str, name: bytes = b"name", parent: int = 1, inode: int = 0) -> Staged:
    id_ = feed_pb2.OperationId(writer=writer, random=next(IDS).to_bytes(16, "big"))
    create = feed_pb2.Create(parent=parent, name=name, inode=inode, mode=FILE)
    return Staged(operation=feed_pb2.TreeOperation(id=id_, create=create))


IDS = itertools.count(1)


# ---------------------------------------------------------------- the table


def test_a_name_is_reserved_for_one_operation() -> None:
    """Asking again changes nothing; given up, or committed, it is free for the next, as is the lease."""
    leases = LeaseTable()
    leases.open(1, 0.0)
    names = NameReservations(leases)
    first, second = creation("bob"), creation("bob")
    assert names.reserve(STORE, first.operation, 0.0)
    assert names.reserve(STORE, first.operation, 0.0)
    assert not names.reserve(STORE, second.operation, 0.0)
    assert not leases.ask(1, HERE, 0.0).granted
    names.end("bob", first.operation.id.random)
    names.end("bob", first.operation.id.random)
    assert names.reserve(STORE, second.operation, 0.0)
    with names.committing(STORE, [second]):
        pass
    assert not len(names)
    assert leases.ask(1, HERE, 0.0).granted


def test_a_dead_mounts_reservation_yields_to_its_own_home_alone() -> None:
    """The mount may have journalled the operation, so other members and exclusive creates still have to wait for it."""
    names, closed = NameReservations(LeaseTable()), []
    lost, again, hers = creation("bob"), creation("bob"), creation("carol")
    assert names.reserve(STORE, lost.operation, 0.0, lambda: bool(closed))

    def is_blocked(change: Staged, *, exclusive: bool = False) -> bool:
        with names.committing(STORE, [change], compare_and_set=exclusive) as reserved:
            return bool(reserved)

    assert is_blocked(again)
    closed.append(True)
    assert is_blocked(hers)
    assert is_blocked(again, exclusive=True)
    assert not names.reserve(STORE, again.operation, 1.0)
    assert not is_blocked(again)


def test_what_is_being_committed_is_not_reserved() -> None:
    """The tree does not show it yet. When the commit fails, its reservation stays for the next attempt."""
    names = NameReservations(LeaseTable())
    mine, hers = creation("bob"), creation("carol")
    with names.committing(STORE, [hers]) as reserved:
        assert reserved == {}
        assert not names.reserve(STORE, mine.operation, 0.0)
    assert names.reserve(STORE, mine.operation, 0.0)
    failing = names.committing(STORE, [mine, hers])
    assert failing.__enter__() == {(1, b"name"): ("bob", mine.operation.id.random)}
    failing.__exit__(OSError, OSError("full"), None)
    assert not names.reserve(STORE, hers.operation, 0.0)


def test_an_operation_that_does_not_come_loses_its_name() -> None:
    """After its time, and no sooner; the caller is told when to look again."""
    names = NameReservations(LeaseTable())
    first, second = creation("bob", b"1"), creation("bob", b"2")
    assert names.end_old(0.0) is None
    assert names.reserve(STORE, first.operation, 0.0)
    assert names.reserve(STORE, second.operation, 1.0)
    assert names.end_old(1.0) == RESERVED_SECONDS
    assert names.end_old(RESERVED_SECONDS) == RESERVED_SECONDS + 1.0
    assert names.reserve(STORE, creation("carol", b"1").operation, RESERVED_SECONDS)
    assert not names.reserve(STORE, creation("carol", b"2").operation, RESERVED_SECONDS)


def test_a_folder_on_its_way_is_not_affected_by_another_member_with_its_number() -> None:
    names = NameReservations(LeaseTable())
    his, hers = creation("bob", inode=7), creation("carol", parent=2, inode=7)
    assert names.reserve(STORE, his.operation, 0.0)
    names.reserve(STORE, hers.operation, 0.0)
    names.end("carol", hers.operation.id.random)
    assert names.is_making("bob", (STORE, 7))


def test_only_a_recent_removal_makes_a_lease_a_handover() -> None:
    leases = LeaseTable()
    removal = Staged(
        operation={"id": {"writer": "bob", "random": b"some same"}, "unlink": {"parent": 1, "name": b"name"}}
    )
    NameReservations(leases).note_removals(STORE, [removal, creation("bob", parent=2)], 0.0)
    assert leases.released(HERE, 1.0) == {b"name": b"same"}
    assert not leases.released(HERE, 60.0)
    assert not leases.released((STORE, 2), 1.0)


def test_a_handover_begins_with_the_commit_of_the_removal() -> None:
    names = NameReservations(LeaseTable())
    his = creation("bob").operation
    removal = Staged(operation={"id": his.id, "unlink": {"parent": 1, "name": b"name"}})
    with names.committing(STORE, [removal]):
        assert names.is_handed_over(STORE, creation("carol").operation, 0.0)
        assert names.is_handed_over(STORE, creation("bob").operation, 0.0), "another mount of his home"
        assert not names.is_handed_over(STORE, his, 0.0)


def test_a_member_has_so_many_names_at_most() -> None:
    names = NameReservations(LeaseTable())
    made = [creation("bob", b"%d" % number) for number in range(NAMES_PER_MEMBER + 1)]
    assert [names.reserve(STORE, one.operation, 0.0) for one in made].count(False) == 1
    assert names.reserve(STORE, creation("carol").operation, 0.0)
    names.end("bob", made[0].operation.id.random)
    assert names.reserve(STORE, made[-1].operation, 0.0)


# ---------------------------------------------------------------- who gets one


@pytest.fixture
def media(members: World) -> DataStore:
    """alice's, in which bob may write, and carol may read."""
    alice = members.members["alice"].catalog
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "carol@media.collective")
    members.flow()
    return store


class Owner:
    """alice's coordinator, asked for names of /media."""

    def __init__(self, members: World, media: DataStore) -> None:
        self.alice = members.members["alice"]
        self.media = media
        self.service = ReservationService(self.alice.submit)

    def reserve(self, member: WritingMember, staged: Staged, **more: object) -> bool:
        request = submit_pb2.ReserveNameRequest(store_id=self.media.feed_id, operation=staged.operation, **more)
        reply = self.service.reserve(member.domain, request)
        self.taken = reply.taken
        return reply.granted

    async def submit(
        self, member: WritingMember, *staged: Staged, compare_and_set: bool = False
    ) -> list[tuple[str, int]]:
        request = submit_pb2.SubmitRequest(store_id=self.media.feed_id, operations=staged, exact=compare_and_set)
        reply = await self.alice.submit.receive(member.domain, request)
        return [(submit_pb2.Outcome.Name(one.outcome), one.errno) for one in reply.outcomes]


@pytest.fixture
def owner(members: World, media: DataStore) -> Owner:
    return Owner(members, media)


async def test_a_reserved_name_goes_to_its_operation(members: World, owner: Owner) -> None:
    """Whoever comes before it: a compare-and-set change is told that the name is taken, another one gets a conflict
    name."""
    bob, alice, store = members.members["bob"], owner.alice, owner.media.feed_id
    mine, compare_and_set, staged = [await bob.make(store, b"name") for _ in range(3)]
    assert owner.reserve(bob, mine)
    assert not owner.reserve(bob, compare_and_set)
    assert owner.taken
    assert await owner.submit(bob, compare_and_set, compare_and_set=True) == [("MISSED", errno.EEXIST)]
    assert await owner.submit(bob, staged) == [("CONFLICT", 0)]
    (hers,) = (await alice.submit.submit(store, [await alice.make(store, b"name")], compare_and_set=True)).outcomes
    assert (hers.outcome, hers.errno) == (submit_pb2.MISSED, errno.EEXIST)
    assert await owner.submit(bob, mine) == [("APPLIED", 0)]
    assert len(alice.names(b"/media")) == 2
    assert not owner.reserve(bob, await bob.make(store, b"name")), "it is there"


async def test_a_reservation_ends_within_the_batch_that_brings_its_operation(members: World, owner: Owner) -> None:
    """A lock file that is made, removed and written anew before anything of it was sent."""
    bob = members.members["bob"]
    lock, again = [await bob.make(owner.media.feed_id, b"lock") for _ in range(2)]
    unlink = feed_pb2.Unlink(parent=1, name=b"lock", inode=lock.operation.create.inode)
    assert owner.reserve(bob, lock)
    assert await owner.submit(bob, lock, bob.change(unlink=unlink), again) == [("APPLIED", 0)] * 3
    assert owner.alice.names(b"/media") == [b"lock"]


async def test_names_in_a_folder_that_is_on_its_way_too(members: World, owner: Owner) -> None:
    """`mkdir -p`: the owner does not have the folder yet. One that nobody has reserved is no place for names."""
    bob, carol = members.members["bob"], members.members["carol"]
    folder = await bob.make(owner.media.feed_id, b"folder", mode=FOLDER)
    inner = await bob.make(owner.media.feed_id, b"inner", parent=folder.operation.create.inode)
    assert not owner.reserve(bob, inner)
    assert owner.reserve(bob, folder)
    assert owner.reserve(bob, inner)
    datastores.grant(owner.alice.catalog.writer, b"/media", [feed_pb2.WRITE], "carol@media.collective")
    assert not owner.reserve(carol, carol.change(create=inner.operation.create)), "it is bob's folder"
    assert await owner.submit(bob, folder, inner) == [("APPLIED", 0)] * 2


async def test_a_link_to_a_file_that_is_on_its_way(members: World, owner: Owner) -> None:
    """Git and Maildir write under a temporary name, link, and unlink."""
    bob = members.members["bob"]
    draft, other = [await bob.make(owner.media.feed_id, name) for name in (b"draft", b"taken")]
    await owner.submit(bob, other)

    def change(kind: str, name: bytes, parent: int = 1) -> Staged:
        return bob.change(**{kind: {"inode": draft.operation.create.inode, "parent": parent, "name": name}})

    assert not owner.reserve(bob, change("link", b"taken"))
    assert not owner.reserve(bob, change("link", b"free", parent=99_999))
    assert owner.reserve(bob, link := change("link", b"free"))
    removals = change("unlink", b"draft"), change("unlink", b"free")
    assert await owner.submit(bob, draft, link, *removals) == [("APPLIED", 0)] * 4
    assert not owner.reserve(bob, change("link", b"free")), "the file was removed"


async def test_a_name_whose_removal_is_on_its_way(members: World, owner: Owner) -> None:
    """tar and install unlink a file and create it anew. Of two programs that do so, one succeeds."""
    bob = members.members["bob"]
    other, new, rival = [await bob.make(owner.media.feed_id, name) for name in (b"b", b"a", b"a")]
    old = await owner.alice.make(owner.media.feed_id, b"a")
    await owner.alice.submit.submit(owner.media.feed_id, [old], compare_and_set=True)
    await owner.submit(bob, other)

    def unlink(name: bytes, made: Staged) -> feed_pb2.TreeOperation:
        return bob.change(unlink={"parent": 1, "name": name, "inode": made.operation.create.inode}).operation

    removal, outdated = unlink(b"a", old), unlink(b"a", old)
    outdated.expectations.add(content={"inode": removal.unlink.inode, "version_id": b"v" * 16})
    assert not owner.reserve(bob, new, removal=removal), "he lacks DELETE"
    assert owner.reserve(bob, await bob.make(owner.media.feed_id, b"b"), removal=unlink(b"b", other)), "it is his own"
    datastores.grant(owner.alice.catalog.writer, b"/media", [feed_pb2.DELETE], "bob@media.collective")
    for useless in None, outdated, unlink(b"a", other), unlink(b"b", other), old.operation:
        assert not owner.reserve(bob, new, removal=useless)
    assert owner.reserve(bob, new, removal=removal)
    assert not owner.reserve(bob, rival, removal=unlink(b"a", old))
    assert owner.taken
    assert await owner.submit(bob, Staged(operation=removal), new) == [("APPLIED", 0)] * 2


async def test_a_name_whose_file_is_about_to_be_renamed(members: World, owner: Owner) -> None:
    """jdupes and `cp --backup` move a file aside, and give its name to another."""
    bob = members.members["bob"]
    old, other, new = [await bob.make(owner.media.feed_id, name) for name in (b"a", b"b", b"a")]
    await owner.submit(bob, old, other)
    a, b = old.operation.create.inode, other.operation.create.inode

    def rename(inode: int, source: bytes, target: bytes, **more: int) -> feed_pb2.TreeOperation:
        names = {"from_parent": 1, "from_name": source, "to_parent": 1, "to_name": target}
        return bob.change(rename={"inode": inode, **names, **more}).operation

    for useless in (
        rename(a, b"a", b"a"),
        rename(a, b"a", b"b"),
        rename(a, b"a", b"b", flags=RENAME_EXCHANGE, replaced_inode=b),
        rename(b, b"b", b"a", replaced_inode=a),
    ):
        assert not owner.reserve(bob, new, removal=useless)
    assert owner.reserve(bob, new, removal=(aside := rename(a, b"a", b"a~")))
    assert await owner.submit(bob, Staged(operation=aside), new) == [("APPLIED", 0)] * 2


async def test_a_right_on_a_folder_reserves_names_only_there(members: World, owner: Owner) -> None:
    bob, carol, store = members.members["bob"], members.members["carol"], owner.media.feed_id
    kids, outside, unsent = [await bob.make(store, name, mode=FOLDER) for name in (b"kids", b"outside", b"unsent")]
    await owner.submit(bob, kids, outside, film := await bob.make(store, b"film"))
    datastores.grant(owner.alice.catalog.writer, b"/media/kids", [feed_pb2.WRITE], "carol@media.collective")
    members.flow()

    async def folder_in(parent: Staged, name: bytes = b"new") -> Staged:
        return await carol.make(store, name, parent=parent.operation.create.inode, mode=FOLDER)

    assert owner.reserve(carol, album := await folder_in(kids))
    assert owner.reserve(carol, inner := await folder_in(album))
    assert not owner.reserve(carol, await folder_in(outside))
    link = {"inode": film.operation.create.inode, "parent": kids.operation.create.inode, "name": b"link"}
    assert not owner.reserve(carol, carol.change(link=link))
    forged = await folder_in(kids, b"forged")
    forged.operation.create.inode = unsent.operation.create.inode
    owner.reserve(carol, forged)
    assert not owner.reserve(carol, await folder_in(unsent)), "the number is leased to bob"
    assert await owner.submit(carol, album, inner) == [("APPLIED", 0)] * 2


async def test_a_name_that_another_member_has_just_removed_is_not_reserved(members: World, owner: Owner) -> None:
    bob, carol, store = members.members["bob"], members.members["carol"], owner.media.feed_id
    datastores.grant(owner.alice.catalog.writer, b"/media", [feed_pb2.WRITE], "carol@media.collective")
    members.flow()
    his, hers = await bob.make(store, b"lock"), await carol.make(store, b"lock")
    await owner.submit(bob, his, bob.change(unlink={"parent": 1, "name": b"lock", "inode": his.operation.create.inode}))
    assert not owner.reserve(carol, hers)
    assert not owner.taken
    assert not owner.alice.submit.reservations.is_handed_over(store, hers.operation, SYSTEM.monotonic() + 60)
    assert owner.reserve(bob, await bob.make(store, b"lock"))


async def test_a_refused_removal_keeps_no_name_from_being_reserved(members: World, owner: Owner) -> None:
    bob, carol = members.members["bob"], members.members["carol"]
    removal = carol.change(unlink={"parent": 1, "name": b"name", "inode": 5})
    assert await owner.submit(carol, removal) == [("REFUSED", errno.EACCES)]
    assert owner.reserve(bob, await bob.make(owner.media.feed_id, b"name"))


async def test_a_failed_removal_does_not_hide_a_handover(members: World, owner: Owner) -> None:
    """bob breaks a lock that alice has just released."""
    bob, alice, store = members.members["bob"], owner.alice, owner.media.feed_id
    lock = await alice.make(store, b"lock")
    unlink = {"parent": 1, "name": b"lock", "inode": lock.operation.create.inode}
    await alice.submit.submit(store, [lock, alice.change(unlink=unlink)], compare_and_set=True)
    assert await owner.submit(bob, bob.change(unlink=unlink)) == [("REFUSED", errno.ENOENT)]
    assert not owner.reserve(bob, await bob.make(store, b"lock"))


async def test_a_name_that_is_given_up_is_free(members: World, owner: Owner) -> None:
    bob = members.members["bob"]
    first, second = [await bob.make(owner.media.feed_id, b"name") for _ in range(2)]
    assert owner.reserve(bob, first)
    assert not owner.reserve(bob, first, given_up=True)
    assert owner.reserve(bob, second)


async def test_who_may_not_write_learns_nothing(members: World, owner: Owner) -> None:
    """The same answer for a free name and a taken one; and nobody has names reserved for another member."""
    carol, bob = members.members["carol"], members.members["bob"]
    await owner.submit(bob, await bob.make(owner.media.feed_id, b"taken"))
    assert owner.reserve(bob, await bob.make(owner.media.feed_id, b"reserved"))
    for name in (b"taken", b"reserved", b"free"):
        create = feed_pb2.Create(parent=1, name=name, inode=1 << 20, mode=FILE)
        assert not owner.reserve(carol, carol.change(create=create))
        assert not owner.taken
    with pytest.raises(Refused, match="is handed in by"):
        owner.reserve(carol, await bob.make(owner.media.feed_id, b"free"))
    with pytest.raises(Refused, match="creations and links"):
        owner.reserve(bob, bob.change(unlink=feed_pb2.Unlink(parent=1, name=b"taken", inode=1 << 20)))


async def test_a_mount_of_the_owner_comes_first(members: World, owner: Owner) -> None:
    """Where it may have made names from memory, and where it waits for the lease to do so, nothing is reserved."""
    bob, table = members.members["bob"], owner.alice.leases.table
    directory = owner.media.feed_id, 1
    staged = await bob.make(owner.media.feed_id, b"name")
    table.open(1, SYSTEM.monotonic())
    assert table.ask(1, directory, SYSTEM.monotonic()).granted
    assert not owner.reserve(bob, staged)
    table.give_up(1, directory)
    with table.wanting(directory):
        assert not owner.reserve(bob, staged)
    assert owner.reserve(bob, staged)
    assert not table.ask(1, directory, SYSTEM.monotonic()).granted


@pytest.mark.parametrize("is_reserved", [False, True])
async def test_a_change_gives_way_to_a_waiting_mount_unless_it_ends_a_reservation(
    members: World, owner: Owner, is_reserved: bool
) -> None:
    bob, table = members.members["bob"], owner.alice.leases.table
    directory = owner.media.feed_id, 1
    staged = await bob.make(owner.media.feed_id, b"name")
    if is_reserved:
        assert owner.reserve(bob, staged)
    table.open(1, SYSTEM.monotonic())
    with table.wanting(directory):
        submitting = asyncio.create_task(owner.submit(bob, staged))
        await asyncio.wait([submitting], timeout=1.5 if is_reserved else 0)
        assert submitting.done() == is_reserved
        assert table.ask(1, directory, SYSTEM.monotonic()).granted
    table.give_up(1, directory)
    assert await submitting == [("APPLIED", 0)]


# ---------------------------------------------------------------- two never both


class SimulatedOwner:
    """The owner's coordinator, whose commits take time; mounts of her own and of others; messages that take theirs.

    Every mount creates the same few names exclusively, as mounts do: under a lease, with a reservation, or exactly.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.tie = itertools.count()
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.leases = LeaseTable()
        self.names = NameReservations(self.leases)
        self.tree: set[bytes] = set()
        self.queue: list[tuple[Staged, bool, Callable[[bool], None]]] = []
        self.busy = False
        self.unsent: list[Staged] = []  # of the own mount, made under its lease
        self.made: dict[bytes, list[str]] = {}
        self.by: dict[str, int] = {"lease": 0, "reservation": 0, "exact": 0}

    def later(self, what: Callable[[], None], longest: float = 0.05) -> None:
        heapq.heappush(self.events, (self.now + self.random.uniform(0, longest), next(self.tie), what))

    def succeeded(self, staged: Staged, way: str) -> None:
        self.made.setdefault(staged.operation.create.name, []).append(staged.operation.id.writer)
        self.by[way] += 1

    # the owner

    def submit(self, staged: Staged, answered: Callable[[bool], None], *, compare_and_set: bool) -> None:
        self.queue.append((staged, compare_and_set, answered))
        if not self.busy:
            self.commit()

    def commit(self) -> None:
        """The next change: judged at once, in the tree a little later."""
        self.busy = bool(self.queue)
        if not self.busy:
            return
        staged, compare_and_set, answered = self.queue.pop(0)
        create, id_ = staged.operation.create, staged.operation.id
        committing = self.names.committing(STORE, [staged])
        holder = committing.__enter__().get((create.parent, create.name))
        fits = create.name not in self.tree and holder in (None, (id_.writer, id_.random))
        assert fits or compare_and_set, f"{create.name!r} was promised to {id_.writer}, and is gone"

        def written() -> None:
            if fits:
                self.tree.add(create.name)
            committing.__exit__(None, None, None)
            answered(fits)
            self.commit()

        self.later(written, 0.02)

    # the mounts

    def create_elsewhere(self, writer: str, name: bytes) -> None:
        """Reserve the name, and send the change afterwards; else send it exactly."""
        staged = creation(writer, name)

        def asked() -> None:
            free = name not in self.tree and self.leases.is_left_alone(HERE, self.now)
            granted = free and self.names.reserve(STORE, staged.operation, self.now)
            self.later(lambda: answered(granted))

        def answered(granted: bool) -> None:
            if granted:
                self.succeeded(staged, "reservation")
                self.later(lambda: self.submit(staged, lambda _: None, compare_and_set=False), 0.5)
            else:
                self.later(lambda: self.exactly(staged))

        self.later(asked)

    def exactly(self, staged: Staged) -> None:
        """Once the lease is recalled; none is granted meanwhile."""

        def answered(fits: bool) -> None:
            self.leases.finish([HERE])
            if fits:
                self.succeeded(staged, "exact")

        self.leases.begin([HERE])
        self.recall(lambda: self.submit(staged, answered, compare_and_set=True))

    def recall(self, then: Callable[[], None]) -> None:
        """The own mount makes nothing more from memory, and answers when what it made is committed."""
        if not self.leases.held_by_others(None, [HERE], self.now):
            then()
        elif self.unsent:
            self.leases.recall(1, HERE)
            self.submit(self.unsent.pop(0), lambda _: self.recall(then), compare_and_set=False)
        else:
            self.leases.give_up(1, HERE)
            then()

    def create_here(self, name: bytes) -> None:
        """From memory under the lease, which is asked for until it is there."""
        if not self.leases.ask(1, HERE, self.now).granted:
            self.later(lambda: self.create_here(name), 0.02)
        elif name not in self.tree:
            staged = creation("alice", name)
            self.unsent.append(staged)
            self.succeeded(staged, "lease")

    def give_up(self) -> None:
        for staged in self.unsent:
            self.submit(staged, lambda _: None, compare_and_set=False)
        self.unsent.clear()
        self.leases.give_up(1, HERE)

    def run(self) -> None:
        self.leases.open(1, 0.0)
        for name in (b"%d" % number for number in range(12)):
            for writer in ("bob", "bob", "carol"):
                self.later(lambda writer=writer, name=name: self.create_elsewhere(writer, name), 1.0)  # type: ignore[misc]
            self.later(lambda name=name: self.create_here(name), 1.0)  # type: ignore[misc]
        while self.events:
            self.now, _, what = heapq.heappop(self.events)
            self.leases.renew(1, self.now)
            what()


def test_exactly_one_creates_each_name() -> None:
    """Whatever the order of questions, commits, recalls and arrivals; and each way of creating had its turn."""
    turns: dict[str, int] = {}
    for seed in range(200):
        owner = SimulatedOwner(seed)
        owner.run()
        assert {name: len(made) for name, made in owner.made.items()} == {b"%d" % n: 1 for n in range(12)}, seed
        assert not len(owner.names), seed
        turns = {way: turns.get(way, 0) + count for way, count in owner.by.items()}
    assert min(turns.values()) > 100, turns
