"""Where the owner commits: expectations, rights, numbers, conflicts, and nothing twice."""

import errno
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import pytest
from support.catalogs import TestFederation, a_layout, put_versions

from collective.catalog import Catalog, DataStore, datastores, holdings
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import BLOCK_COUNT
from collective.catalog.commit.preconditions import NUMBER_FIELDS, token_of
from collective.catalog.queries.changed_folders import ChangedFolders
from collective.catalog.rights import revoke
from collective.catalog.state.conflict_records import list_conflicts
from collective.catalog.tree.namespace import conflict_name
from collective.catalog.tree.operations import MAX_NUMBER, RENAME_EXCHANGE, RENAME_NO_REPLACE
from collective.chunks import page_name
from collective.core.errors import Conflict, Full, Refused
from collective.core.layout import ChunkReference, encode_page, encrypted_size
from collective.wire import feed_pb2, submit_pb2

BOB, ALICE = "bob.media.collective", "alice.media.collective"
DAY_NS = 1_795_392_000 * 1_000_000_000  # 2026-11-23
FILE, FOLDER = 0o100644, 0o040755


@dataclass
class Bench:
    """alice's DataStore /media and the changes of bob and alice that reach it."""

    federation: TestFederation
    alice: Catalog
    store: DataStore

    def __post_init__(self) -> None:
        self.numbers = {
            BOB: iter(inode_numbers.lease_numbers(self.alice.writer, self.store.feed_id, BOB, 1)),
            ALICE: iter(inode_numbers.take_numbers(self.alice.writer, self.store.feed_id, 1000) or ()),
        }

    def number(self, writer: str = BOB) -> int:
        return next(self.numbers[writer])

    def change(self, writer: str = BOB, **change: object) -> feed_pb2.TreeOperation:
        id_ = feed_pb2.OperationId(writer=writer, random=os.urandom(16))
        return feed_pb2.TreeOperation(id=id_, time_nanoseconds=DAY_NS, **change)  # type: ignore[arg-type]

    def commit(
        self, *operations: feed_pb2.TreeOperation, writer: str = BOB, compare_and_set: bool = False
    ) -> list[submit_pb2.OperationOutcome]:
        staged = [submit_pb2.StagedOperation(operation=operation) for operation in operations]
        outcomes, self.position = commit_operations(
            self.alice.writer,
            self.store.feed_id,
            staged,
            actor_domain=writer,
            now=self.federation.clock.wall(),
            compare_and_set=compare_and_set,
        )
        assert len(outcomes) == len(operations)
        return outcomes

    def make(
        self, name: bytes, parent: int = 1, *, writer: str = BOB, mode: int = FILE, data: bytes = b""
    ) -> feed_pb2.TreeOperation:
        create = feed_pb2.Create(parent=parent, name=name, inode=self.number(writer), mode=mode)
        if data:
            create.content.CopyFrom(inline(data))
        expected = feed_pb2.Expectation(link=feed_pb2.ExpectedLink(parent=parent, name=name))
        return self.change(writer, create=create, expectations=[expected])

    def write(self, inode: int, before: bytes, data: bytes, *, writer: str = BOB) -> feed_pb2.TreeOperation:
        content = feed_pb2.ExpectedContent(inode=inode, inline_hash=token_of(inline(before)))
        return self.change(
            writer,
            set_content=feed_pb2.SetContent(inode=inode, content=inline(data)),
            expectations=[feed_pb2.Expectation(content=content)],
        )

    def remove(self, parent: int, name: bytes, inode: int, *, writer: str = BOB) -> feed_pb2.TreeOperation:
        return self.change(writer, unlink=feed_pb2.Unlink(parent=parent, name=name, inode=inode))

    def move(
        self, inode: int, place: tuple[int, bytes], to: tuple[int, bytes], *, writer: str = BOB, **more: int
    ) -> feed_pb2.TreeOperation:
        rename = feed_pb2.Rename(
            inode=inode, from_parent=place[0], from_name=place[1], to_parent=to[0], to_name=to[1], **more
        )
        return self.change(writer, rename=rename)

    def tree(self) -> dict[bytes, bytes]:
        """Path -> content of every file, b"/" of every folder."""
        found: dict[bytes, bytes] = {}
        waiting = [(b"", self.alice.reader.tree.resolve(b"/media").ino)]
        while waiting:
            path, ino = waiting.pop()
            for name, node in self.alice.reader.tree.list(ino):
                if node.is_directory:
                    waiting.append((path + name + b"/", node.ino))
                    found[path + name] = b"/"
                else:
                    content = self.alice.reader.tree.content(node)
                    found[path + name] = content.data if hasattr(content, "data") else b"?"
        return found


def inline(data: bytes) -> feed_pb2.Content:
    return feed_pb2.Content(size_bytes=len(data), inline=data)


def words(outcomes: list[submit_pb2.OperationOutcome]) -> list[str]:
    return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in outcomes]


@pytest.fixture
def bench(federation: TestFederation) -> Bench:
    alice = federation.catalogs["alice"]
    federation.add("bob")
    federation.add("carol")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective")
    return Bench(federation, alice, store)


def test_a_batch_is_one_entry_and_repeating_it_changes_nothing(bench: Bench) -> None:
    """256 creates are one entry; sent again, every one of them is APPLIED and the feed does not move."""
    before = bench.alice.reader.heads()[bench.store.feed_id].seq
    operations = [bench.make(b"%d" % number, data=b"x") for number in range(256)]
    assert words(bench.commit(*operations)) == ["APPLIED"] * 256
    assert bench.position is not None
    assert bench.position.seq == before + 1
    tree = bench.tree()
    first = bench.position
    assert words(bench.commit(*operations)) == ["APPLIED"] * 256
    assert bench.position == first
    assert bench.alice.reader.heads()[bench.store.feed_id].seq == before + 1
    assert bench.tree() == tree
    mixed = [operations[0], bench.make(b"new"), operations[1]]
    assert words(bench.commit(*mixed)) == ["APPLIED"] * 3
    assert bench.alice.reader.heads()[bench.store.feed_id].seq == before + 2


