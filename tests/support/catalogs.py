"""Members with real keys and real catalogues, in one process, with a clock that stands still."""

import os
import stat
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from support.clocks import ManualClock

from collective.catalog import (
    Catalog,
    FolderHeadKeeper,
    Gap,
    OwnKeys,
    Reader,
    holdings,
    maintenance,
    member_feed_id,
)
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations, committed_at
from collective.catalog.database.connection import open_for_writing
from collective.catalog.entries.chain_rules import Fork
from collective.catalog.feeds import contacts
from collective.catalog.feeds.forks import positions_to_ask
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.file_counts import counted_until_ns
from collective.catalog.recovery import return_entries
from collective.catalog.requests.planner import Plan
from collective.catalog.requests.planners import PathChange, planning
from collective.chunks import compute_layout_hash, encrypt_key_page, page_name
from collective.core.address import FederatedAddress
from collective.core.errors import Conflict, NotFound, Refused
from collective.core.layout import ChunkReference, encode_page
from collective.identity import MemberAuthority, RootAuthority, generate_signing_key, generate_wrapping_key
from collective.wire import control_pb2, feed_pb2, submit_pb2

FEDERATION = "media.collective"


def operation_id(writer: str = "test") -> feed_pb2.OperationId:
    return feed_pb2.OperationId(writer=writer, random=os.urandom(16))


@cache
def _empty_database() -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        open_for_writing(Path(folder) / "catalog.db").close()
        return (Path(folder) / "catalog.db").read_bytes()


def make_folder(folder: Path) -> Path:
    """A home's, with an empty database of today's schema: to run all migrations takes longer than most tests."""
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / "catalog.db").exists():
        (folder / "catalog.db").write_bytes(_empty_database())
    return folder


