"""Ten homes with thirty nodes and 200 TB: where new files go, and how little moves when nodes come, go and rest.

The product chooses; files are entries without bytes.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from support.catalogs import FEDERATION, TestFederation, put_versions, steps
from support.memory import folder_in_memory

from collective.catalog import Catalog, Member
from collective.catalog.datastores import create_datastore
from collective.catalog.holdings import missing_copies, versions_off_target
from collective.catalog.state.copies import apply_statement
from collective.chunks import CandidateNode, rank_nodes
from collective.chunks.chunk_file import trailer_bytes
from collective.core.layout import CHUNKS_PER_PAGE, ChunkReference, VersionLayout, encode_page, encrypted_size
from collective.net.data.connection import DataConnection
from collective.transfer.content.upload import BaseVersion, UploadPlan, upload_content
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.nodes.service import NodeService
from collective.transfer.replicas.placement import MemberChooser, choose_hosts
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.wire import feed_pb2, lane_pb2

TB, GB, MB = 10**12, 10**9, 10**6
HOMES = [f"home-{number:02}" for number in range(10)]
DOMAINS = [f"{name}.{FEDERATION}" for name in HOMES]
LARGE = [(12, 12, 6), (16, 8, 6), (10, 10, 10), (8, 8, 8)]
SMALL = [(4, 4, 4), (8, 8, 4), (2, 2, 4), (4, 4, 4), (8, 4, 8), (2, 6, 6)]
NODES = dict(zip(DOMAINS, LARGE + SMALL, strict=True))
"""Each home's nodes, in TB: 200 together."""
WHOLE = [pytest.mark.byhand, pytest.mark.timeout(600)]  # half a minute of a processor to itself


def card_of(number: int) -> feed_pb2.Card:
    nodes = [
        feed_pb2.NodeCard(address=f"node-0{index}@{DOMAINS[number]}", capacity_bytes=size * TB)
        for index, size in enumerate(NODES[DOMAINS[number]], 1)
    ]
    pledge_bytes = sum(node.capacity_bytes for node in nodes)
    return feed_pb2.Card(nodes=nodes, pledge_bytes=pledge_bytes)


# ------------------------------------------------------------ where new files go


@dataclass
class Ledger:
    """What catalogues know of 100,000 files, in a dict: bytes by member, of all and of others' files."""

    stored: Counter[str] = field(default_factory=Counter)
    hosted: Counter[str] = field(default_factory=Counter)
    changes: int = 0
    own_domain: str = ""

    def __post_init__(self) -> None:
        self.reader = SimpleNamespace(
            stored_bytes=self.stored.__getitem__,
            hosted_bytes=self.hosted.__getitem__,
            own_domain=self.own_domain,
            active_members=lambda: {member.domain: member for member in self.known},
            change_counter=lambda: self.changes,
        )
        self.writer = SimpleNamespace(database=SimpleNamespace(memo=dict, column=lambda *query: []))
        self.known = [
            cast(Member, SimpleNamespace(domain=domain, record=card_of(number), removed=False))
            for number, domain in enumerate(DOMAINS)
        ]


@pytest.mark.parametrize(
    ("files", "within"), [(5_000, 0.3), pytest.param(100_000, 0.1, marks=WHOLE)], ids=["quick", "whole"]
)
def test_new_files_follow_the_free_space(files: int, within: float) -> None:
    """Of homes, and of the nodes in each, within a tenth; of few files chance has more. Who has more disks has more."""
    random, ledger = Random(1), Ledger()
    own_nodes, catalog = cast(Any, SimpleNamespace(all=tuple)), cast(Catalog, ledger)
    choosers = [MemberChooser(catalog, own_nodes, domain, frozenset(DOMAINS)) for domain in DOMAINS]
    stores: list[Any] = []
    for domain in DOMAINS:
        hosts = choose_hosts(domain.encode(), 2, [other for other in DOMAINS if other != domain])
        stores.append(SimpleNamespace(strategy=feed_pb2.MEDIA, replicas=2, hosts=hosts))
    room = {(domain, node): size * TB for domain, sizes in NODES.items() for node, size in enumerate(sizes)}
    free, size_bytes = room.copy(), 60 * TB // files
    for number in range(files):
        ledger.changes = number // 100  # files are committed together
        version = random.randbytes(16)
        (owner,) = random.choices(range(len(HOMES)), [sum(sizes) for sizes in NODES.values()])
        for domain in choosers[owner](stores[owner], version, size_bytes, DOMAINS[owner]):
            nodes = [CandidateNode(str(node), free[domain, node]) for node in range(3)]
            free[domain, int(rank_nodes(version, size_bytes, feed_pb2.MEDIA, nodes)[0])] -= size_bytes
            ledger.stored[domain] += size_bytes
            ledger.hosted[domain] += size_bytes * (domain != DOMAINS[owner])
    whole = sum(room.values())
    assert whole == 200 * TB
    share = sum(ledger.stored.values()) / whole
    homes = {domain: ledger.stored[domain] / (sum(sizes) * TB * share) for domain, sizes in NODES.items()}
    assert homes == pytest.approx(dict.fromkeys(homes, 1.0), abs=within)
    each = {place: (room[place] - left) / (room[place] * share) for place, left in free.items()}
    assert each == pytest.approx(dict.fromkeys(each, 1.0), abs=within)


