"""A member whose program says what it likes: entries signed by its real keys, with whatever in them."""

import os
from copy import copy
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import FEDERATION, TestFederation

from collective.catalog import Catalog, position_in
from collective.catalog.entries.entry import build_entry, parse_entry
from collective.core.errors import CollectiveError
from collective.wire import feed_pb2


@dataclass(repr=False)
class Forger:
    """A member that was admitted like any other and whose own catalogue is gone: its feeds go on by hand.

    `told` are its entries in order. `lamport` is the stamp of the newest.
    """

    federation: TestFederation
    name: str = "mallory"
    told: list[bytes] = field(default_factory=list)
    _heads: dict[bytes, feed_pb2.Position] = field(default_factory=dict)

    def again(self, federation: TestFederation) -> Forger:
        """The same member beside copies of the others."""
        other = copy(self)
        other.federation, other.told, other._heads = federation, [], dict(self._heads)
        return other

    def __post_init__(self) -> None:
        catalog = self.federation.add(self.name)
        self.keys = self.federation.keys[self.name]
        self.domain = f"{self.name}.{FEDERATION}"
        self.member_feed = catalog.writer.own_member_feed()
        self._heads = catalog.reader.heads()
        self.told = catalog.writer.entries_after(self.member_feed, 0)
        self.lamport = int(str((catalog.database.row("SELECT value FROM meta WHERE key = 'lamport'") or (0,))[0]))
        self.certificate = self.keys.signing_certificate.public_bytes(Encoding.DER)
        del self.federation.catalogs[self.name]
        catalog.close()

    # ------------------------------------------------------------ what it says

    def operation(self, **change: object) -> feed_pb2.MemberOperation:
        id_ = feed_pb2.OperationId(writer=self.domain, random=os.urandom(16))
        return feed_pb2.MemberOperation(id=id_, **change)  # type: ignore[arg-type]

    def body(self, **change: object) -> bytes:
        """Of a member entry with one operation."""
        return feed_pb2.MemberBody(operations=[self.operation(**change)]).SerializeToString()

    def say(self, *operations: feed_pb2.MemberOperation, body: bytes | None = None, lamport: int = 0) -> bytes:
        """The next entry of its member feed."""
        public = feed_pb2.MemberBody(operations=operations).SerializeToString() if body is None else body
        return self.sign(self.member_feed, public, lamport=lamport)

    def define(self, **fields: object) -> bytes:
        """A DataStore's definition; what is not given is as it should be."""
        whole: dict[str, object] = {
            "feed_id": os.urandom(32),
            "path": b"/mallory",
            "strategy": feed_pb2.MEDIA,
            "replicas": 2,
            "inode_prefix": 77,
            "key_name": os.urandom(32),
            "trash_seconds": 86400,
        }
        definition = feed_pb2.DataStoreDefinition(**(whole | fields))  # type: ignore[arg-type]
        return self.say(self.operation(datastore=definition))

    def sign(
        self,
        feed_id: bytes,
        public: bytes,
        *,
        encrypted: bytes = b"",
        store_key: bytes = b"",
        lamport: int = 0,
        wall_milliseconds: int = 1_000,
    ) -> bytes:
        """The next entry of any feed, signed with this member's key."""
        previous = self._heads.get(feed_id) or feed_pb2.Position(epoch_number=1, epoch_id=os.urandom(16))
        self.lamport = lamport or self.lamport + 1
        entry = build_entry(
            self.keys.signing_key,
            previous,
            feed_id=feed_id,
            lamport=self.lamport,
            wall_milliseconds=wall_milliseconds,
            public_part=public,
            secret_plain=encrypted,
            store_key=store_key,
        )
        self._heads[feed_id] = position_in(entry.raw)
        self.told.append(entry.raw)
        return entry.raw

    # ------------------------------------------------------------ who hears it

    def tell(self, *catalogs: Catalog) -> None:
        """Hand everything said so far to these members, or to all."""
        for catalog in catalogs or self.federation.catalogs.values():
            for raw in self.told:
                catalog.receiver.receive(raw)

    def tell_all_the_same(self, *catalogs: Catalog) -> list[str]:
        """As `tell`; why entries were refused."""
        refused = []
        for catalog in catalogs or self.federation.catalogs.values():
            for raw in self.told:
                try:
                    catalog.receiver.receive(raw)
                except CollectiveError as error:
                    refused.append(f"{parse_entry(raw).header.seq}: {error.message}")
        return refused
