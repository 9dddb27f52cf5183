"""Members ask alice's home whatever comes to their minds, and learn nothing of what they may not read.

Two homes are asked the same. They differ in what is hidden alone: the name and content of a file, and whether another
one is still there. Who may read tells them apart at once; everybody else gets the same answers from both, down to the
last word of an error.
"""

import asyncio
import itertools
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from blake3 import blake3
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st
from support.catalogs import FEDERATION, TestFederation, commit_path, operation_id, put, put_versions
from support.laws import law
from support.memory import folder_in_memory
from support.writing import SYSTEM, World

from collective.catalog import datastores
from collective.catalog.commit import inode_numbers
from collective.catalog.rights import revoke
from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, NotFound
from collective.identity import ComponentKind, PeerIdentity, generate_signing_key
from collective.net.methods import Caller, Handler
from collective.transfer.api.federation import FederationService, for_member
from collective.transfer.nodes.relay import RelayService
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.transfer.writes.reservation_service import ReservationService
from collective.wire import control_pb2, feed_pb2, submit_pb2

R, W, D = feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE
MEMBERS = ("nobody", "writer", "former", "reader")
NAMES = [b"taxes", b"letters", b"mine", b"open", b"secret", b""]
CONTENTS = [b"4711", b"4712", b""]
Answer = tuple[object, ...]


class Home:
    """alice's, with `hidden` as the name and content of a file in a folder that nobody but the reader may look into."""

    def __init__(self, folder: Path, hidden: tuple[bytes, bytes], *, is_more_there: bool) -> None:
        self.federation = TestFederation(folder)
        self.alice = World(self.federation).add("alice")
        catalog = self.catalog = self.alice.catalog
        for name in MEMBERS:
            self.federation.add(name)
        self.store = datastores.create_datastore(catalog.writer, b"/home", 0, 1, {}).feed_id
        put(catalog, b"/home/open/first", b"hello")
        put(catalog, b"/home/secret/" + hidden[0], hidden[1])
        put(catalog, b"/home/secret/more")
        (self.version,) = put_versions(catalog, self.store, 1, [self.alice.domain])
        if not is_more_there:
            commit_path(catalog, operation_id(), control_pb2.RemovePath(path=b"/home/secret/more"), "")
            self.version = bytes(16)
        datastores.grant(catalog.writer, b"/home", [R], "former@media.collective")
        for name in ("writer", "former", "reader"):
            datastores.grant(catalog.writer, b"/home/open", [W, D], f"{name}@media.collective")
        datastores.grant(catalog.writer, b"/home", [R], "reader@media.collective")
        self.federation.sync()
        revoke(catalog.writer, b"/home", [R], "former@media.collective", now=self.federation.clock.wall())
        self.first_numbers = {
            name: inode_numbers.lease_numbers(catalog.writer, self.store, f"{name}.media.collective", 1).start
            for name in MEMBERS
        }
        nodes: Any = SimpleNamespace(
            all=list, likeliest_first=list, locations_to_read=list, all_read_many_layouts=lambda: False
        )
        tickets = TicketIssuer(self.alice.domain, generate_signing_key(), SYSTEM)
        unused: Any = None
        copies = ReplicaReceiver(catalog, nodes, tickets, lambda: 0)
        credentials: Any = SimpleNamespace(
            identity=SimpleNamespace(address=FederatedAddress("coord", self.alice.domain))
        )
        relay = RelayService(nodes, unused, unused, SYSTEM)
        service = FederationService(catalog, nodes, tickets, unused, unused, credentials, [], relay)
        self.handlers: dict[str, Handler] = {
            "open_version": service.open_version,
            "open_versions": service.open_versions,
            "fetch_pages": service.fetch_pages,
            "offer_copy": for_member(copies.offer),
            "complete_copy": for_member(copies.complete),
        }
        self.reservations = ReservationService(self.alice.submit)

    async def ask(self, member: str, method: str, request: Message) -> Answer:
        """What a member's coordinator is told."""
        domain = f"{member}.media.collective"
        request.store_id = self.store  # type: ignore[attr-defined]  # all of these name one
        if hasattr(request, "version_id"):
            request.version_id = self.version
        address, kind = FederatedAddress("coord", domain), ComponentKind.COORDINATOR
        peer = PeerIdentity(address, domain, FEDERATION, kind, frozenset(), bytes(32))
        caller = Caller(peer)
        try:
            match method:
                case "Submit":
                    reply = await self.alice.submit.receive(domain, cast(submit_pb2.SubmitRequest, request))
                    return tuple((one.outcome, one.reason, one.errno, one.name) for one in reply.outcomes)
                case "ReserveName":
                    return (self.reservations.reserve(domain, cast(submit_pb2.ReserveNameRequest, request)),)
                case _:
                    answer = await self.handlers[method](caller, request)
                    return (type(answer).__name__, len(answer.ListFields()))
        except CollectiveError as error:
            return type(error), error.message, error.hint