# ------------------------------------------------------------ what moves


class World:
    """The first home's catalogue, with what the others said: their member records, and which copies they hold."""

    def __init__(
        self,
        folder: Path,
        files: int,
        replicas: int = 2,
        strategy: int = feed_pb2.MEDIA,
        size_bytes: int = 5000,
        often_away: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        self.federation = TestFederation(folder)
        self.own = self.federation.add(HOMES[0])
        for number, domain in enumerate(DOMAINS[1:], 1):
            self.admit(number, domain)
        self.store = create_datastore(self.own.writer, b"/media", strategy, replicas, {}).feed_id
        self.choose = MemberChooser(
            self.own, cast(Any, SimpleNamespace(all=tuple)), DOMAINS[0], frozenset(DOMAINS), often_away
        )
        self.gone: set[str] = set()
        self.gone_lately: set[str] = set()
        self.retry = Rebalancer(
            self.own,
            self.choose,
            lambda: frozenset(DOMAINS) - self.gone,
            gone=lambda: frozenset(self.gone),
            gone_lately=lambda: frozenset(self.gone_lately),
        )
        self.now = 0.0
        store = self.own.reader.store(self.store)
        for homes, count in Counter(
            tuple(self.choose(store, os.urandom(16), size_bytes, DOMAINS[0])) for _ in range(files)
        ).items():
            put_versions(self.own, self.store, count, homes, size_bytes)
        self.hold_all()

    async def write(self, change: Callable[[], Any]) -> Any:
        return change()

    def admit(self, number: int, domain: str) -> None:
        with self.own.database.change() as connection:
            connection.execute(
                "INSERT OR IGNORE INTO members (domain, roster_order, generation, ca, feed_id)"
                " SELECT ?, ?, generation, ca, randomblob(32) FROM members WHERE domain = ?",
                (domain, number + 10, DOMAINS[0]),
            )
            self.state_card(domain, card_of(number))

    def state_card(self, domain: str, card: feed_pb2.Card) -> None:
        with self.own.database.change() as connection:
            connection.execute("INSERT OR REPLACE INTO cards VALUES (?, ?)", (domain, card.SerializeToString()))

    def state(self, domain: str, *, gained: Sequence[bytes] = (), lost: Sequence[bytes] = ()) -> None:
        head = self.own.reader.heads()[self.store]
        holding = feed_pb2.Holding(
            feed_id=self.store,
            by_name=True,
            gained_versions=gained,
            lost_versions=lost,
            followed_seq=head.seq,
            head=head,
        )
        with self.own.database.change():
            apply_statement(self.own.database, domain, holding, DOMAINS[0])

    def hold_all(self) -> int:
        """Every home that answers takes what is placed on it; how many copies that were."""
        taken = 0
        for domain in DOMAINS[1:]:
            if domain not in self.gone:
                missing = missing_copies(self.own.writer, domain, self.store, 0, 1 << 20)[0]
                self.state(domain, gained=[one.version_id for one in missing])
                taken += len(missing)
        return taken

    def placed(self) -> dict[bytes, frozenset[str]]:
        rows = self.own.database.rows("SELECT version_id, domain FROM placements WHERE feed_id = ?", self.store)
        found: dict[bytes, set[str]] = {}
        for version, domain in rows:
            found.setdefault(cast(bytes, version), set()).add(str(domain))
        return {version: frozenset(domains) for version, domains in found.items()}

    async def settle(self) -> int:
        """Hours pass, until nothing is placed anew; how many copies were sent."""
        sent = 0
        for _ in range(6):
            self.now += 3601.0
            while await self.retry.tick(self.now):
                pass
            sent += self.hold_all()
        return sent


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with folder_in_memory(tmp_path_factory.mktemp("growth")) as folder:
        made = World(folder, 600)
        yield made
        made.federation.close()


async def test_little_moves(world: World) -> None:
    """A new node: nothing. A lost one: what it held. A home that is off every weekend: nothing the second time. In the
    end there are no copies beyond those asked for."""
    before = world.placed()
    larger = card_of(3)
    larger.nodes.add(address=f"node-04@{DOMAINS[3]}", capacity_bytes=20 * TB)
    larger.pledge_bytes += 20 * TB
    world.state_card(DOMAINS[3], larger)
    assert await world.settle() == 0
    assert world.placed() == before

    held = [version for version, homes in before.items() if DOMAINS[8] in homes]
    lost = held[::3]  # what one of three nodes had
    world.state(DOMAINS[8], lost=lost)
    assert await world.settle() == len(lost)
    assert world.placed() == before

    away = DOMAINS[6]
    its_files = {version for version, homes in before.items() if away in homes}
    sent = []
    for _ in range(2):
        world.gone = {away}
        sent.append(await world.settle())
        world.gone, world.gone_lately = set(), {away}
        assert await world.settle() == 0
    assert sent == [len(its_files), 0]
    after = world.placed()
    assert {version for version in after if after[version] != before[version]} == its_files
    assert sum(map(len, after.values())) == 2 * len(after)
    assert not versions_off_target(world.own.writer, world.store, b"", 10, with_surplus=True)


def test_a_portion_of_lost_copies_is_found_without_a_look_at_all(world: World) -> None:
    """Else making the copies of a lost home again takes as long as the square of their number."""

    def cost(limit: int) -> int:
        gone = {DOMAINS[1], DOMAINS[2]}
        look = partial(versions_off_target, world.own.writer, world.store, b"", limit, with_surplus=True, gone=gone)
        assert len(look()) >= 5
        return steps(world.own, look)

    assert cost(5) * 5 < cost(600)


# ------------------------------------------------------------ what is sent


def test_a_library_takes_little_more_than_its_copies() -> None:
    """Encryption, lists of chunks and their keys, for films, photos and letters: below 5 % of each."""
    for size_bytes in (40 * GB, 2 * GB, 4 * MB, 100_000):
        shape = VersionLayout(size_bytes, 8 << 20)
        chunks = [ChunkReference(bytes(32), shape.chunk_size(index)) for index in range(shape.chunk_count)]
        encrypted = [encrypted_size(chunk.size_bytes) for chunk in chunks]
        stored = sum(encrypted) + sum(map(trailer_bytes, encrypted))
        starts = range(0, len(chunks), CHUNKS_PER_PAGE)
        lists = 2 * sum(len(encode_page(chunks[at : at + CHUNKS_PER_PAGE])) for at in starts)  # and as many keys
        assert stored + lists < 1.05 * size_bytes


class Image:
    """40 GB, of which a few bytes are ever made."""

    size_bytes = 40 * GB

    async def read(self, offset: int, into: memoryview) -> None:
        into[0] = 1


class Holder:
    """A node that has chunks, as uploads and other nodes see it."""

    def __init__(self, there: set[bytes]) -> None:
        self.there = there
        self.sent: list[bytes] = []

    async def present(self, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
        return {id_ for id_, _ in chunks if id_ in self.there}

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        self.sent.append(id_)
        return True

    def answers(self, method: int) -> bool:
        return False

    async def call(self, method: int, head: bytes, body: object = b"", **options: object) -> Any:
        if method == lane_pb2.LANE_HAS:
            asked = lane_pb2.HasRequest.FromString(head)
            present = [id_ in self.there for id_ in asked.chunk_ids]
            return SimpleNamespace(head=lane_pb2.HasReply(present=present).SerializeToString(), body=b"")
        self.sent.append(lane_pb2.WriteRequest.FromString(head).chunk_id)
        return SimpleNamespace(head=b"", body=b"")


async def test_one_byte_of_a_large_image_sends_one_chunk_to_each_holder() -> None:
    """From the home where it is changed, and from there to the next."""
    shape = VersionLayout(Image.size_bytes, 8 << 20)
    before = [ChunkReference(os.urandom(32), shape.chunk_size(index)) for index in range(shape.chunk_count)]

    async def page(number: int) -> tuple[Sequence[ChunkReference], Sequence[bytes | None]]:
        listed = before[number * CHUNKS_PER_PAGE :][:CHUNKS_PER_PAGE]
        return listed, [bytes(32)] * len(listed)

    there = {chunk.id for chunk in before if chunk.id}
    own, other = Holder(there), Holder(there)
    plan = UploadPlan(b"s" * 32, b"x" * 32, b"k" * 32, 8 << 20, b"", [])
    at = 17 * GB
    previous = BaseVersion(shape, page, [b"not of holes"] * shape.page_count)
    changed = await upload_content(Image(), plan, own, changed=[(at, at + 1)], previous=previous)
    assert len(own.sent) == 1

    chunks = dict(chunks_of_pages(changed.pages))
    assert len(chunks) == shape.chunk_count
    store = SimpleNamespace(size_of=chunks.__getitem__)

    async def nothing(*values: object) -> None: ...

    node = SimpleNamespace(
        store=store,
        limits=SimpleNamespace(reading=asyncio.Semaphore(9)),
        _limit_cache=nothing,
        _read_whole=lambda chunks: b"",
    )
    await NodeService._push_all(cast(NodeService, node), cast(DataConnection, other), 0, list(chunks), 4)
    assert other.sent == own.sent