def test_what_is_asked_of_the_database_does_not_grow_with_the_batch(bench: Bench) -> None:
    """A home with a slow processor unpacks an archive."""

    def questions(folder: bytes, files: int) -> int:
        """How many it takes to make a folder with so many files."""
        made = bench.make(folder, writer=ALICE, mode=FOLDER)
        inside = [bench.make(b"%d" % number, made.create.inode, writer=ALICE) for number in range(files)]
        asked: list[str] = []
        with bench.alice.writer.database.change() as connection:
            connection.set_trace_callback(lambda statement: asked.append(statement) if "SELECT" in statement else None)
        bench.commit(made, *inside, writer=ALICE)
        with bench.alice.writer.database.change() as connection:
            connection.set_trace_callback(None)
        return len(asked)

    assert questions(b"small", 2) == questions(b"large", 200)


def test_a_batch_beyond_an_entry_becomes_several(bench: Bench) -> None:
    """More than a mebibyte of small contents still is one call and one transaction."""
    operations = [bench.make(b"%d" % number, data=b"x" * 4096) for number in range(600)]
    before = bench.alice.reader.heads()[bench.store.feed_id].seq
    assert set(words(bench.commit(*operations))) == {"APPLIED"}
    assert len(bench.tree()) == 600
    assert bench.alice.reader.heads()[bench.store.feed_id].seq > before + 2


def test_a_taken_name_gives_a_conflict_name(bench: Bench) -> None:
    """bob's new file stands beside alice's; what bob does to it afterwards by the old name finds it."""
    bench.commit(bench.make(b"film.mkv", writer=ALICE, data=b"hers"), writer=ALICE)
    mine = bench.make(b"film.mkv", data=b"his")
    (outcome,) = bench.commit(mine)
    kept = conflict_name(b"film.mkv", BOB, DAY_NS, mine.id.random)
    assert (outcome.outcome, outcome.name) == (submit_pb2.CONFLICT, kept)
    assert kept.startswith(b"film (conflict bob 2026-11-23 ")
    assert kept.endswith(b").mkv")
    assert bench.tree() == {b"film.mkv": b"hers", kept: b"his"}
    assert bench.commit(mine)[0].name == kept, "told again when the first answer was lost"
    number = mine.create.inode
    assert words(bench.commit(bench.write(number, b"his", b"his too"))) == ["APPLIED"]
    assert words(bench.commit(bench.move(number, (1, b"film.mkv"), (1, b"other.mkv")))) == ["APPLIED"]
    assert bench.tree() == {b"film.mkv": b"hers", b"other.mkv": b"his too"}
    (told,) = list_conflicts(bench.alice.writer.database)
    assert (told.writer, told.wanted, told.kept) == (BOB, b"film.mkv", kept)


def test_a_folder_under_a_conflict_name_keeps_its_children(bench: Bench) -> None:
    """Both make the folder; what bob puts into his goes there, and he can remove it by the name he knows."""
    bench.commit(bench.make(b"photos", writer=ALICE, mode=FOLDER), writer=ALICE)
    folder = bench.make(b"photos", mode=FOLDER)
    child = bench.make(b"one.jpg", folder.create.inode, data=b"1")
    assert words(bench.commit(folder, child)) == ["CONFLICT", "APPLIED"]
    kept = conflict_name(b"photos", BOB, DAY_NS, folder.id.random)
    assert bench.tree() == {b"photos": b"/", kept: b"/", kept + b"/one.jpg": b"1"}
    gone = [
        bench.remove(folder.create.inode, b"one.jpg", child.create.inode),
        bench.remove(1, b"photos", folder.create.inode),
    ]
    assert words(bench.commit(*gone)) == ["APPLIED", "APPLIED"]
    assert bench.tree() == {b"photos": b"/"}


def test_a_changed_file_is_not_overwritten(bench: Bench) -> None:
    """The new content becomes a file beside it, and bob's further writes to it go there; the same content is fine."""
    made = bench.make(b"notes.txt", data=b"0")
    bench.commit(made)
    number = made.create.inode
    bench.commit(bench.write(number, b"0", b"alice", writer=ALICE), writer=ALICE)
    first = bench.write(number, b"0", b"bob 1")
    assert words(bench.commit(first, bench.write(number, b"bob 1", b"bob 2"))) == ["CONFLICT", "APPLIED"]
    assert words(bench.commit(bench.write(number, b"bob 2", b"bob 3"))) == ["APPLIED"]
    kept = conflict_name(b"notes.txt", BOB, DAY_NS, first.id.random)
    assert bench.tree() == {b"notes.txt": b"alice", kept: b"bob 3"}
    assert words(bench.commit(bench.write(number, b"0", b"alice"))) == ["APPLIED"]
    assert bench.tree() == {b"notes.txt": b"alice", kept: b"bob 3"}


def test_a_file_that_is_gone_comes_back_under_a_conflict_name(bench: Bench) -> None:
    """bob wrote what alice removed meanwhile, folder and all: it stands at the nearest folder that lives."""
    top = bench.make(b"a", mode=FOLDER)
    inner = bench.make(b"b", top.create.inode, mode=FOLDER)
    made = bench.make(b"file", inner.create.inode, data=b"0")
    bench.commit(top, inner, made)
    number = made.create.inode
    removals = [
        bench.remove(inner.create.inode, b"file", number, writer=ALICE),
        bench.remove(top.create.inode, b"b", inner.create.inode, writer=ALICE),
    ]
    assert words(bench.commit(*removals, writer=ALICE)) == ["APPLIED"] * 2
    late = bench.write(number, b"0", b"late")
    later = bench.write(number, b"late", b"later")
    mode = bench.change(set_attributes=feed_pb2.SetAttributes(inode=number, mode=0o600))
    lost = bench.make(b"new", inner.create.inode, data=b"n")
    assert words(bench.commit(late, later, mode, lost)) == ["CONFLICT", "APPLIED", "APPLIED", "CONFLICT"]
    assert bench.tree() == {
        b"a": b"/",
        b"a/" + conflict_name(b"file", BOB, DAY_NS, late.id.random): b"later",
        b"a/" + conflict_name(b"new", BOB, DAY_NS, lost.id.random): b"n",
    }
    assert list_conflicts(bench.alice.writer.database)[0].wanted == b"a/b/new"


