"""Who sees what: grants, keys, hosts, the joined tree."""

import stat

import pytest
from support.catalogs import FEDERATION, TestFederation, operation_id, put, tree_of

from collective.catalog import Inline, datastores, maintenance
from collective.catalog.permissions import judge
from collective.catalog.rights import Revocation, check_may_share, revoke
from collective.core.address import FederatedAddress
from collective.core.errors import Conflict, NotFound, Refused
from collective.wire import control_pb2, feed_pb2


def database_bytes(federation: TestFederation, name: str) -> bytes:
    """As it is now; of what was deleted there is what SQLite leaves of it."""
    return federation.catalogs[name].database.connection().serialize()


def test_a_host_learns_no_name(federation: TestFederation) -> None:
    """bob follows alice's feed encrypted: he has every entry and not one name."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/secret-title.mkv", b"secret-words")
    federation.sync()
    store = alice.reader.datastores()[0]
    assert bob.own_domain in store.hosts
    assert bob.reader.heads()[store.feed_id] == alice.reader.heads()[store.feed_id]
    assert b"secret-title" not in database_bytes(federation, "bob")
    assert b"secret-words" not in database_bytes(federation, "bob")
    assert b"secret-title" in database_bytes(federation, "alice")
    with pytest.raises(Refused):
        bob.reader.tree.list(bob.reader.tree.resolve(b"/media").ino)


def test_a_member_without_grant_gets_no_store_feed(federation: TestFederation) -> None:
    """Neither owner, host nor reader: the feed is not offered at all."""
    alice = federation.catalogs["alice"]
    names = ["bob", "carol", "dave"]
    for name in names:
        federation.add(name)
    alice.writer.choose_hosts = lambda feed, replicas, others: ["bob.media.collective"]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/film")
    federation.sync()
    now = federation.clock.wall()
    assert store.feed_id in alice.reader.feeds_for("bob.media.collective", now)
    assert store.feed_id not in alice.reader.feeds_for("carol.media.collective", now)
    assert store.feed_id not in federation.catalogs["carol"].reader.heads()


def test_homes_with_room_are_the_hosts(federation: TestFederation) -> None:
    """Copies go to hosts alone: with two that can store nothing, every file would stay at one copy."""
    alice = federation.catalogs["alice"]
    alice.writer.choose_hosts = lambda feed, replicas, others: sorted(others)[:2]
    names = ["bob", "carol", "dave", "erin", "fay"]
    for name in names:
        federation.add(name)

    def offer(name: str, size_bytes: int) -> None:
        node = feed_pb2.NodeCard(address=f"node-01@{name}.{FEDERATION}", capacity_bytes=size_bytes)
        key = federation.keys[name].wrapping_key.public_key().public_bytes_raw()
        card = feed_pb2.Card(nodes=[node], pledge_bytes=size_bytes, wrapping_key=key)
        operation = feed_pb2.MemberOperation(id=operation_id(), card=card)
        federation.catalogs[name].writer.append_member([operation])
        federation.sync()
        maintenance.maintain(alice.writer, federation.clock.wall())

    def hosts() -> list[str]:
        (store,) = alice.reader.datastores()
        return [domain.partition(".")[0] for domain in store.hosts]

    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    assert hosts() == ["bob", "carol"], "nobody offers anything yet"
    offer("erin", 10**9)
    assert hosts() == ["bob", "erin"]
    offer("fay", 10**9)
    assert hosts() == ["erin", "fay"]
    offer("bob", 0)
    assert hosts() == ["erin", "fay"]
    offer("dave", 10**9)
    assert hosts() == ["dave", "erin"]
    for gone, wanted in (["dave", "erin"], ["bob", "dave", "erin", "fay"]), ([], ["dave", "erin"]):
        alice.writer.gone_members = frozenset(f"{name}.{FEDERATION}" for name in gone)
        maintenance.maintain(alice.writer, federation.clock.wall())
        assert hosts() == wanted, "a home that has left still states its room"


def test_a_grant_opens_what_came_before(federation: TestFederation) -> None:
    """With READ the key comes, and the whole tree with it."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/a/film", b"earlier")
    federation.sync()
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    federation.sync()
    assert tree_of(bob) == tree_of(alice)
    assert b"/media/a/film" in tree_of(bob)