@dataclass
class TestFederation:
    """Catalogues by member name; the first is the root holder."""

    __test__ = False
    root: Path
    clock: ManualClock = field(default_factory=ManualClock)
    catalogs: dict[str, Catalog] = field(default_factory=dict)
    keys: dict[str, OwnKeys] = field(default_factory=dict)
    ca_keys: dict[str, Ed25519PrivateKey] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.authority = RootAuthority.create(FEDERATION, self.clock.wall())

    def add(
        self, name: str, domain: str = "", *, ca_key: Ed25519PrivateKey | None = None, sync: bool = True
    ) -> Catalog:
        """A member: admitted, its signing key and member record in its feed, known to all. `domain`: one of its own;
        `ca_key`: that of a member who was there before. Without `sync` no other home pulls anything."""
        domain = domain or f"{name}.{FEDERATION}"
        now = self.clock.wall()
        ca_key, request = MemberAuthority.create_request(domain, ca_key)
        self.ca_keys[name] = ca_key
        ca = self.authority.sign_member(domain, request, now)
        signing = generate_signing_key()
        certificate = MemberAuthority(ca, ca_key, self.authority.certificate).issue_signing(signing.public_key(), now)
        root_key = self.authority.key if not self.catalogs else None
        own = OwnKeys(
            domain, signing, certificate, generate_wrapping_key(), root_key, FederatedAddress("coord", domain)
        )
        self.keys[name] = own
        catalog = self.catalogs[name] = self.open(name)
        founder = next(iter(self.catalogs.values()))
        der = ca.public_bytes(Encoding.DER)
        admission = feed_pb2.AdmitMember(
            member_domain=domain, ca_certificate=der, generation=1, member_feed_id=member_feed_id(der)
        )
        founder.writer.append_root([feed_pb2.RootOperation(id=operation_id(), admit_member=admission)])
        if catalog is not founder:
            self.pull(founder, catalog)
        catalog.writer.append_member(
            [
                feed_pb2.MemberOperation(
                    id=operation_id(),
                    signing_key=feed_pb2.SigningKey(certificate=certificate.public_bytes(Encoding.DER)),
                ),
                feed_pb2.MemberOperation(
                    id=operation_id(),
                    card=feed_pb2.Card(
                        wrapping_key=own.wrapping_key.public_key().public_bytes_raw(), pledge_bytes=10**12
                    ),
                ),
            ]
        )
        if sync:
            self.sync()
        return catalog

    def folder(self, name: str) -> Path:
        return self.root / name

    def open(self, name: str) -> Catalog:
        """A member's catalogue over its folder, made when it is not there."""
        folder = make_folder(self.folder(name))
        return Catalog(
            folder / "catalog.db",
            federation_domain=FEDERATION,
            root_certificate=self.authority.certificate,
            own=self.keys[name],
            heads=FolderHeadKeeper([folder / "heads"]),
            clock=self.clock,
        )

    def pull(self, source: Catalog, target: Catalog) -> int:
        """Everything the target may follow and lacks, in order; how many entries."""
        count = 0
        contacts.note_contact(source.writer, target.own_domain)
        offered, have = source.reader.heads(), target.reader.heads() | positions_to_ask(target.writer)
        if all(have.get(feed) == head for feed, head in offered.items()):
            return 0
        for feed in source.reader.in_dependency_order(source.reader.feeds_for(target.own_domain, self.clock.wall())):
            is_known = feed == target.writer.root_feed_id or target.reader.knows_writer(feed)
            if have.get(feed) == offered.get(feed) or not is_known:
                continue
            for entry in source.writer.entries_beyond(feed, have.get(feed)):
                count += target.receiver.receive(entry)
            have = target.reader.heads() | positions_to_ask(target.writer)
        return count

    def pull_from(self, source: str, target: str) -> bool:
        """One whole answer of `source` to `target`, as the streams give it, with what is handed back; whether it moved.

        A gap or a foreign entry ends the answer, as it ends a stream; it is asked anew next time.
        """
        asked, asking = self.catalogs[source], self.catalogs[target]
        moved = False
        try:
            moved = self.pull(asked, asking) > 0
        except Gap, Fork:
            return True
        except Conflict, NotFound:
            return False
        if asked.own_domain not in asking.writer.member_responses.answered:
            asking.writer.member_responses.answered.add(asked.own_domain)
            moved = True
        for superseded in return_entries.superseded_entries(asking.writer):
            if superseded.owner == asked.own_domain:
                try:
                    for entry in superseded.entries:
                        asked.receiver.take_returned(entry)
                except NotFound:
                    continue  # it does not know its own feeds yet: the call fails and is made again
                return_entries.note_returned(asking.writer, superseded)
                moved = True
        return moved

    def exchange(self, *names: str) -> None:
        """Let those homes alone pull from each other, with background care, until nothing moves."""
        moved = True
        while moved:
            moved = False
            for target in names:
                for source in names:
                    if source != target:
                        moved = self.pull_from(source, target) or moved
                moved = maintenance.maintain(self.catalogs[target].writer, self.clock.wall()) or moved

    def saved_database(self, name: str) -> dict[str, bytes]:
        """A copy of a home's database as it is now, as a backup would have it."""
        stocked = self.catalogs[name].writer.stocked_stores
        self.catalogs[name].close()
        saved = {path.name: path.read_bytes() for path in self.folder(name).glob("catalog.db*")}
        self.restart(name).writer.stocked_stores = stocked  # as if it had gone on running
        return saved

    def restart(self, name: str, database: dict[str, bytes] | None = None, *without: str) -> Catalog:
        """Stop and start a home; with `database` given, on that older copy ({}: on none)."""
        self.catalogs[name].close()
        if database is not None:
            for path in self.folder(name).glob("catalog.db*"):
                path.unlink()
            for file_name, content in database.items():
                (self.folder(name) / file_name).write_bytes(content)
        catalog = self.catalogs[name] = self.open(name)
        catalog.writer.member_responses.excused.update(f"{other}.{FEDERATION}" for other in without)
        return catalog

    def sync(self) -> None:
        """Pull between all, with background care, until nothing moves."""
        moved = True
        while moved:
            moved = False
            for target in self.catalogs.values():
                for source in self.catalogs.values():
                    if source is not target:
                        moved = self.pull(source, target) > 0 or moved
                moved = maintenance.maintain(target.writer, self.clock.wall()) or moved

    def close(self) -> None:
        for catalog in self.catalogs.values():
            catalog.close()