def test_a_link_outlives_the_removal_of_its_file(bench: Bench) -> None:
    """As `rsync --link-dest` and Sonarr make them. Later changes still name the removed file."""
    made = bench.make(b"download", writer=ALICE, mode=0o100600, data=b"film")
    old = made.create.inode
    bench.commit(made, bench.remove(1, b"download", old, writer=ALICE), writer=ALICE)

    def link(name: bytes) -> feed_pb2.TreeOperation:
        return bench.change(link=feed_pb2.Link(inode=old, parent=1, name=name))

    assert words(bench.commit(link(b"asked"), compare_and_set=True)) == ["MISSED"]
    assert words(bench.commit(link(b"film.partial"), link(b"second"), link(b"third"))) == ["APPLIED"] * 3
    later = bench.move(old, (1, b"film.partial"), (1, b"film")), bench.remove(1, b"third", old)
    assert words(bench.commit(*later, bench.remove(1, b"download", old))) == ["APPLIED", "APPLIED", "REFUSED"]
    assert bench.tree() == {b"film": b"film", b"second": b"film"}
    node = bench.alice.reader.tree.resolve(b"/media/film")
    assert (node.link_count, node.mode) == (2, 0o100600)


def test_an_edit_does_not_go_with_the_copy_for_a_link(bench: Bench) -> None:
    """`ln notes snap; edit notes; rm snap`, while the owner removes the notes."""
    made = bench.make(b"notes", writer=ALICE, mode=0o100600, data=b"old")
    old = made.create.inode
    bench.commit(made, bench.remove(1, b"notes", old, writer=ALICE), writer=ALICE)
    link = bench.change(link=feed_pb2.Link(inode=old, parent=1, name=b"snap"))
    outcomes = bench.commit(link, bench.write(old, b"old", b"new"), bench.remove(1, b"snap", old))
    assert words(outcomes) == ["APPLIED", "CONFLICT", "APPLIED"]
    assert bench.tree() == {outcomes[1].name: b"new"}
    assert bench.alice.reader.tree.resolve(b"/media/" + outcomes[1].name).mode == 0o100600, "it stays private"


def test_a_link_brings_no_removed_file_back_for_a_writer_who_may_not_read(bench: Bench) -> None:
    made = bench.make(b"secret", writer=ALICE, data=b"secret")
    bench.commit(made, bench.remove(1, b"secret", made.create.inode, writer=ALICE), writer=ALICE)
    datastores.grant(bench.alice.writer, b"/media", [feed_pb2.WRITE], "carol@media.collective")
    carol = "carol.media.collective"
    link = bench.change(carol, link=feed_pb2.Link(inode=made.create.inode, parent=1, name=b"mine"))
    assert words(bench.commit(link, writer=carol)) == ["REFUSED"]
    assert not bench.tree()


def test_within_one_batch_the_earlier_changes_count(bench: Bench) -> None:
    """A folder removed by the same batch is gone for what follows; a name freed by it is free."""
    folder = bench.make(b"d", mode=FOLDER)
    again = bench.make(b"d", data=b"file now")
    inside = bench.make(b"x", folder.create.inode, data=b"x")
    outcomes = bench.commit(folder, bench.remove(1, b"d", folder.create.inode), again, inside)
    assert words(outcomes) == ["APPLIED", "APPLIED", "APPLIED", "CONFLICT"]
    assert bench.tree() == {b"d": b"file now", conflict_name(b"x", BOB, DAY_NS, inside.id.random): b"x"}


def test_stale_removals_and_moves_are_refused(bench: Bench) -> None:
    """Nobody removes or moves what is not any more what he saw."""
    made, other = bench.make(b"one", data=b"1"), bench.make(b"two", mode=FOLDER)
    bench.commit(made, other)
    number, folder = made.create.inode, other.create.inode
    bench.commit(bench.move(number, (1, b"one"), (folder, b"uno"), writer=ALICE), writer=ALICE)
    changed = bench.remove(folder, b"uno", number)
    changed.expectations.add().content.CopyFrom(
        feed_pb2.ExpectedContent(inode=number, inline_hash=token_of(inline(b"0")))
    )
    refused = [
        bench.remove(1, b"one", number),
        bench.move(number, (1, b"one"), (1, b"elsewhere")),
        bench.remove(1, b"two", folder),
        bench.move(folder, (1, b"two"), (folder, b"inside itself")),
        changed,
        bench.change(set_attributes=feed_pb2.SetAttributes(inode=1 << 30, mode=0o600)),
        bench.change(set_xattr=feed_pb2.SetXattr(inode=1 << 30, name=b"user.x")),
        bench.change(link=feed_pb2.Link(inode=1 << 30, parent=1, name=b"hard")),
    ]
    outcomes = bench.commit(*refused)
    assert words(outcomes) == ["REFUSED"] * len(refused)
    assert all(outcome.reason and outcome.errno for outcome in outcomes)
    assert outcomes[2].errno == errno.ENOTEMPTY
    assert outcomes[3].errno == errno.EINVAL
    assert bench.position is None
    assert bench.tree() == {b"two": b"/", b"two/uno": b"1"}


def test_a_rename_does_not_replace_what_its_writer_never_saw(bench: Bench) -> None:
    """The target was taken, or changed since: the moved file gets the conflict name."""
    a, b = bench.make(b"a", data=b"A"), bench.make(b"b", data=b"B")
    bench.commit(a, b)
    over = bench.move(a.create.inode, (1, b"a"), (1, b"b"))
    (outcome,) = bench.commit(over)
    kept = conflict_name(b"b", BOB, DAY_NS, over.id.random)
    assert (outcome.outcome, outcome.name) == (submit_pb2.CONFLICT, kept)
    assert bench.tree() == {b"b": b"B", kept: b"A"}
    bench.commit(bench.write(b.create.inode, b"B", b"B2", writer=ALICE), writer=ALICE)
    save = bench.move(a.create.inode, (1, kept), (1, b"b"), replaced_inode=b.create.inode)
    save.expectations.add().content.CopyFrom(
        feed_pb2.ExpectedContent(inode=b.create.inode, inline_hash=token_of(inline(b"B")))
    )
    assert words(bench.commit(save)) == ["CONFLICT"]
    assert sorted(bench.tree().values()) == [b"A", b"B2"]
    fine = bench.make(b"tmp", data=b"new")
    replace = bench.move(fine.create.inode, (1, b"tmp"), (1, b"b"), replaced_inode=b.create.inode)
    assert words(bench.commit(fine, replace)) == ["APPLIED"] * 2
    assert bench.tree()[b"b"] == b"new"