def test_a_new_key_interrupts_no_other_reader(federation: TestFederation) -> None:
    """It is opened with the entry that brings it: until the next maintenance programs would be refused."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    federation.add("carol")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    for name in ("bob", "carol"):
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"{name}@media.collective")
    federation.sync()
    now = federation.clock.wall()
    revoke(alice.writer, b"/media", [], "carol@media.collective", giver="", now=now)
    maintenance.maintain(alice.writer, now)
    federation.pull(alice, bob)
    seen = bob.reader.store(store.feed_id)
    assert seen.key_name != store.key_name
    assert seen.readable


def test_a_grant_that_ends_brings_a_new_key(federation: TestFederation) -> None:
    """After the end, new entries are encrypted under a key that was never wrapped for bob."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    until = int((federation.clock.wall() + 60) * 1000)
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective", valid_until=until)
    federation.sync()
    assert bob.reader.store(store.feed_id).readable
    federation.clock.advance(61)
    federation.sync()
    put(alice, b"/media/after-the-end", b"later-words")
    federation.sync()
    assert not bob.reader.store(store.feed_id).readable
    assert b"after-the-end" not in database_bytes(federation, "bob")
    assert not alice.reader.may(
        "bob@media.collective", feed_pb2.READ, store.feed_id, now=federation.clock.wall()
    ).allowed


@pytest.mark.parametrize(
    ("pattern", "path", "allowed"),
    [
        ("bob@media.collective", b"/media", True),
        ("*@media.collective", b"/media", True),
        ("*@*.collective", b"/media", True),
        ("*@bob.media.collective", b"/media", True),
        ("coord@bob.media.collective", b"/media", True),
        ("carol@media.collective", b"/media", False),
        ("*@*.bob.media.collective", b"/media", False),
        ("bob@media.collective", b"/med", False),
        ("bob@media.collective", b"/media/movies", False),
        ("bob@media.collective", b"/", True),
    ],
)
def test_patterns_and_paths(pattern: str, path: bytes, allowed: bool) -> None:
    """A grant counts at its path and below, for whom its pattern means."""
    grant = feed_pb2.Grant(subject=pattern, path=path, rights=[feed_pb2.READ])
    verdict = judge(
        [grant],
        owner="alice.media.collective",
        store_path=b"/media",
        subject=FederatedAddress("coord", "bob.media.collective"),
        right=feed_pb2.READ,
        now=0,
    )
    assert verdict.allowed is allowed, verdict.reason


def test_every_member_is_also_who_has_a_domain_of_its_own(federation: TestFederation) -> None:
    """And nobody else: neither one federation's pattern elsewhere, nor a member's."""
    alice, carol = federation.catalogs["alice"], federation.add("carol", "carol.example.org")
    for path, subject in ((b"/media", "*@media.collective"), (b"/bobs", "*@bob.media.collective")):
        datastores.create_datastore(alice.writer, path, 0, 0, {})
        put(alice, path + b"/film", b"seen by all")
        datastores.grant(alice.writer, path, [feed_pb2.READ], subject)
    federation.sync()
    assert carol.own_domain == "carol.example.org"
    content = carol.reader.tree.content(carol.reader.tree.resolve(b"/media/film"))
    assert isinstance(content, Inline)
    assert content.data == b"seen by all"
    with pytest.raises(Refused, match="cannot be read"):
        carol.reader.tree.find(b"/bobs/film")