FILM_KEY = bytes(range(32))  # of the chunk that `put_film` makes


def a_layout(size_bytes: int = 9, **more: object) -> feed_pb2.Layout:
    """Of a version whose chunks are nowhere."""
    whole: dict[str, object] = {"version_id": os.urandom(16), "chunk_size_bytes": 8 << 20, "pages": [os.urandom(32)]}
    return feed_pb2.Layout(size_bytes=size_bytes, **(whole | more))  # type: ignore[arg-type]


def commit_path(catalog: Catalog, id_: feed_pb2.OperationId, request: PathChange, actor: str) -> feed_pb2.Position:
    """Plan and commit a request in an own DataStore at once; repeated, it is the same entry."""
    writer = catalog.writer
    members = list(request.layout.members) if isinstance(request, control_pb2.PutFile) else []
    with catalog.database.change():
        done = committed_at(writer, feed_pb2.OperationId(writer=writer.own_domain, random=id_.random))
        if done is not None:
            return done
        plan = plan_path(writer, id_, request, actor)
        if not plan.changes:
            return catalog.reader.heads()[plan.store.feed_id]
        outcomes, position = commit_operations(
            writer,
            plan.store.feed_id,
            plan.changes,
            actor_domain=catalog.own_domain,
            now=writer.clock.wall(),
            compare_and_set=True,
            choose_members=lambda *about, **more: members or [about[3]],
        )
        for outcome in outcomes:
            if outcome.outcome == submit_pb2.MISSED:
                raise Conflict(outcome.reason)
            if outcome.outcome != submit_pb2.APPLIED:
                raise Refused(outcome.reason)
        assert position is not None
        return position


def plan_path(writer: FeedWriter, id_: feed_pb2.OperationId, request: PathChange, actor: str) -> Plan:
    """What a request comes down to, planned without a pause between its steps."""
    steps = planning(writer, id_, request, actor)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            planned: Plan = end.value
            return planned


def put(catalog: Catalog, path: bytes, data: bytes = b"content", mode: int = 0o644) -> feed_pb2.Position:
    """A small file; what stands there is what was expected."""
    standing = catalog.reader.tree.find(path)
    request = control_pb2.PutFile(
        path=path,
        mode=mode,
        content=feed_pb2.Content(size_bytes=len(data), inline=data),
        make_parents=True,
        expected_inode=standing.number if standing else 0,
        expected_version_id=(standing.version_id or b"") if standing else b"",
    )
    return commit_path(catalog, operation_id(), request, "client@alice.media.collective")


def put_film(catalog: Catalog, path: bytes, members: list[str]) -> bytes:
    """A file of one chunk, which is nowhere; its version's id."""
    store, _ = catalog.reader.tree.datastore_at(path)
    key = catalog.reader.store_key(store.key_name)
    assert key
    page, key_page = encode_page([ChunkReference(os.urandom(32), 5000)]), encrypt_key_page(key, [FILM_KEY])
    layout = a_layout(5000, pages=[page_name(page)], key_pages=[page_name(key_page)], members=members)
    content = feed_pb2.Content(
        size_bytes=5000, version_id=layout.version_id, key_pages=layout.key_pages, key_name=store.key_name
    )
    request = control_pb2.PutFile(
        path=path, mode=0o644, content=content, layout=layout, pages=[page], key_pages=[key_page], make_parents=True
    )
    commit_path(catalog, operation_id(), request, "client@alice.media.collective")
    return layout.version_id