def test_exact_changes_are_told_and_not_done(bench: Bench) -> None:
    """Each with the error number that a file system gives, and the tree as it was."""
    made, folder = bench.make(b"there", data=b"1"), bench.make(b"folder", mode=FOLDER)
    inside = bench.make(b"x", folder.create.inode)
    assert words(bench.commit(made, folder, inside, compare_and_set=True)) == ["APPLIED"] * 3
    before = bench.tree()
    number = made.create.inode
    missed = {
        errno.EEXIST: bench.make(b"there"),
        errno.ENOENT: bench.make(b"x", 1 << 30),
        errno.ENOTEMPTY: bench.remove(1, b"folder", folder.create.inode),
        errno.ESTALE: bench.write(number, b"0", b"2"),
        errno.ENOTDIR: bench.make(b"x", number),
        errno.EINVAL: bench.move(folder.create.inode, (1, b"folder"), (folder.create.inode, b"y")),
    }
    outcomes = bench.commit(*missed.values(), compare_and_set=True)
    assert words(outcomes) == ["MISSED"] * len(missed)
    assert [outcome.errno for outcome in outcomes] == list(missed)
    assert bench.tree() == before
    assert list_conflicts(bench.alice.writer.database) == []


def test_rights_are_judged_where_it_is_committed(bench: Bench) -> None:
    """Without DELETE bob may remove his own and not alice's; without WRITE nothing; a stranger's ids are refused."""
    alice = bench.alice
    carol = "carol.media.collective"
    bench.numbers[carol] = iter(inode_numbers.lease_numbers(alice.writer, bench.store.feed_id, carol, 1))
    hers = bench.make(b"hers", writer=ALICE, data=b"a")
    bench.commit(hers, writer=ALICE)
    outcomes = bench.commit(bench.make(b"no", writer=carol), writer=carol)
    assert (words(outcomes), outcomes[0].errno) == (["REFUSED"], errno.EACCES)
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "carol@media.collective")
    own = bench.make(b"own", writer=carol)
    assert words(bench.commit(own, writer=carol)) == ["APPLIED"]
    number = hers.create.inode
    outcomes = bench.commit(
        bench.write(number, b"a", b"b", writer=carol),
        bench.remove(1, b"hers", number, writer=carol),
        bench.move(number, (1, b"hers"), (1, b"away"), writer=carol),
        bench.move(own.create.inode, (1, b"own"), (1, b"hers"), writer=carol, replaced_inode=number),
        writer=carol,
    )
    outcomes += bench.commit(
        bench.move(own.create.inode, (1, b"own"), (1, b"mine"), writer=carol),
        bench.remove(1, b"mine", own.create.inode, writer=carol),
        writer=carol,
    )
    assert words(outcomes) == ["APPLIED", "REFUSED", "REFUSED", "REFUSED", "APPLIED", "APPLIED"]
    assert bench.tree() == {b"hers": b"b"}
    assert words(bench.commit(bench.make(b"x"), writer=carol)) == ["REFUSED"]


def test_rights_in_a_folder_end_at_the_folder(bench: Bench) -> None:
    """A grant on a folder inside counts there and below, and follows the folder's path, not its inode."""
    carol = "carol.media.collective"
    bench.numbers[carol] = iter(inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, carol, 1))
    kids = bench.make(b"kids", writer=ALICE, mode=FOLDER)
    bench.commit(kids, writer=ALICE)
    with pytest.raises(Refused):
        datastores.grant(bench.alice.writer, b"/media/kids", [feed_pb2.READ], "carol@media.collective")
    grant = datastores.grant(bench.alice.writer, b"/media/kids", [feed_pb2.WRITE], "carol@media.collective")
    assert grant.path == b"/media/kids"
    stored = feed_pb2.Grant.FromString(
        bench.alice.database.rows("SELECT grant_ FROM grants WHERE id = ?", grant.id)[0][0]
    )  # type: ignore[arg-type]
    assert stored.path == b"/media", "the public feed tells no folder"
    folder = kids.create.inode
    deep = bench.make(b"deep", folder, writer=carol, mode=FOLDER)
    outcomes = bench.commit(
        bench.make(b"outside", writer=carol),
        deep,
        bench.make(b"inside", deep.create.inode, writer=carol),
        bench.move(deep.create.inode, (folder, b"deep"), (1, b"out"), writer=carol),
        writer=carol,
    )
    assert words(outcomes) == ["REFUSED", "APPLIED", "APPLIED", "REFUSED"]
    bench.commit(bench.move(folder, (1, b"kids"), (1, b"grown-ups"), writer=ALICE), writer=ALICE)
    assert words(bench.commit(bench.make(b"late", folder, writer=carol), writer=carol)) == ["REFUSED"]


def test_numbers_belong_to_whom_they_were_leased(bench: Bench) -> None:
    """bob cannot create under alice's number, nor under one never leased; leases never overlap and end somewhere."""
    stolen = bench.make(b"x")
    stolen.create.inode = bench.number(ALICE)
    wild = bench.make(b"y")
    wild.create.inode = 1 << 39
    assert words(bench.commit(stolen, wild)) == ["REFUSED"] * 2
    one, two = (inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, BOB, 1) for _ in range(2))
    assert len(one) == len(two) == BLOCK_COUNT
    assert not set(one) & set(two)
    for _ in range(61):  # with the bench's own block 64, and nothing made in any
        inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, BOB, 1)
    with pytest.raises(Full):
        inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, BOB, 1)