def test_read_gives_no_more_than_read() -> None:
    """Rights do not imply each other; a removed member has none; the owner has all."""
    grant = feed_pb2.Grant(subject="bob@media.collective", path=b"/media", rights=[feed_pb2.READ])
    bob = FederatedAddress("coord", "bob.media.collective")

    def may(subject: FederatedAddress, right: int, removed: bool = False) -> bool:
        return judge(
            [grant],
            owner="alice.media.collective",
            store_path=b"/media",
            subject=subject,
            right=right,
            now=0,
            removed=removed,
        ).allowed

    assert may(bob, feed_pb2.READ)
    assert not may(bob, feed_pb2.WRITE)
    assert not may(bob, feed_pb2.READ, removed=True)
    assert may(FederatedAddress("client", "alice.media.collective"), feed_pb2.DELETE)


def test_each_home_shows_its_own_datastore_at_its_path(federation: TestFederation) -> None:
    """Two made the same path while they were out of touch: nobody's files go to the other. Both stay reachable, and
    a third home keeps showing the one that it knew first."""
    alice, carol = federation.catalogs["alice"], federation.add("carol")
    dave = federation.add("dave")
    hers = datastores.create_datastore(alice.writer, b"/family", 0, 0, {})
    federation.pull(alice, dave)
    other = datastores.create_datastore(carol.writer, b"/family", 0, 0, {})  # she has not heard of it
    for owner in (alice, carol):
        datastores.grant(owner.writer, b"/family", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "*@*.collective")
    federation.sync()
    put(alice, b"/family/diary", b"hers")
    federation.sync()
    assert alice.reader.tree.resolve(b"/family/diary").store_id == hers.feed_id
    assert alice.reader.tree.resolve(b"/family@carol.media.collective").store_id == other.feed_id
    assert carol.reader.tree.resolve(b"/family").store_id == other.feed_id
    assert carol.reader.tree.resolve(b"/family@alice.media.collective/diary").store_id == hers.feed_id
    assert dave.reader.tree.resolve(b"/family/diary").store_id == hers.feed_id
    assert dave.reader.tree.resolve(b"/family@carol.media.collective").store_id == other.feed_id
    store, rest = dave.reader.tree.datastore_at(b"/family/x", "carol.media.collective")
    assert (store.feed_id, rest) == (other.feed_id, b"x")