class Homes:
    """Both, and the loop in which they are asked."""

    def __init__(self, folder: Path) -> None:
        self.runner = asyncio.Runner()
        self.both = self.runner.run(self._make(folder))
        first, same = (home.first_numbers for home in self.both)
        assert first == same
        self.fresh = {name: itertools.count(number) for name, number in first.items()}

    async def _make(self, folder: Path) -> tuple[Home, Home]:
        return (
            Home(folder / "one", (b"taxes", b"4711"), is_more_there=True),
            Home(folder / "other", (b"letters", b"4712"), is_more_there=False),
        )

    def ask(self, member: str, method: str, request: Message) -> list[Answer]:
        """What each of them answers."""
        copies = [type(request).FromString(request.SerializeToString()) for _ in self.both]
        return [self.runner.run(home.ask(member, method, one)) for home, one in zip(self.both, copies, strict=True)]

    def close(self) -> None:
        for home in self.both:
            self.runner.run(home.alice.close())
            home.federation.close()
        self.runner.close()


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Homes]:
    with folder_in_memory(tmp_path_factory.mktemp("homes")) as folder:
        with pytest.MonkeyPatch.context() as patch:  # both worlds lease the same inode numbers
            patch.setattr("collective.catalog.commit.inode_numbers.LEASE_OFFSETS", 1)
            made = Homes(folder)
        yield made
        made.close()


numbers = st.integers(0, 9)  # those of the folders and files there, one that is gone, and one that never was
names, contents = st.sampled_from(NAMES), st.sampled_from(CONTENTS)


def content(data: bytes) -> feed_pb2.Content:
    return feed_pb2.Content(size_bytes=len(data), inline=data)


def expected_content(number: int, data: bytes) -> feed_pb2.Expectation:
    return feed_pb2.Expectation(
        content=feed_pb2.ExpectedContent(inode=number, inline_hash=blake3(data).digest() if data else b"")
    )


def expected_name(parent: int, name: bytes, number: int) -> feed_pb2.Expectation:
    return feed_pb2.Expectation(link=feed_pb2.ExpectedLink(parent=parent, name=name, inode=number))


expectations = st.lists(
    st.builds(expected_content, numbers, contents) | st.builds(expected_name, numbers, names, numbers), max_size=2
)