def test_versions_come_with_their_layouts(bench: Bench) -> None:
    """A content in chunks is refused without its layout; with it, the writer holds it by the entry."""
    made = bench.make(b"film")
    made.create.content.CopyFrom(feed_pb2.Content(size_bytes=9_000_000, version_id=b"v" * 16))
    assert words(bench.commit(made)) == ["REFUSED"]
    layout = feed_pb2.Layout(
        version_id=b"v" * 16,
        size_bytes=9_000_000,
        chunk_size_bytes=1 << 23,
        pages=[b"p" * 32],
        key_pages=[b"k" * 32],
        members=["mallory.media.collective"],
    )
    staged = submit_pb2.StagedOperation(operation=made, layout=layout, pages=[b"page"], key_pages=[b"key page"])
    outcomes, _ = commit_operations(
        bench.alice.writer,
        bench.store.feed_id,
        [staged],
        actor_domain=BOB,
        now=bench.federation.clock.wall(),
        compare_and_set=False,
    )
    assert words(outcomes) == ["APPLIED"]
    assert bench.alice.reader.placed_members(bench.store.feed_id, b"v" * 16) == [BOB, ALICE]
    assert bench.alice.reader.holders(bench.store.feed_id, b"v" * 16) == [BOB]
    assert bench.alice.reader.page(b"k" * 32) == b"key page"
    holdings.hold(bench.alice.writer, bench.store.feed_id, [b"v" * 16])
    assert bench.alice.reader.holders(bench.store.feed_id, b"v" * 16) == [BOB, ALICE]
    copied = bench.make(b"copy")
    copied.create.content.CopyFrom(made.create.content)
    assert words(bench.commit(copied)) == ["APPLIED"]


@pytest.mark.parametrize("name", [b"a", b"a.tar.gz", b".hidden", b"x" * 255, "ö".encode() * 127, b"n." + b"e" * 250])
def test_conflict_names_fit(name: bytes) -> None:
    """At most 255 bytes, the extension kept, no character cut in two."""
    made = conflict_name(name, BOB, DAY_NS, b"\x1f\x3a" * 8)
    assert b" (conflict bob 2026-11-23 1f3a)" in made
    assert len(made) <= 255
    made.decode()


def test_every_number_that_a_change_names_is_judged() -> None:
    """Each field of a change or an expectation that holds an inode number."""
    change = feed_pb2.TreeOperation.DESCRIPTOR.oneofs_by_name["change"]
    kinds = [field.message_type for field in change.fields if field.name != "forget"]  # nobody hands that in
    kinds += [feed_pb2.ExpectedLink.DESCRIPTOR, feed_pb2.ExpectedContent.DESCRIPTOR]
    found = {
        type_._concrete_class: {name for name in type_.fields_by_name if "inode" in name or "parent" in name}
        for type_ in kinds
    }
    assert {kind: set(names) for kind, names in NUMBER_FIELDS.items()} == found


def test_who_may_not_write_learns_nothing_from_the_refusal(bench: Bench) -> None:
    """One answer, whether the name, folder, file or content he names is there or not; and nothing is noted of it."""
    (folder,) = [bench.make(b"folder", writer=ALICE, mode=FOLDER)]
    there = bench.make(b"there", folder.create.inode, writer=ALICE, data=b"secret")
    assert words(bench.commit(folder, there, writer=ALICE)) == ["APPLIED"] * 2
    carol = "carol.media.collective"
    guesses: list[dict[str, object]] = []
    for parent in (1, folder.create.inode, there.create.inode, 9_999_999):
        for name in (b"folder", b"there", b"nothing"):
            guesses.append({"create": feed_pb2.Create(parent=parent, name=name, inode=5_000_000, mode=FILE)})
            guesses.append({"unlink": feed_pb2.Unlink(parent=parent, name=name, inode=there.create.inode)})
    for inode in (folder.create.inode, there.create.inode, 9_999_999):
        guesses.append({"set_content": feed_pb2.SetContent(inode=inode, content=inline(b"x"))})
        guesses.append({"set_attributes": feed_pb2.SetAttributes(inode=inode, mode=0o600)})
        version = feed_pb2.Content(size_bytes=9, version_id=os.urandom(16))
        guesses.append({"set_content": feed_pb2.SetContent(inode=inode, content=version)})
    for compare_and_set in (True, False):
        changes = [bench.change(carol, **guess) for guess in guesses]
        answers = {
            answer.SerializeToString()
            for answer in bench.commit(*changes, writer=carol, compare_and_set=compare_and_set)
        }
        assert len(answers) == 1, answers
    assert bench.alice.database.row("SELECT 1 FROM name_detours") is None


def test_the_next_content_of_a_file_is_offered_to_those_that_have_it(bench: Bench) -> None:
    """With how much of it they lack: one chunk of a large file that was edited."""
    asked = []

    def choose(*about: object, earlier: Mapping[str, int]) -> Sequence[str]:
        asked.append(earlier)
        return [BOB, "carol.media.collective"]

    chunks = [ChunkReference(os.urandom(32), 8 << 20) for _ in range(600)]
    made = bench.make(b"image")
    changed = bench.change(set_content=feed_pb2.SetContent(inode=made.create.inode))
    for operation, content in ((made, made.create.content), (changed, changed.set_content.content)):
        pages = [encode_page(chunks[:512]), encode_page(chunks[512:])]
        layout = a_layout(600 * (8 << 20), pages=[page_name(page) for page in pages], key_pages=[bytes(32), bytes(32)])
        content.CopyFrom(feed_pb2.Content(size_bytes=layout.size_bytes, version_id=layout.version_id))
        staged = submit_pb2.StagedOperation(operation=operation, layout=layout, pages=pages, key_pages=[b"", b""])
        outcomes, _ = commit_operations(
            bench.alice.writer,
            bench.store.feed_id,
            [staged],
            actor_domain=BOB,
            now=bench.federation.clock.wall(),
            compare_and_set=False,
            choose_members=choose,
        )
        assert words(outcomes) == ["APPLIED"]
        chunks[5] = ChunkReference(os.urandom(32), 8 << 20)
    chunk_bytes = encrypted_size(8 << 20)
    assert asked == [{}, {BOB: chunk_bytes, "carol.media.collective": 600 * chunk_bytes}], "carol has nothing of it yet"


