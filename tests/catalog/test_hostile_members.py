"""What another member's program signs, whatever it says: nobody else's things change hands, and work goes on."""

import os
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import TestFederation, operation_id, put, tree_of
from support.forgers import Forger

from collective.catalog import Catalog, datastores
from collective.catalog.entries.entry import key_name_of, member_feed_id, store_feed_id
from collective.catalog.feeds.store_keys import members_without_key, wrap_for
from collective.catalog.state.members import signing_public_key
from collective.core.errors import Corrupt, Refused
from collective.identity import ComponentKind, MemberAuthority, generate_leaf_key
from collective.wire import feed_pb2


@pytest.fixture
def forger(federation: TestFederation) -> Forger:
    """mallory, beside alice, who has /media with a film, and bob, who reads it."""
    alice = federation.catalogs["alice"]
    federation.add("bob")
    made = Forger(federation)
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put(alice, b"/media/film")
    federation.sync()
    return made


@pytest.fixture
def alice(forger: Forger) -> Catalog:
    return forger.federation.catalogs["alice"]


@pytest.fixture
def bob(forger: Forger) -> Catalog:
    return forger.federation.catalogs["bob"]


BROKEN: list[dict[str, object]] = [
    {"path": b"/media/../../escaped"},
    {"path": b"/"},
    {"path": b"/media//x"},
    {"path": b"media"},
    {"path": b"/bob@bob.media.collective"},
    {"path": b"/" + b"a/" * 600 + b"a"},
    {"path": b"/nul\0"},
    {"strategy": 99},
    {"strategy": 0},
    {"replicas": 0},
    {"replicas": 4_000_000_000},
    {"inode_prefix": 0},
    {"inode_prefix": 1 << 24},
    {"feed_id": b"short"},
    {"key_name": b""},
    {"hosts": ["not a domain"]},
    {"trash_seconds": 1 << 63},
    {"deleted": True},
]


def test_definitions_that_nobody_could_type_are_skipped(forger: Forger) -> None:
    """By everybody; their feed goes on, and what comes after them counts."""
    for fields in BROKEN:
        forger.define(**fields)
    forger.define(path=b"/music")
    forger.tell()
    for catalog in forger.federation.catalogs.values():
        assert [store.path for store in catalog.reader.datastores()] == [b"/media", b"/music"]
        assert tree_of(catalog).keys() == {b"/media", b"/media/film", b"/music"}


def test_an_inode_prefix_is_whose_it_was_first(forger: Forger, alice: Catalog, bob: Catalog) -> None:
    """Who states another's shows no files in its place, and gets none that are meant for it."""
    hers = alice.reader.tree.datastore_at(b"/media")[0]
    forger.define(path=b"/zzz", inode_prefix=hers.inode_prefix)
    forger.tell()
    for catalog in (alice, bob):
        assert catalog.reader.tree.resolve(b"/media/film").store_id == hers.feed_id
        assert catalog.reader.tree.resolve(b"/zzz").store_id != hers.feed_id
    put(alice, b"/media/new")
    assert alice.reader.tree.resolve(b"/media/new").store_id == hers.feed_id


def test_an_id_is_its_owners_also_where_another_claims_it_first(forger: Forger, alice: Catalog) -> None:
    """A home that begins with an empty database hears mallory first; alice's DataStore is hers all the same, and so is
    what lies in it."""
    hers = alice.reader.tree.datastore_at(b"/media")[0]
    forger.define(feed_id=hers.feed_id, path=b"/stolen")
    start = feed_pb2.StorePublic(start=feed_pb2.StoreStart(member_feed_id=forger.member_feed))
    forger.sign(hers.feed_id, start.SerializeToString())
    bob = forger.federation.restart("bob", {})
    for raw in alice.writer.entries_after(alice.writer.root_feed_id, 0):
        bob.receiver.receive(raw)
    forger.tell(bob)
    assert [(store.owner, store.path) for store in bob.reader.datastores()] == [(forger.domain, b"/stolen")]
    assert forger.tell_all_the_same(alice), "where she was first its feed is not his to write"
    forger.federation.exchange("alice", "bob")
    forger.federation.sync()
    assert [(store.owner, store.path) for store in bob.reader.datastores()] == [(alice.own_domain, b"/media")]
    assert tree_of(bob) == tree_of(alice)