def change_of(kind: str, message: type[Message], **fields: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.builds(lambda **given: {kind: message(**given)}, **fields)


named = {"parent": numbers, "name": names}
encrypted = contents.map(content)
changes = st.one_of(
    change_of(
        "create", feed_pb2.Create, inode=st.just(0) | numbers, mode=st.just(0o100644), content=encrypted, **named
    ),
    change_of("link", feed_pb2.Link, inode=numbers, **named),
    change_of("unlink", feed_pb2.Unlink, inode=numbers, **named),
    change_of(
        "rename",
        feed_pb2.Rename,
        inode=numbers,
        from_parent=numbers,
        from_name=names,
        to_parent=numbers,
        to_name=names,
        replaced_inode=numbers,
        flags=st.integers(0, 2),
    ),
    change_of("set_content", feed_pb2.SetContent, inode=numbers, content=encrypted),
    change_of("set_xattr", feed_pb2.SetXattr, inode=numbers, name=names, value=contents),
    change_of("set_attributes", feed_pb2.SetAttributes, inode=numbers, mode=numbers),
)


def operation(
    homes: Homes, member: str, change: dict[str, Any], expected: list[feed_pb2.Expectation]
) -> feed_pb2.TreeOperation:
    """A new inode without a number gets one of the member's own."""
    create = change.get("create")
    if create is not None and create.inode == 0:
        create.inode = next(homes.fresh[member])
    return feed_pb2.TreeOperation(
        id=operation_id(f"{member}.media.collective"), expectations=expected, time_nanoseconds=10**18, **change
    )


@law(200)
@given(
    member=st.sampled_from(MEMBERS[:3]),
    compare_and_set=st.booleans(),
    asked=st.lists(st.tuples(changes, expectations), min_size=1, max_size=4),
)
def test_changes_tell_nothing(
    homes: Homes, member: str, compare_and_set: bool, asked: list[tuple[dict[str, Any], list[feed_pb2.Expectation]]]
) -> None:
    operations = [
        submit_pb2.StagedOperation(operation=operation(homes, member, change, expected)) for change, expected in asked
    ]
    one, other = homes.ask(member, "Submit", submit_pb2.SubmitRequest(operations=operations, exact=compare_and_set))
    assert one == other
    for staged in operations:
        one, other = homes.ask(member, "ReserveName", submit_pb2.ReserveNameRequest(operation=staged.operation))
        assert one == other


@pytest.mark.parametrize("member", MEMBERS[:3])
def test_versions_that_are_there_and_others_are_answered_alike(homes: Homes, member: str) -> None:
    for method, request in (
        ("open_version", control_pb2.OpenVersionRequest(with_pages=True)),
        ("open_versions", control_pb2.OpenVersionsRequest(version_ids=[homes.both[0].version])),
        ("fetch_pages", control_pb2.FetchPagesRequest(names=[bytes(32)])),
        ("offer_copy", control_pb2.OfferCopyRequest(sealed_bytes=1)),
        ("complete_copy", control_pb2.CompleteCopyRequest(pages=[b"page"])),
    ):
        one, other = homes.ask(member, method, request)
        assert one == other
        assert issubclass(cast(type, one[0]), CollectiveError)


def test_who_may_read_tells_them_apart(homes: Homes) -> None:
    """Else the tests above could not fail."""
    folder = homes.both[0].catalog.reader.tree.resolve(b"/home/open").number
    secret = homes.both[0].catalog.reader.tree.resolve(b"/home/secret").number
    create = feed_pb2.Create(parent=folder, name=b"seen", inode=next(homes.fresh["reader"]), mode=0o100644)
    change = operation(homes, "reader", {"create": create}, [expected_name(secret, b"taxes", 0)])
    staged = [submit_pb2.StagedOperation(operation=change)]
    one, other = homes.ask("reader", "Submit", submit_pb2.SubmitRequest(operations=staged, exact=True))
    assert one != other
    one, other = homes.ask("reader", "open_version", control_pb2.OpenVersionRequest())
    assert one != other


def test_a_readable_version_opens_no_pages_of_another(homes: Homes) -> None:
    home = homes.both[0]
    secret = datastores.create_datastore(home.catalog.writer, b"/secret", 0, 1, {}).feed_id
    (version,) = put_versions(home.catalog, secret, 1, [home.alice.domain])

    def answer(store: bytes, version: bytes) -> Answer:
        request = control_pb2.FetchPagesRequest(names=home.catalog.reader.committed_layout(store, version).pages)
        return homes.runner.run(home.ask("reader", "fetch_pages", request))

    assert answer(home.store, home.version) == ("FetchPagesReply", 1)
    assert answer(secret, version) == (NotFound, "no such page in this version", "")