def tree_of(catalog: Catalog | Reader) -> dict[bytes, tuple[int, int, int, int, int]]:
    """Path -> (ino, mode, size, mtime, links) of everything readable."""
    tree = (catalog.reader if isinstance(catalog, Catalog) else catalog).tree
    found: dict[bytes, tuple[int, int, int, int, int]] = {}
    waiting = [(b"", tree.root())]
    while waiting:
        path, node = waiting.pop()
        for name, child in tree.list(node.ino):
            found[path + b"/" + name] = (child.ino, child.mode, child.size_bytes, child.mtime_ns, child.link_count)
            if child.is_directory and child.readable:
                waiting.append((path + b"/" + name, child))
    return found


def put_versions(
    catalog: Catalog,
    store_id: bytes,
    count: int,
    members: list[str],
    size_bytes: int = 5000,
    *,
    chunks: Sequence[ChunkReference] = (),
    inode: int = 0,
) -> list[bytes]:
    """Files at the top of an own DataStore, each a version of one chunk (or of these), placed on these members; the
    version ids. `inode`: the next content of that file instead."""
    layouts, operations = [], []
    pages: dict[bytes, bytes] = {}
    for _ in range(count):
        page = encode_page(chunks or [ChunkReference(os.urandom(32), size_bytes)])
        size_bytes, key_page = sum(chunk.size_bytes for chunk in chunks) or size_bytes, os.urandom(60)
        layout = feed_pb2.Layout(
            version_id=os.urandom(16),
            size_bytes=size_bytes,
            chunk_size_bytes=8 << 20,
            coding=feed_pb2.Coding(k=1),
            pages=[page_name(page)],
            key_pages=[page_name(key_page)],
            members=members,
        )
        layout.layout_hash = compute_layout_hash(layout)
        pages |= {page_name(page): page, page_name(key_page): key_page}
        content = feed_pb2.Content(size_bytes=size_bytes, version_id=layout.version_id, key_pages=layout.key_pages)
        operation = feed_pb2.TreeOperation(id=operation_id(catalog.own_domain))
        if inode:
            operation.set_content.CopyFrom(feed_pb2.SetContent(inode=inode, content=content))
        else:
            (number,) = inode_numbers.take_numbers(catalog.writer, store_id, 1) or ()
            name = layout.version_id.hex().encode()
            made = feed_pb2.Create(parent=1, name=name, inode=number, mode=0o100644, content=content)
            operation.create.CopyFrom(made)
        layouts.append(layout)
        operations.append(operation)
    holdings.put_pages(catalog.writer, pages)
    for start in range(0, count, 500):
        catalog.writer.append_store(
            store_id,
            feed_pb2.StorePublic(layouts=layouts[start : start + 500]),
            operations=operations[start : start + 500],
        )
    return [layout.version_id for layout in layouts]


def steps(catalog: Catalog, ask: Callable[[], object]) -> int:
    """How many instructions of SQLite's machine a question takes."""
    count = 0

    def stepped() -> int:
        nonlocal count
        count += 1
        return 0

    connection = catalog.database.connection()
    connection.set_progress_handler(stepped, 1)
    ask()
    connection.set_progress_handler(None, 0)
    return count


def below_target(catalog: Catalog, store_id: bytes) -> int:
    """Live versions with fewer copies than asked for."""
    members = [member.domain for member in catalog.reader.members() if not member.removed]
    return catalog.file_counts.of(store_id).versions_with_fewer(catalog.reader.store(store_id).replicas, members)


def copies_to_send(catalog: Catalog) -> list[tuple[bytes, bytes, str]]:
    """(store, version, member) of all that a home has to send, in the order of the members' lists."""
    return [
        (copy.store_id, copy.version_id, member)
        for member, stores in holdings.members_lacking_copies(catalog.writer).items()
        for store_id in stores
        for copy in holdings.missing_copies(catalog.writer, member, store_id, 0, 1000)[0]
    ]