def test_a_version_id_that_is_known_is_no_new_content(bench: Bench) -> None:
    """Who may write in one folder names another file's version, with a layout of his own: its copies stay where they
    are, and count as before."""
    folder = bench.make(b"bobs", writer=ALICE, mode=FOLDER)
    bench.commit(folder, writer=ALICE)
    datastores.grant(bench.alice.writer, b"/media/bobs", [feed_pb2.WRITE], "carol@media.collective")

    def with_version(writer: str, parent: int, name: bytes, layout: feed_pb2.Layout) -> submit_pb2.StagedOperation:
        made = bench.make(name, parent, writer=writer)
        made.create.content.CopyFrom(feed_pb2.Content(size_bytes=layout.size_bytes, version_id=layout.version_id))
        return submit_pb2.StagedOperation(operation=made, layout=layout, pages=[b"page"])

    def commit(writer: str, staged: submit_pb2.StagedOperation) -> list[str]:
        outcomes, _ = commit_operations(
            bench.alice.writer,
            bench.store.feed_id,
            [staged],
            actor_domain=writer,
            now=bench.federation.clock.wall(),
            compare_and_set=True,
        )
        return words(outcomes)

    film = a_layout()
    assert commit(ALICE, with_version(ALICE, 1, b"film", film)) == ["APPLIED"]
    before = bench.alice.reader.placed_members(bench.store.feed_id, film.version_id)
    carol = "carol.media.collective"
    bench.numbers[carol] = iter(inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, carol, 1))
    other = a_layout(version_id=film.version_id)
    for layout in (film, other):
        assert commit(carol, with_version(carol, folder.create.inode, b"mine", layout)) == ["REFUSED"]
    without = with_version(carol, folder.create.inode, b"mine", film)
    without.ClearField("layout")
    del without.pages[:]
    assert commit(carol, without) == ["REFUSED"], "she may not read it"
    assert commit(BOB, with_version(BOB, 1, b"other", other)) == ["REFUSED"]
    assert commit(BOB, with_version(BOB, 1, b"copy", film)) == ["APPLIED"], "the same content, of who may read it"
    assert commit(carol, with_version(carol, folder.create.inode, b"new", a_layout())) == ["APPLIED"]
    assert bench.alice.reader.placed_members(bench.store.feed_id, film.version_id) == before


def test_a_conflict_does_not_excuse_a_number_that_was_not_leased(bench: Bench) -> None:
    """It may be another member's; the highest would leave the DataStore without numbers for good."""
    bench.commit(bench.make(b"taken"))
    for number in (MAX_NUMBER - 1, bench.number(ALICE)):
        create = feed_pb2.Create(parent=1, name=b"taken", inode=number, mode=FILE)
        outcomes = bench.commit(bench.change(create=create))
        assert inode_numbers.lease_numbers(bench.alice.writer, bench.store.feed_id, ALICE, 1)
        assert words(outcomes) == ["REFUSED"]
    assert list(bench.tree()) == [b"taken"]


@pytest.mark.parametrize("change", ["remove", "replace it", "replace another"])
def test_a_change_that_follows_a_conflict_name_spares_a_content_that_it_did_not_expect(
    bench: Bench, change: str
) -> None:
    """bob's file was kept under a conflict name; alice edits what he then removes or replaces, unaware of her."""
    other, fresh, kept = (bench.make(name, data=b"old") for name in (b"other", b"fresh", b"taken"))
    bench.commit(bench.make(b"taken", writer=ALICE), writer=ALICE)
    assert words(bench.commit(other, fresh, kept)) == ["APPLIED", "APPLIED", "CONFLICT"]
    edited = other.create.inode if change == "replace another" else kept.create.inode
    bench.commit(bench.write(edited, b"old", b"hers", writer=ALICE), writer=ALICE)
    operation = {
        "remove": bench.remove(1, b"taken", edited),
        "replace it": bench.move(fresh.create.inode, (1, b"fresh"), (1, b"taken"), replaced_inode=edited),
        "replace another": bench.move(kept.create.inode, (1, b"taken"), (1, b"other"), replaced_inode=edited),
    }[change]
    operation.expectations.add(content=feed_pb2.ExpectedContent(inode=edited, inline_hash=token_of(inline(b"old"))))
    assert words(bench.commit(operation)) == ["REFUSED" if change == "remove" else "CONFLICT"]
    assert b"hers" in bench.tree().values()


def test_a_name_that_a_datastore_took_meanwhile_is_a_conflict(bench: Bench) -> None:
    """The DataStore would hide what is put there; a folder on the way to it hides only a file."""
    for path in (b"/media/kids", b"/media/old/films"):
        datastores.create_datastore(bench.alice.writer, path, 0, 0, {})
    folder, file = bench.make(b"kids", mode=FOLDER), bench.make(b"file", data=b"moved")
    inside = bench.make(b"film", folder.create.inode, data=b"inside")
    move = bench.move(file.create.inode, (1, b"file"), (1, b"old"))
    outcomes = bench.commit(folder, inside, file, move, bench.make(b"old", mode=FOLDER))
    assert {b"inside", b"moved"} <= set(bench.tree().values())
    assert words(outcomes) == ["CONFLICT", "APPLIED", "APPLIED", "CONFLICT", "APPLIED"]


def test_a_new_folder_hides_no_new_file_beside_it_from_media_servers(bench: Bench) -> None:
    folders = ChangedFolders(bench.alice.reader)
    folders.next()
    bench.commit(bench.make(b"one", mode=FOLDER))
    assert [folder.own_path for folder in folders.next()] == [b"/media/one"]
    bench.commit(bench.make(b"two", mode=FOLDER), bench.make(b"film", data=b"x"))
    assert b"/media" in [folder.own_path for folder in folders.next()]
    gone = bench.alice.reader.tree.resolve(b"/media/film").number
    bench.commit(bench.make(b"three", mode=FOLDER), bench.remove(1, b"film", gone))
    assert b"/media" in [folder.own_path for folder in folders.next()]