def test_each_member_can_have_the_path_that_another_uses(federation: TestFederation) -> None:
    """What gives way at this home is named and agreed to; inside another's nothing moves, and no name is hidden."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media/movies", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    put(alice, b"/media/movies/old/film")
    federation.sync()
    for taken in (b"/media/movies/old", b"/media/movies/old/film"):
        with pytest.raises(Conflict, match="of /media/movies already"):
            datastores.configure_datastore(
                bob.writer, control_pb2.CreateDataStoreRequest(path=taken, may_move_others=True)
            )
    assert datastores.create_datastore(bob.writer, b"/media/music", 0, 0, {}).path == b"/media/music"
    inside = datastores.create_datastore(bob.writer, b"/media/movies/new", 0, 0, {})
    assert bob.reader.tree.resolve(b"/media/movies/new").store_id == inside.feed_id
    for path in (b"/media/movies", b"/media"):
        with pytest.raises(Conflict, match="/media/movies of alice"):
            datastores.create_datastore(bob.writer, path, 0, 0, {})
    datastores.configure_datastore(bob.writer, control_pb2.CreateDataStoreRequest(path=b"/media", may_move_others=True))
    federation.sync()
    assert bob.reader.tree.find(b"/media/movies@alice.media.collective/old/film")
    assert alice.reader.tree.find(b"/media/movies/old/film")
    assert alice.reader.tree.resolve(b"/media/movies/new@bob.media.collective").owner == "bob.media.collective"


def test_a_nested_datastore_hides_nothing(federation: TestFederation) -> None:
    """The longest path wins; one over an existing entry is refused."""
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/shows/one")
    with pytest.raises(Conflict):
        datastores.create_datastore(alice.writer, b"/media/shows", 0, 0, {})
    nested = datastores.create_datastore(alice.writer, b"/media/movies", 0, 0, {})
    put(alice, b"/media/movies/film")
    assert alice.reader.tree.resolve(b"/media/movies/film").store_id == nested.feed_id
    assert {b"/media/shows/one", b"/media/movies/film"} <= tree_of(alice).keys()


def test_a_folder_is_paged_by_name(federation: TestFederation) -> None:
    """Pages of a listing cover everything once, whatever the size of the page."""
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.create_datastore(alice.writer, b"/media/m5x", 0, 0, {})
    names = [b"m%d" % number for number in range(17)] + [b"\xff\xfe", "é".encode(), b"new\nline"]
    for name in names:
        put(alice, b"/media/" + name)
    for limit in (1, 2, 5, 100):
        seen: list[bytes] = []
        after = b""
        while page := alice.reader.tree.list(alice.reader.tree.resolve(b"/media").ino, after, limit):
            seen += [name for name, _ in page]
            after = seen[-1]
        assert seen == sorted([*names, b"m5x"])


def test_what_is_granted_inside_a_closed_datastore_is_reached_by_walking(federation: TestFederation) -> None:
    """The folders on the way are open to every user and show only what leads to something readable."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    for path in (b"/media", b"/media/movies", b"/media/kids/shows", b"/media/kids/own", b"/media/private", b"/backups"):
        datastores.create_datastore(alice.writer, path, 0, 0, {})
    put(alice, b"/media/secret")
    put(alice, b"/media/movies/film")
    for path in (b"/media/movies", b"/media/kids/shows"):
        datastores.grant(alice.writer, path, [feed_pb2.READ], "bob@media.collective")
    federation.sync()
    shown = tree_of(bob)
    assert shown.keys() == {
        b"/backups",
        b"/media",
        b"/media/movies",
        b"/media/movies/film",
        b"/media/kids",
        b"/media/kids/shows",
    }
    assert {path: stat.S_IMODE(shown[path][1]) for path in (b"/media", b"/media/kids", b"/backups")} == {
        b"/media": 0o555,
        b"/media/kids": 0o555,
        b"/backups": 0,
    }
    for path in (b"/media/secret", b"/media/private", b"/media/kids/own"):
        with pytest.raises(Refused, match="cannot be read from here"):
            bob.reader.tree.resolve(path)
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    federation.sync()
    assert {b"/media/secret", b"/media/private", b"/media/kids/own"} <= tree_of(bob).keys()


def test_a_clock_that_was_ahead_takes_no_right_away(federation: TestFederation) -> None:
    """Bob's right has an end, and so has what he passed on to carol: it comes back with the right time."""
    alice = federation.catalogs["alice"]
    for name in ("bob", "carol"):
        federation.add(name)
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    until = int((federation.clock.wall() + 30 * 86400) * 1000)
    datastores.grant(
        alice.writer, b"/media", [feed_pb2.READ, feed_pb2.SHARE], "bob@media.collective", valid_until=until
    )
    datastores.grant(
        alice.writer, b"/media", [feed_pb2.READ], "carol@media.collective", granted_by="coord@bob.media.collective"
    )

    def carol_reads() -> bool:
        maintenance.maintain(alice.writer, federation.clock.wall())
        carol = FederatedAddress("coord", "carol.media.collective")
        return alice.reader.may(carol, feed_pb2.READ, store.feed_id, now=federation.clock.wall()).allowed

    assert carol_reads()
    federation.clock.jump(80 * 86400)
    assert not carol_reads()
    federation.clock.jump(-80 * 86400)
    assert carol_reads()
    federation.clock.advance(31 * 86400)
    assert not carol_reads()


def test_a_giver_takes_back_beside_a_grant_without_a_giver(federation: TestFederation) -> None:
    """Grants of an adopted DataStore name no giver: they stay, and do not keep a member from revoking its own."""
    alice, carol = federation.catalogs["alice"], f"carol@{FEDERATION}"
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    stays = datastores.grant(alice.writer, b"/media", [feed_pb2.WRITE], carol)
    goes = datastores.grant(alice.writer, b"/media", [feed_pb2.READ], carol, granted_by=f"coord@bob.{FEDERATION}")
    assert revoke(alice.writer, b"/media", [], carol, giver=f"bob.{FEDERATION}", now=0) == [goes]
    assert alice.reader.grants(store.feed_id) == [stays]