def check_copies(catalog: Catalog) -> None:
    """The list of missing copies and the totals are what the view that defines them says now."""
    missing = "SELECT domain, feed_id, seq, version_id FROM copies WHERE NOT held AND NOT released"
    totals = (
        "SELECT domain, feed_id, count(*), total(size_bytes), sum(NOT held), total(size_bytes * NOT held) FROM copies"
        " WHERE NOT released GROUP BY domain, feed_id"
    )
    assert sorted(catalog.database.rows("SELECT domain, feed_id, seq, version_id FROM missing_copies")) == sorted(
        catalog.database.rows(missing)
    )
    assert sorted(catalog.database.rows("SELECT * FROM placed_totals")) == sorted(catalog.database.rows(totals))
    for store in catalog.reader.datastores():
        if catalog.reader.feed(store.feed_id) is not None:  # else of another member, with nothing for this home in it
            check_counts(catalog, store.feed_id)


def check_counts(catalog: Catalog, store_id: bytes) -> None:
    """What is counted by what changed is what the tables say, read one by one."""
    rows = catalog.database.rows
    ((tree,),) = rows("SELECT tree FROM feeds WHERE feed_id = ?", store_id)
    inodes = rows("SELECT version_id, mode, size_bytes, ctime_ns FROM inodes WHERE store = ?", tree)
    files = [(version, size, changed) for version, mode, size, changed in inodes if stat.S_ISREG(mode)]  # type: ignore[arg-type]
    earlier = {version for (version,) in rows("SELECT version_id FROM history WHERE store = ?", tree)}
    earlier -= {
        version for (version,) in rows("SELECT version_id FROM versions WHERE feed_id = ? AND released", store_id)
    }
    holders, lacking, sizes = defaultdict[object, set[str]](set), defaultdict[object, set[str]](set), {}
    for version, domain, held, size_bytes in rows(
        "SELECT version_id, domain, held OR released, size_bytes FROM copies WHERE feed_id = ?", store_id
    ):
        (holders if held else lacking)[version].add(domain)
        sizes[version] = size_bytes
    changed_at, until_ns = defaultdict[object, list[object]](list), counted_until_ns(catalog.clock.wall())
    for version, _, changed in files:
        changed_at[version].append(changed if changed < until_ns else 0)
    expected, removed = defaultdict[object, list[int]](lambda: [0, 0, 0, 0]), set(catalog.reader.removed_members())
    for version, size_bytes in sizes.items():
        of_version = changed_at[version]
        is_live = bool(of_version) or version in earlier
        group = expected[frozenset(holders[version] - removed), frozenset(lacking[version] - removed), is_live]
        group[0] += 1
        group[1] += len(of_version)
        group[2] = max([group[2], *of_version])  # type: ignore[type-var]
        group[3] += size_bytes if lacking[version] else 0
    found = catalog.file_counts.of(store_id, with_times=True)
    assert (found.files, found.size_bytes) == (len(files), sum(size for _, size, _ in files))  # type: ignore[misc]
    assert expected == {
        key: [each.versions, each.files, each.newest_ns or 0, each.lacking_bytes] for key, each in found.copies.items()
    }
    small = [changed for version, size, changed in files if version is None and size and changed < until_ns]
    assert found.newest_small_ns == (max(small) if small else None)  # type: ignore[type-var]