@pytest.mark.parametrize("into_it", [True, False])
def test_a_new_folder_hides_no_rename_from_media_servers(bench: Bench, into_it: bool) -> None:
    film, folder = bench.make(b"Am\xe9lie", data=b"x"), bench.make(b"new", mode=FOLDER)
    bench.commit(film)
    folders = ChangedFolders(bench.alice.reader)
    folders.next()
    move = bench.move(film.create.inode, (1, b"Am\xe9lie"), (folder.create.inode if into_it else 1, b"Amelie"))
    folder.time_nanoseconds = move.time_nanoseconds = DAY_NS + 1
    bench.commit(folder, move)
    assert sorted(folder.own_path for folder in folders.next()) == [b"/media", b"/media/new"]
    later = bench.make(b"later", mode=FOLDER)
    later.time_nanoseconds = DAY_NS + 2
    bench.commit(later)
    assert [folder.own_path for folder in folders.next()] == [b"/media/later"]


def test_media_servers_hear_of_a_folder_whose_time_has_stayed(bench: Bench) -> None:
    """As after rsync, which sets it back."""
    film, folder = bench.make(b"film", data=b"x"), bench.make(b"seen", mode=FOLDER)
    move = bench.move(film.create.inode, (1, b"film"), (folder.create.inode, b"film"))
    film.time_nanoseconds = folder.time_nanoseconds = move.time_nanoseconds = DAY_NS + 1
    bench.commit(film, folder)
    folders = ChangedFolders(bench.alice.reader)
    folders.next()
    bench.commit(move)
    assert sorted(folder.own_path for folder in folders.next()) == [b"/media", b"/media/seen"]


def test_media_servers_hear_of_a_datastore_that_comes_or_goes_with_a_right(bench: Bench) -> None:
    federation, carol = bench.federation, "carol@media.collective"
    federation.sync()
    folders = ChangedFolders(federation.catalogs["carol"].reader)
    assert folders.next() == []
    datastores.grant(bench.alice.writer, b"/media", [feed_pb2.READ], carol)
    federation.sync()
    assert folders.next() == [(b"/media", b"/media")]
    assert folders.next() == []
    revoke(bench.alice.writer, b"/media", [], carol, now=federation.clock.wall())
    federation.sync()
    assert folders.next() == [(b"/media", b"/media")]


def test_the_path_of_a_datastore_hides_no_file(bench: Bench) -> None:
    """Who sees the file is refused; carol does not, and hers stands beside it."""
    bench.commit(bench.make(b"notes", data=b"text"))
    datastores.create_datastore(bench.federation.catalogs["carol"].writer, b"/media/notes/hers", 0, 0, {})
    bench.federation.sync()
    tree = bench.alice.reader.tree
    assert tree.resolve(b"/media/notes").size_bytes == 4
    assert tree.resolve(tree.shown_path(bench.alice.reader.datastores()[-1])).owner == "carol.media.collective"
    with pytest.raises(Conflict, match="/media/notes is a file"):
        datastores.create_datastore(bench.alice.writer, b"/media/notes/old/mine", 0, 0, {})


def test_only_names_on_the_way_to_a_nested_datastore_lay_the_tree_out_anew(bench: Bench) -> None:
    """Also the name with which the DataStore gives way to a file."""
    notes, beside = bench.make(b"notes"), bench.make(b"notes@carol.media.collective")
    bench.commit(notes, beside)
    datastores.create_datastore(bench.federation.catalogs["carol"].writer, b"/media/notes/hers", 0, 0, {})
    bench.federation.sync()
    reader = bench.alice.reader
    joined, nested = reader.counters().joined, reader.datastores()[-1]
    bench.commit(bench.make(b"other"))
    assert reader.counters().joined == joined
    bench.alice.writer.append_store(
        bench.store.feed_id, operations=[bench.remove(1, beside.create.name, beside.create.inode)]
    )
    assert reader.counters().joined > joined
    assert reader.tree.shown_path(nested).startswith(b"/media/notes@carol")
    bench.commit(bench.move(notes.create.inode, (1, b"notes"), (1, b"moved")))
    assert reader.tree.shown_path(nested).startswith(b"/media/notes/")


def test_a_long_chain_of_conflict_files_keeps_every_save(bench: Bench) -> None:
    """alice edits each conflict file before bob's next save arrives."""
    made = bench.make(b"text", data=b"0")
    bench.commit(made)
    for save in range(8):
        (name,) = (name for name, data in bench.tree().items() if data == b"%d" % save)
        number = bench.alice.reader.tree.resolve(b"/media/" + name).number
        bench.commit(bench.write(number, b"%d" % save, b"hers", writer=ALICE), writer=ALICE)
        bench.commit(bench.write(made.create.inode, b"%d" % save, b"%d" % (save + 1)))
    assert sorted(bench.tree().values()) == [b"8", *[b"hers"] * 8]


def link_as(bench: Bench, inode: int, name: bytes, writer: str = BOB) -> feed_pb2.TreeOperation:
    return bench.change(writer, link=feed_pb2.Link(inode=inode, parent=1, name=name))


def read_mail(bench: Bench) -> int:
    """The inode of a file that alice has renamed from `new` to `cur`."""
    made = bench.make(b"new", writer=ALICE, data=b"mail")
    bench.commit(made, bench.move(made.create.inode, (1, b"new"), (1, b"cur"), writer=ALICE), writer=ALICE)
    return made.create.inode


def test_a_change_whose_result_holds_is_applied_once(bench: Bench) -> None:
    """Both homes mark a mail as read."""
    mail = read_mail(bench)
    same = [bench.move(mail, (1, b"new"), (1, b"cur"))]
    assert words(bench.commit(*same, compare_and_set=True)) == ["MISSED"], "a waiting program may want a lock"
    assert words(bench.commit(*same)) == ["APPLIED"]
    assert (bench.tree(), list_conflicts(bench.alice.writer.database)) == ({b"cur": b"mail"}, [])
    bench.commit(bench.move(mail, (1, b"cur"), (1, b"new"), writer=ALICE), writer=ALICE)
    assert words(bench.commit(*same)) == ["APPLIED"]
    assert bench.tree() == {b"new": b"mail"}


def test_the_same_link_does_not_cost_a_file_its_last_name(bench: Bench) -> None:
    mail = read_mail(bench)
    bench.commit(link_as(bench, mail, b"cur"))
    bench.commit(bench.remove(1, b"cur", mail))
    assert list(bench.tree().values()) == [b"mail"]