def test_read_on_a_folder_is_refused_whatever_the_path_is_made_of(federation: TestFederation) -> None:
    """A DataStore's path need not be UTF-8."""
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/m\xe9dia", 0, 0, {})
    with pytest.raises(NotFound):
        datastores.grant(alice.writer, b"/m\xe9dia/films", [feed_pb2.READ], f"bob@{FEDERATION}")
    put(alice, b"/m\xe9dia/films/one")
    with pytest.raises(Refused, match="is a folder inside"):
        datastores.grant(alice.writer, b"/m\xe9dia/films", [feed_pb2.READ], f"bob@{FEDERATION}")


@pytest.mark.parametrize("has_an_end", [False, True])
def test_rights_that_were_passed_on_do_not_keep_each_other_alive(federation: TestFederation, has_an_end: bool) -> None:
    """Along a chain they count while the owner's grant at its beginning does; in a circle they end with it too."""
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    names, now = ("bob", "carol"), federation.clock.wall()

    def grant(right: int, name: str, giver: str = "alice") -> None:
        by = f"client@{giver}.{FEDERATION}"
        datastores.grant(alice.writer, b"/media", [right], f"{name}@{FEDERATION}", granted_by=by)

    def may_write(at: float) -> list[bool]:
        maintenance.maintain(alice.writer, at)
        subjects = [f"coord@{name}.{FEDERATION}" for name in (*names, "dave")]
        return [alice.reader.may(subject, feed_pb2.WRITE, store.feed_id, now=at).allowed for subject in subjects]

    for name in names:
        federation.add(name)
        grant(feed_pb2.SHARE, name)
    owners = datastores.grant(
        alice.writer, b"/media", [feed_pb2.WRITE], f"bob@{FEDERATION}", valid_until=int(now + 60) * 1000 * has_an_end
    )
    for name, giver in (("bob", "bob"), ("carol", "bob"), ("bob", "carol"), ("dave", "carol")):
        grant(feed_pb2.WRITE, name, giver)
    assert may_write(now) == [True] * 3
    if not has_an_end:
        alice.writer.publish(feed_pb2.GrantWithdrawal(grant_id=owners.id))
    assert may_write(now + 120) == [False] * 3


def test_a_right_in_a_folder_is_revoked_only_if_it_is_lost_there(federation: TestFederation) -> None:
    """A grant on the folder above would keep it; one in another DataStore below would not."""
    alice, bob, now = federation.catalogs["alice"], f"bob@{FEDERATION}", federation.clock.wall()
    for path in (b"/media", b"/media/photos"):
        datastores.create_datastore(alice.writer, path, 0, 0, {})
    put(alice, b"/media/a/b/file")
    for path in (b"/media/a", b"/media/a/b", b"/media/photos"):
        datastores.grant(alice.writer, path, [feed_pb2.WRITE], bob)
    with pytest.raises(Refused, match="may WRITE in /media/a"):
        revoke(alice.writer, b"/media/a/b", [], bob, now=now)
    for path in (b"/media/a", b"/media/a/b"):
        revoke(alice.writer, path, [], bob, now=now)


def test_a_right_in_a_folder_is_revoked_where_its_datastore_stands_now(federation: TestFederation) -> None:
    """Also after a rename to a path below the old one."""
    alice, bob = federation.catalogs["alice"], f"bob@{FEDERATION}"
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/inbox/file")
    datastores.grant(alice.writer, b"/media/inbox", [feed_pb2.WRITE], bob)
    datastores.rename_datastore(alice.writer, b"/media", b"/media/old")
    revoke(alice.writer, b"/media/old/inbox", [], bob, now=federation.clock.wall())
    assert not alice.reader.grants(store.feed_id)