DERIVED = {
    "members": "SELECT domain, roster_order, generation, ca, feed_id, removed FROM members",
    "signing_keys": "SELECT * FROM signing_keys",
    "cards": "SELECT * FROM cards",
    "key_backups": "SELECT * FROM key_backups",
    "recovery_notices": "SELECT * FROM recovery_notices",
    "datastores": "SELECT * FROM datastores",
    "grants": "SELECT * FROM grants",
    "wraps": "SELECT * FROM wraps",
    "versions": "SELECT * FROM versions",
    "placements": "SELECT * FROM placements",
    "holdings": "SELECT * FROM holdings",
    "stated_copies": "SELECT * FROM stated_copies",
    "missing_copies": "SELECT domain, feed_id, seq, version_id FROM missing_copies",
    "placed_totals": "SELECT * FROM placed_totals",
    "inodes": "SELECT f.feed_id, i.number, i.mode, i.uid, i.gid, i.rdev, i.link_count, i.size_bytes, i.mtime_ns,"
    " i.ctime_ns, i.atime_ns, i.symlink_target, i.version_id, i.content FROM inodes i JOIN feeds f ON f.tree = i.store",
    "links": "SELECT f.feed_id, l.parent, l.name, l.inode FROM links l JOIN feeds f ON f.tree = l.store",
    "creators": "SELECT f.feed_id, i.number, i.creator, i.content_change, i.content_actor, i.provisional FROM inodes i"
    " JOIN feeds f ON f.tree = i.store",
    "history": "SELECT f.feed_id, h.inode, h.change, h.content, h.version_id, h.size_bytes, h.mtime_ns, h.actor,"
    " h.replaced_change, h.replaced_ns, h.removed FROM history h JOIN feeds f ON f.tree = h.store",
    "gone": "SELECT f.feed_id, g.inode, g.parent, g.name, g.change FROM gone g JOIN feeds f ON f.tree = g.store",
    "number_leases": "SELECT f.feed_id, n.first, n.count, n.domain FROM number_leases n"
    " JOIN feeds f ON f.tree = n.store",
    "xattrs": "SELECT f.feed_id, x.inode, x.name, x.value FROM xattrs x JOIN feeds f ON f.tree = x.store",
    "numbers": "SELECT f.feed_id, n.next_number FROM store_numbers n JOIN feeds f ON f.tree = n.store",
    "operations": "SELECT o.writer, o.random, f.feed_id, o.seq FROM operations o JOIN feeds f ON f.id = o.feed",
    "refused": "SELECT f.feed_id, r.seq, r.number, r.reason FROM refused_operations r JOIN feeds f ON f.id = r.feed",
    "snapshots": "SELECT f.feed_id, s.base_seq, s.seq, s.public_version, s.sealed_version FROM snapshots s"
    " JOIN feeds f ON f.id = s.feed",
    "epochs": "SELECT f.feed_id, e.number, e.epoch_id, e.first_seq FROM epochs e JOIN feeds f ON f.id = e.feed",
    "feeds": "SELECT feed_id, kind, owner, epoch_number, epoch_id, seq, hash, lamport, opened_seq, forked FROM feeds",
}


def state_of(catalog: Catalog) -> dict[str, list[tuple[object, ...]]]:
    """Every derived table, by feed ids, so that two catalogues can be compared; what triggers keep is looked over."""
    check_copies(catalog)
    return {name: sorted(catalog.database.rows(query), key=repr) for name, query in DERIVED.items()}


def rebuild(federation: TestFederation, catalog: Catalog, folder: Path) -> Catalog:
    """A fresh catalogue that applies the very entries, with the keys that the live one has.

    Own feeds are applied as they were written: through the same `apply`, since `receive` refuses foreign own entries.
    """
    fresh = Catalog(
        make_folder(folder) / "catalog.db",
        federation_domain=FEDERATION,
        root_certificate=federation.authority.certificate,
        own=catalog.writer.own,
        heads=FolderHeadKeeper([folder / "heads"]),
        clock=federation.clock,
    )
    from collective.catalog.entries.entry import parse_entry

    with fresh.database.change():
        for name, feed_id, key in catalog.database.rows("SELECT name, feed_id, key FROM keys"):
            fresh.database.execute("INSERT INTO keys VALUES (?, ?, ?)", name, feed_id, key)
        for feed in catalog.reader.in_dependency_order(catalog.reader.heads()):
            (rows) = catalog.database.rows(
                "SELECT e.entry FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ? ORDER BY e.seq", feed
            )
            for (raw,) in rows:
                assert isinstance(raw, bytes)
                fresh.writer.applier.apply(parse_entry(raw))
    return fresh