def test_an_id_is_made_of_its_owners_feed(alice: Catalog) -> None:
    """The definition says how, so that everybody can tell."""
    store = alice.reader.tree.datastore_at(b"/media")[0]
    (raw,) = alice.database.row("SELECT definition FROM datastores") or (b"",)
    assert isinstance(raw, bytes)
    salt = feed_pb2.DataStoreDefinition.FromString(raw).id_salt
    assert store_feed_id(alice.writer.own_member_feed(), salt) == store.feed_id


def test_a_home_that_lost_its_database_knows_its_old_datastores_by_their_heads(forger: Forger, alice: Catalog) -> None:
    """Ids made by earlier versions prove nothing; the heads that it kept do."""
    with alice.database.change() as connection:
        connection.execute("UPDATE datastore_claims SET proven = 0")
    store = alice.reader.tree.datastore_at(b"/media")[0]
    forger.define(feed_id=store.feed_id, path=b"/stolen")
    alice = forger.federation.restart("alice", {})
    bob = forger.federation.catalogs["bob"]
    for raw in bob.writer.entries_after(bob.writer.root_feed_id, 0):
        alice.receiver.receive(raw)
    forger.tell(alice)
    assert alice.reader.datastores() == []


@pytest.mark.parametrize("lamport", [(1 << 63) - 1, (1 << 63) - 2, 1 << 50])
def test_a_stamp_far_beyond_all_others_stops_nobody(forger: Forger, alice: Catalog, bob: Catalog, lamport: int) -> None:
    """The entry counts, its time does not."""
    forger.sign(forger.member_feed, b"", lamport=lamport)
    forger.tell()
    for number in range(3):
        put(alice, b"/media/after-%d" % number)
        datastores.create_datastore(bob.writer, b"/bob-%d" % number, 0, 0, {})
    forger.federation.sync()
    assert b"/media/after-2" in tree_of(bob)
    assert {b"/bob-2"} <= {store.path for store in alice.reader.datastores()}


def test_a_body_that_says_nothing_ends_no_feed(forger: Forger, alice: Catalog) -> None:
    """What cannot be decoded changes nothing; what follows does."""
    forger.say(body=b"\xff\xff\xff no message")
    forger.define(path=b"/music")
    forger.tell()
    assert alice.reader.tree.datastore_at(b"/music")[0].owner == forger.domain
    assert alice.database.row("SELECT reason FROM refused_operations WHERE reason LIKE '%decoded%'")


def test_a_sealed_part_that_says_nothing_ends_no_feed_and_no_care(forger: Forger, alice: Catalog, bob: Catalog) -> None:
    """Of a DataStore that others may read: they pass it over, alike, and their own work goes on."""
    key, feed_id = os.urandom(32), os.urandom(32)
    forger.define(feed_id=feed_id, path=b"/music", key_name=key_name_of(key))
    for catalog in (alice, bob):
        wrapping_key = catalog.writer.own.wrapping_key.public_key().public_bytes_raw()
        forger.say(forger.operation(key_wrap=wrap_for(feed_id, key, catalog.own_domain, wrapping_key)))
    start = feed_pb2.StorePublic(start=feed_pb2.StoreStart(member_feed_id=forger.member_feed)).SerializeToString()
    forger.sign(feed_id, start, encrypted=b"\xff\xff\xff no message", store_key=key)
    huge = feed_pb2.Create(parent=1, name=b"huge", inode=70_000, mode=0o100644, mtime_nanoseconds=-(1 << 63))
    good = feed_pb2.Create(parent=1, name=b"song", inode=70_001, mode=0o100644)
    operations = [feed_pb2.TreeOperation(id=operation_id("mallory"), create=create) for create in (huge, good)]
    encrypted = feed_pb2.StoreSealed(operations=operations, next_number=(1 << 64) - 1).SerializeToString()
    forger.sign(feed_id, b"", encrypted=encrypted, store_key=key, wall_milliseconds=(1 << 64) - 1)
    forger.tell()
    forger.federation.sync()
    assert tree_of(alice) == tree_of(bob)
    assert b"/music/song" in tree_of(alice)