def test_only_the_same_file_at_the_wanted_name_is_the_same_result(bench: Bench) -> None:
    mail, other = read_mail(bench), bench.make(b"other", data=b"other")
    exchange = bench.move(mail, (1, b"new"), (1, b"cur"), flags=RENAME_EXCHANGE)
    outcomes = bench.commit(other, exchange, bench.remove(1, b"other", mail), link_as(bench, mail, b"other"))
    assert words(outcomes) == ["APPLIED", "REFUSED", "REFUSED", "CONFLICT"]
    probe = bench.move(mail, (1, b"cur"), (1, b"cur"))
    probe.expectations.add(link=feed_pb2.ExpectedLink(parent=1, name=b"other"))
    assert words(bench.commit(probe)) == ["REFUSED"]


@pytest.mark.parametrize("right", [feed_pb2.READ, feed_pb2.WRITE])
def test_a_result_that_holds_is_told_only_with_read_and_write(bench: Bench, right: feed_pb2.Right) -> None:
    mail, carol = read_mail(bench), "carol.media.collective"
    datastores.grant(bench.alice.writer, b"/media", [right], "carol@media.collective")
    move = bench.move(mail, (1, b"new"), (1, b"cur"), writer=carol)
    for guess in (move, bench.remove(1, b"new", mail, writer=carol), link_as(bench, mail, b"cur", carol)):
        assert words(bench.commit(guess, writer=carol)) != ["APPLIED"]


@pytest.mark.parametrize("is_time_first", [False, True])
@pytest.mark.parametrize(("mode", "of_file"), [(0o600, 0o600), (0o666, 0o644)])
def test_a_conflict_copy_gets_its_time_and_mode_and_the_file_is_not_opened(
    bench: Bench, is_time_first: bool, mode: int, of_file: int
) -> None:
    """A program sets the time after closing the file, or before: then the content follows with that time."""
    made = bench.make(b"song", data=b"0")
    number = made.create.inode
    bench.commit(made)
    bench.commit(bench.write(number, b"0", b"a", writer=ALICE), writer=ALICE)
    write = bench.write(number, b"0", b"b")
    touch = bench.change(set_attributes=feed_pb2.SetAttributes(inode=number, mtime_nanoseconds=2001))
    chmod = bench.change(set_attributes=feed_pb2.SetAttributes(inode=number, mode=mode))
    write.set_content.mtime_nanoseconds = 2001 if is_time_first else DAY_NS
    passing = bench.change(set_attributes=feed_pb2.SetAttributes(inode=number, mode=0o400))
    bench.commit(*([touch, write] if is_time_first else [write, touch]), passing, chmod)
    resolve = bench.alice.reader.tree.resolve
    file, copy = resolve(b"/media/song"), resolve(b"/media/" + conflict_name(b"song", BOB, DAY_NS, write.id.random))
    assert (file.mtime_ns, file.mode & 0o777) == (DAY_NS, of_file)
    assert (copy.mtime_ns, copy.mode & 0o777) == (2001, mode)
    bench.commit(bench.change(set_attributes=touch.set_attributes))
    assert resolve(b"/media/song").mtime_ns == 2001, "by now bob may have seen her content"


def test_a_change_has_an_id_of_its_sender_and_counts_once(bench: Bench) -> None:
    """With another's id, a writer could keep that member's change from being applied."""
    foreign, short, twice = bench.make(b"foreign"), bench.make(b"short"), bench.make(b"twice")
    foreign.id.writer, short.id.random = ALICE, b"short"
    assert words(bench.commit(foreign, short, twice, twice)) == ["REFUSED", "REFUSED", "APPLIED", "APPLIED"]
    assert bench.tree() == {b"twice": b""}


@pytest.mark.parametrize(
    ("source", "target", "flags", "replaced", "number"),
    [
        (b"file", b"other", RENAME_NO_REPLACE, b"other", errno.EEXIST),
        (b"file", b"empty", 0, b"empty", errno.EISDIR),
        (b"empty", b"file", 0, b"file", errno.ENOTDIR),
        (b"empty", b"full", 0, b"full", errno.ENOTEMPTY),
        (b"full", b"empty", 0, b"empty", 0),
        (b"file", b"missing", RENAME_EXCHANGE, b"other", errno.ENOENT),
        (b"file", b"other", RENAME_EXCHANGE, b"empty", errno.ESTALE),
        (b"file", b"full", RENAME_EXCHANGE, b"full", 0),
    ],
)
def test_a_rename_is_judged_as_rename_2_would(
    bench: Bench, source: bytes, target: bytes, flags: int, replaced: bytes, number: int
) -> None:
    modes = {b"file": FILE, b"other": FILE, b"empty": FOLDER, b"full": FOLDER}
    made = {name: bench.make(name, mode=mode) for name, mode in modes.items()}
    inodes = {name: operation.create.inode for name, operation in made.items()}
    bench.commit(*made.values(), bench.make(b"inside", inodes[b"full"]))
    before = bench.tree()
    rename = bench.move(inodes[source], (1, source), (1, target), flags=flags, replaced_inode=inodes[replaced])
    (outcome,) = bench.commit(rename, compare_and_set=True)
    assert (outcome.outcome, outcome.errno) == (submit_pb2.MISSED if number else submit_pb2.APPLIED, number)
    assert (bench.tree() == before) == bool(number)


def test_a_small_content_that_became_a_version_was_changed(bench: Bench) -> None:
    """A version and an inline content are told apart in both directions, and no write replaces the other unseen."""
    made = bench.make(b"notes", data=b"small")
    bench.commit(made)
    late = bench.write(made.create.inode, b"small", b"late")
    (version,) = put_versions(bench.alice, bench.store.feed_id, 1, [ALICE], inode=made.create.inode)
    assert words(bench.commit(late, compare_and_set=True)) == ["MISSED"]
    for data, outcome in ((b"first", "APPLIED"), (b"second", "MISSED")):
        write = bench.write(made.create.inode, b"", data)
        write.expectations[0].content.CopyFrom(feed_pb2.ExpectedContent(inode=made.create.inode, version_id=version))
        assert words(bench.commit(write, compare_and_set=True)) == [outcome]
