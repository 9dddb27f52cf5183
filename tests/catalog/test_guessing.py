"""What a member who may write and not read finds out by what his changes expect: nothing that he did not do himself."""

import errno

import pytest
from blake3 import blake3
from support.catalogs import TestFederation, operation_id, put

from collective.catalog import Catalog, datastores
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations
from collective.wire import feed_pb2, submit_pb2

BOB = "bob.media.collective"
Outcome = submit_pb2.OperationOutcome


class Guesser:
    """bob, who may write in one folder of alice's DataStore, or in all of it."""

    def __init__(self, federation: TestFederation, path: bytes, *rights: int) -> None:
        self.alice: Catalog = federation.catalogs["alice"]
        self.now = federation.clock.wall()
        datastores.create_datastore(self.alice.writer, b"/home", 0, 0, {})
        put(self.alice, b"/home/door-code", b"4711")
        put(self.alice, b"/home/for-bob/letter", b"dear")
        federation.add("bob")
        datastores.grant(self.alice.writer, path, list(rights), "bob@media.collective")
        self.store = self.alice.reader.datastores()[0].feed_id
        self.numbers = iter(inode_numbers.lease_numbers(self.alice.writer, self.store, BOB, 1000))

    def number(self, path: bytes) -> int:
        return self.alice.reader.tree.resolve(b"/home" + path).number

    def hand_in(self, *expectations: feed_pb2.Expectation, compare_and_set: bool = True, **change: object) -> Outcome:
        operation = feed_pb2.TreeOperation(id=operation_id(BOB), expectations=expectations, **change)  # type: ignore[arg-type]
        staged = [submit_pb2.StagedOperation(operation=operation)]
        (outcome,), _ = commit_operations(
            self.alice.writer, self.store, staged, actor_domain=BOB, now=self.now, compare_and_set=compare_and_set
        )
        return outcome

    def create(self, *expectations: feed_pb2.Expectation, name: bytes = b"", number: int = 0) -> Outcome:
        number = number or next(self.numbers)
        create = feed_pb2.Create(
            parent=self.number(b"/for-bob"), name=name or b"%d" % number, inode=number, mode=0o100644
        )
        return self.hand_in(*expectations, create=create)


def name(parent: int, called: bytes, inode: int = 0) -> feed_pb2.Expectation:
    return feed_pb2.Expectation(link=feed_pb2.ExpectedLink(parent=parent, name=called, inode=inode))


def content(inode: int, guess: bytes) -> feed_pb2.Expectation:
    return feed_pb2.Expectation(content=feed_pb2.ExpectedContent(inode=inode, inline_hash=blake3(guess).digest()))


@pytest.mark.parametrize("path", [b"/home/for-bob", b"/home"], ids=["in a folder", "everywhere"])
def test_right_and_wrong_guesses_are_answered_alike(federation: TestFederation, path: bytes) -> None:
    """Names, contents, and which inode numbers are in use."""
    bob = Guesser(federation, path, feed_pb2.WRITE)
    acceptor = bob.number(b"/door-code")
    answers = [
        bob.create(name(1, b"door-code")),
        bob.create(name(1, b"taxes")),
        bob.create(name(1, b"door-code", acceptor)),
        bob.create(content(acceptor, b"4711")),
        bob.create(content(acceptor, b"4712")),
        bob.create(content(bob.number(b"/for-bob/letter"), b"dear")),
        bob.create(content(9_999_999, b"4711")),
    ]
    assert {(one.outcome, one.reason, one.errno, one.name) for one in answers} == {
        (submit_pb2.MISSED, "the file was changed meanwhile", errno.ESTALE, b"")
    }
    in_use, unused = bob.create(number=acceptor), bob.create(number=9_999_999)
    assert in_use == unused
    assert in_use.outcome == submit_pb2.REFUSED


def test_a_number_elsewhere_is_none_under_a_name_of_his(federation: TestFederation) -> None:
    """Removing or moving it says no more than for a number that nothing has."""
    bob = Guesser(federation, b"/home/for-bob", feed_pb2.WRITE)
    folder = bob.number(b"/for-bob")
    for change in (
        lambda number: {"unlink": feed_pb2.Unlink(parent=folder, name=b"x", inode=number)},
        lambda number: {
            "rename": feed_pb2.Rename(inode=number, from_parent=folder, from_name=b"x", to_parent=folder, to_name=b"y")
        },
        lambda number: {"link": feed_pb2.Link(inode=number, parent=folder, name=b"x")},
        lambda number: {"set_xattr": feed_pb2.SetXattr(inode=number, name=b"user.x", value=b"x")},
    ):
        assert bob.hand_in(**change(bob.number(b"/door-code"))) == bob.hand_in(**change(9_999_999))


def test_a_file_is_kept_beside_without_telling_what_it_is_called(federation: TestFederation) -> None:
    """As for honest homes whose right to read ended: the content is not lost."""
    bob = Guesser(federation, b"/home", feed_pb2.WRITE)
    letter = bob.number(b"/for-bob/letter")
    new = feed_pb2.SetContent(inode=letter, content=feed_pb2.Content(size_bytes=4, inline=b"dear"))
    kept = bob.hand_in(content(letter, b"dear"), compare_and_set=False, set_content=new)
    assert (kept.outcome, kept.name) == (submit_pb2.CONFLICT, b"")
    names = [called for called, _ in bob.alice.reader.tree.list(bob.alice.reader.tree.resolve(b"/home/for-bob").ino)]
    assert len(names) == 2


def test_what_he_did_himself_he_may_build_upon(federation: TestFederation) -> None:
    """A drop box works as before: a name that is free, and his own file as he left it."""
    bob = Guesser(federation, b"/home/for-bob", feed_pb2.WRITE)
    folder, number = bob.number(b"/for-bob"), next(bob.numbers)
    assert bob.create(name(folder, b"mine"), name=b"mine", number=number).outcome == submit_pb2.APPLIED
    for before, after in ((b"", b"one"), (b"one", b"two")):
        new = feed_pb2.SetContent(inode=number, content=feed_pb2.Content(size_bytes=len(after), inline=after))
        assert bob.hand_in(content(number, before), set_content=new).outcome == submit_pb2.APPLIED
    put(bob.alice, b"/home/for-bob/mine", b"hers")
    new = feed_pb2.SetContent(inode=number, content=feed_pb2.Content(size_bytes=1, inline=b"3"))
    assert bob.hand_in(content(number, b"hers"), set_content=new).outcome == submit_pb2.MISSED


def test_a_reader_is_told_all_of_it(federation: TestFederation) -> None:
    bob = Guesser(federation, b"/home", feed_pb2.READ, feed_pb2.WRITE)
    acceptor = bob.number(b"/door-code")
    assert bob.create(name(1, b"taxes"), content(acceptor, b"4711")).outcome == submit_pb2.APPLIED
    assert bob.create(content(acceptor, b"4712")).reason == "the file was changed meanwhile"