@pytest.mark.parametrize("key", [b"", b"short", bytes(32)], ids=["none", "short", "of low order"])
def test_a_card_without_a_usable_key_stops_no_change_of_keys(forger: Forger, alice: Catalog, key: bytes) -> None:
    """Its member gets none, and is named; everybody else does."""
    forger.say(forger.operation(card=feed_pb2.Card(wrapping_key=key)))
    forger.tell()
    store = datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ], "*@*.collective")
    forger.federation.sync()
    assert forger.federation.catalogs["bob"].reader.store(store.feed_id).readable
    assert members_without_key(alice.writer) == [forger.domain]


def test_a_grants_id_is_its_owners(forger: Forger, alice: Catalog) -> None:
    """Who uses another's id first takes no right away."""
    given = alice.reader.grants(alice.reader.tree.datastore_at(b"/media")[0].feed_id)[0]
    forger.say(forger.operation(grant=feed_pb2.Grant(id=given.id, subject="*@*.collective", path=b"/", rights=[2])))
    bob = forger.federation.restart("bob", {})
    for raw in alice.writer.entries_after(alice.writer.root_feed_id, 0):
        bob.receiver.receive(raw)
    forger.tell(bob)
    forger.federation.exchange("alice", "bob")
    assert bob.reader.store(alice.reader.tree.datastore_at(b"/media")[0].feed_id).readable


def test_what_is_typed_is_checked_alike(alice: Catalog) -> None:
    """One check for both ways."""
    for path in (b"/media/../x", b"/", b"/a@b"):
        with pytest.raises(Refused):
            datastores.create_datastore(alice.writer, path, 0, 0, {})
    with pytest.raises(Refused):
        datastores.create_datastore(alice.writer, b"/new", 0, 17, {})


def test_what_an_earlier_version_took_unchecked_is_cleared(forger: Forger, bob: Catalog) -> None:
    """A home that met such a member before its update shows and lists what is there all the same."""
    forger.define(path=b"/music")
    forger.define(path=b"/mallory")
    forger.tell()
    music = bob.reader.tree.datastore_at(b"/music")[0]
    definition = feed_pb2.DataStoreDefinition(feed_id=music.feed_id, path=b"/media/../../escaped", strategy=99)  # type: ignore[arg-type]
    with bob.database.change() as connection:
        connection.execute(
            "UPDATE datastores SET path = ?, definition = ? WHERE feed_id = ?",
            (definition.path, definition.SerializeToString(), music.feed_id),
        )
    bob = forger.federation.restart("bob")
    assert [store.path for store in bob.reader.datastores()] == [b"/media", b"/mallory"]
    assert tree_of(bob).keys() == {b"/media", b"/media/film", b"/mallory"}


def test_a_damaged_signing_certificate_ends_no_feed(forger: Forger, alice: Catalog) -> None:
    der = alice.database.value("SELECT certificate FROM signing_keys WHERE domain = ?", forger.domain)
    operation = feed_pb2.MemberOperation()
    operation.signing_key.certificate = der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020106"), 1)
    forger.say(body=feed_pb2.MemberBody(operations=[operation]).SerializeToString())
    forger.define(path=b"/music")
    forger.tell()
    assert alice.reader.tree.datastore_at(b"/music")[0].owner == forger.domain


def refusals(catalog: Catalog) -> list[str]:
    return catalog.database.column("SELECT reason FROM refused_operations ORDER BY seq, number")


def test_only_its_owner_hands_out_a_datastores_key(forger: Forger, alice: Catalog, bob: Catalog) -> None:
    """A wrap under the same key name would replace the real one."""
    store, before = alice.reader.datastores()[0], bob.database.rows("SELECT * FROM wraps")
    wrap = wrap_for(
        store.feed_id, os.urandom(32), bob.own_domain, bob.writer.own.wrapping_key.public_key().public_bytes_raw()
    )
    wrap.key_name = store.key_name
    forger.say(forger.operation(key_wrap=wrap))
    forger.tell(bob)
    assert refusals(bob) == ["a key for a DataStore that is not the writer's"]
    assert bob.database.rows("SELECT * FROM wraps") == before