def test_a_right_is_passed_on_in_a_datastore_that_is_younger_than_one_inside_it(federation: TestFederation) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media/photos", 0, 0, {})
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.SHARE], f"bob@{FEDERATION}")
    giver = f"client@{bob.own_domain}"
    passed_on = datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"carol@{FEDERATION}", granted_by=giver)
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert passed_on in alice.reader.grants(store.feed_id)


@pytest.mark.parametrize("right", [feed_pb2.READ, feed_pb2.WRITE])
def test_a_grant_on_a_folder_with_a_datastore_in_it_is_refused(federation: TestFederation, right: int) -> None:
    """It would give nothing in the folder itself. A path that only leads to DataStores can be granted."""
    alice, bob = federation.catalogs["alice"], f"bob@{FEDERATION}"
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/family/list")
    for path in (b"/media/family/kids", b"/media/shows/old"):
        datastores.create_datastore(alice.writer, path, 0, 0, {})
    with pytest.raises(Refused, match="with the DataStore /media/family/kids in it") as refused:
        datastores.grant(alice.writer, b"/media/family", [right], bob)
    assert refused.value.hint.endswith("collective datastore create /media/family --from-folder")
    datastores.grant(alice.writer, b"/media/shows", [right], bob)
    assert [grant.path for grant in alice.reader.grants_of(alice.own_domain)] == [b"/media/shows"]


def test_nothing_is_passed_on_at_a_folder_that_leads_to_datastores(federation: TestFederation) -> None:
    """Such a grant names no DataStore, so its giver's right could not be checked later."""
    alice, bob = federation.catalogs["alice"], FederatedAddress("coord", federation.add("bob").own_domain)
    for path in (b"/media", b"/media/shows/old"):
        datastores.create_datastore(alice.writer, path, 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.SHARE], f"bob@{FEDERATION}")
    with pytest.raises(Refused, match="folder with DataStores"):
        check_may_share(alice.writer, b"/media/shows", [feed_pb2.READ], f"alice@{FEDERATION}", bob, 0)


def test_a_clock_in_the_past_gives_no_new_key_for_an_expired_grant(federation: TestFederation) -> None:
    """As on a machine without a real-time clock, after it boots."""
    alice, bob, clock = federation.catalogs["alice"], federation.add("bob"), federation.clock
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    until = int(clock.wall() + 100) * 1000
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective", valid_until=until)
    federation.sync()
    clock.advance(1000)
    federation.add("carol")  # her entries confirm the time
    clock.jump(-2000)
    federation.sync()
    assert bob.reader.store_key(alice.reader.datastores()[0].key_name) is None


def test_a_key_that_no_entry_waits_for_counts_as_a_change(federation: TestFederation) -> None:
    """Mounts look at DataStores and rights again only after a change."""
    alice, bob, subject = federation.catalogs["alice"], federation.add("bob"), f"bob@{FEDERATION}"
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], subject)
    federation.sync()
    revoke(alice.writer, b"/media", [], subject, now=federation.clock.wall())
    federation.sync()
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], subject)
    datastores.maintain(alice.writer, federation.clock.wall())
    federation.pull(alice, bob)
    assert not bob.reader.store(store).readable
    before = bob.reader.change_counter()
    datastores.maintain(bob.writer, federation.clock.wall())
    assert bob.reader.store(store).readable
    assert bob.reader.change_counter() > before


def test_a_right_that_lapses_with_its_giver_is_not_said_to_be_kept(federation: TestFederation) -> None:
    alice, everybody = federation.catalogs["alice"], f"*@{FEDERATION}"
    federation.add("bob")
    federation.add("carol")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.SHARE], everybody)
    giver = f"coord@bob.{FEDERATION}"
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"carol@{FEDERATION}", granted_by=giver)
    (note,) = Revocation(alice.own_domain, b"/media", [], everybody).notes(alice.reader, federation.clock.wall())
    assert note.startswith("this ends too")