def test_statements_beyond_their_limits_are_skipped(forger: Forger, alice: Catalog) -> None:
    store = alice.reader.datastores()[0].feed_id
    grant = partial(feed_pb2.Grant, id=bytes(16), subject="*@*.collective", path=b"/x", rights=[feed_pb2.READ])
    invite = partial(feed_pb2.Invite, id=bytes(16), public_key=bytes(32), tag=bytes(32), terms=b"terms")
    wrap = partial(feed_pb2.KeyWrap, feed_id=store, key_name=bytes(32), recipient_key=bytes(32), recipient="a.b.c")
    cases = [
        ({"grant": grant(path=b"x")}, "no path"),
        ({"grant": grant(path=b"/a" * 513)}, "no path"),
        ({"grant": grant(valid_until_milliseconds=1 << 60)}, "after the year 9999"),
        ({"grant": grant(rights=[99])}, "rights of a later version"),
        ({"grant": grant(rights=[feed_pb2.READ] * 300_000)}, "too much for one statement"),
        ({"invite": invite(tag=b"short")}, "a broken invite"),
        ({"invite": invite(terms=bytes(9000))}, "a broken invite"),
        ({"key_wrap": wrap(wrapped=bytes(300))}, "a wrapped key of 300 bytes"),
        ({"holding": feed_pb2.Holding(feed_id=store, followed_seq=1 << 63)}, "a head that no feed can have"),
    ]
    forger.say(*(forger.operation(**change) for change, _ in cases), forger.operation(grant=grant()))
    forger.say(forger.operation(invite=invite()))
    forger.tell(alice)
    for reason, (_, expected) in zip(refusals(alice), cases, strict=True):
        assert expected in reason


def test_only_a_members_own_signing_certificate_signs_its_feeds(forger: Forger, alice: Catalog) -> None:
    federation, now = forger.federation, forger.federation.clock.wall()
    ca_der = alice.database.value("SELECT ca FROM members WHERE domain = ?", forger.domain)
    authority = MemberAuthority(
        x509.load_der_x509_certificate(ca_der), federation.ca_keys["mallory"], federation.authority.certificate
    )
    of_a_node = authority.issue(ComponentKind.NODE, "node-02", generate_leaf_key().public_key(), now)
    for certificate in (of_a_node, alice.writer.own.signing_certificate):
        der = certificate.public_bytes(Encoding.DER)
        forger.say(forger.operation(signing_key=feed_pb2.SigningKey(certificate=der)))
        with pytest.raises(Corrupt):
            signing_public_key(der, ca_der, forger.domain)
    with pytest.raises(Corrupt, match="is for signing of mallory"):
        signing_public_key(forger.certificate, ca_der, alice.own_domain)
    forger.tell(alice)
    assert [" is for " in reason for reason in refusals(alice)] == [True, True]


def test_the_root_feed_brings_back_no_removed_member_and_no_earlier_ca(federation: TestFederation) -> None:
    alice, now = federation.catalogs["alice"], federation.clock.wall()

    def admit(domain: str, generation: int, feed_id: bytes = b"") -> bytes:
        ca = federation.authority.sign_member(domain, MemberAuthority.create_request(domain)[1], now)
        der = ca.public_bytes(Encoding.DER)
        admission = feed_pb2.AdmitMember(
            member_domain=domain,
            ca_certificate=der,
            generation=generation,
            member_feed_id=feed_id or member_feed_id(der),
        )
        alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), admit_member=admission)])
        return der

    def known(domain: str) -> tuple[bytes, int] | None:
        return alice.database.row("SELECT ca, removed FROM members WHERE domain = ?", domain)

    dave = "dave.media.collective"
    admit(dave, 1, alice.writer.own_member_feed()[::-1])
    assert known(dave) is None, "a member feed is named after the first CA"
    admit(dave, 1)
    second = admit(dave, 2)
    admit(dave, 1)
    assert known(dave) == (second, 0)
    removal = feed_pb2.RemoveMember(member_domain=dave)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    admit(dave, 3)
    assert known(dave) == (second, 1)
