"""Which homes a new file's copies go to."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from support.catalogs import FEDERATION, TestFederation, operation_id, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.catalog.hosted import free_bytes_to_publish
from collective.transfer.replicas.placement import MemberChooser
from collective.wire import feed_pb2

ALICE, BOB, CAROL = (f"{name}.{FEDERATION}" for name in ("alice", "bob", "carol"))


def federation_with(folder: Path, *, free_bytes: int | None = None, **capacities_bytes: int) -> TestFederation:
    """Alice, and homes that offer all of their disks; `free_bytes`: what each says is left."""
    federation = TestFederation(folder)
    federation.add("alice")
    for name, size_bytes in capacities_bytes.items():
        member = federation.add(name)
        node = feed_pb2.NodeCard(address=f"node-01@{name}.{FEDERATION}", capacity_bytes=size_bytes)
        key = federation.keys[name].wrapping_key.public_key().public_bytes_raw()
        card = feed_pb2.Card(nodes=[node], pledge_bytes=size_bytes, free_bytes=free_bytes, wrapping_key=key)
        member.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), card=card)])
    federation.sync()
    return federation


def test_copies_go_to_homes_that_answer(tmp_path: Path) -> None:
    """Who is away may stay away, and every file given to it would have one copy until then. With nobody else it is
    still chosen, and gets its copy when it is back."""
    federation = federation_with(tmp_path, bob=10**10, carol=10**13)
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    present = {BOB}
    choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, present)

    def chosen() -> set[tuple[str, ...]]:
        return {tuple(choose(store, bytes([number]) * 16, 1000, ALICE)) for number in range(40)}

    assert chosen() == {(ALICE, BOB)}
    present.add(CAROL)
    assert (ALICE, CAROL) in chosen()
    present.clear()
    assert (ALICE, CAROL) in chosen()
    assert all(len(homes) == 2 for homes in chosen())


def test_a_home_that_edits_large_files_still_gets_copies(tmp_path: Path) -> None:
    """Each earlier version of a disk image counts whole there, though few of its chunks are its own. Homes with more
    room come first."""
    federation = federation_with(tmp_path, bob=10**7)
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    images = datastores.create_datastore(bob.writer, b"/images", feed_pb2.MEDIA, 1, {}).feed_id
    put_versions(bob, images, 6, [BOB], size_bytes=2_000_000)
    federation.sync()
    assert alice.reader.stored_bytes(BOB) > 10**7
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, {BOB})
    assert choose(store, bytes(16), 1000, ALICE) == (ALICE, BOB)
    assert choose(store, bytes(16), 10**8, ALICE) == (ALICE,)
    surely = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, {BOB}, needs_certain_space=True)
    assert surely(store, bytes(16), 1000, ALICE) == (ALICE,), "what leaves a full home goes to no other one"


def test_a_changed_file_stays_where_it_was(tmp_path: Path) -> None:
    """Only what changed is sent there, and needs room: by hosts that say what is free, and by earlier versions'."""
    for free_bytes in (None, 10**6):
        folder = tmp_path / str(free_bytes)
        folder.mkdir()
        federation = federation_with(folder, free_bytes=free_bytes, bob=10**7, carol=10**7, dave=10**7, erin=10**7)
        alice = federation.catalogs["alice"]
        store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
        present = {f"{name}.{FEDERATION}" for name in ("alice", "bob", "carol", "dave", "erin")}
        choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, present)
        new = {choose(store, bytes([number]) * 16, 9 * 10**5, ALICE) for number in range(30)}
        assert len(new) > 1
        for number in range(30):
            assert choose(store, bytes([number]) * 16, 10**8, ALICE, earlier={ALICE: 9, BOB: 9}) == (ALICE, BOB)
        never_came = {ALICE: 9, BOB: 10**8}
        assert choose(store, bytes(16), 10**8, ALICE, earlier=never_came) == (ALICE,), (
            "not for ever where it never fits"
        )
        present.remove(BOB)
        assert choose(store, bytes(16), 1000, ALICE, earlier={ALICE: 9, BOB: 9})[1] != BOB
        federation.close()


@pytest.mark.parametrize(("free_bytes", "chosen"), [(10**7, (ALICE, BOB)), (None, (ALICE,))])
def test_holes_need_no_room_except_at_an_earlier_release(
    tmp_path: Path, free_bytes: int | None, chosen: tuple[str, ...]
) -> None:
    """That one would count the whole size against its pledge, and take no other file."""
    alice = federation_with(tmp_path, free_bytes=free_bytes, bob=10**7).catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, {BOB})
    assert choose(store, bytes(16), 10**9, ALICE, 10**9 - 1000) == chosen
    assert choose(store, bytes(16), 10**9, ALICE, 10**8) == (ALICE,)
    assert choose(store, bytes(16), 10**6, ALICE, 1000) == (ALICE, BOB)


def test_holes_need_room_everywhere_beside_a_home_of_an_earlier_release(tmp_path: Path) -> None:
    """That one would take the sparse file's host for full, and give it no copies of its own files."""
    federation = federation_with(tmp_path, free_bytes=10**7, bob=10**7)
    carol = federation.add("carol")
    key = federation.keys["carol"].wrapping_key.public_key().public_bytes_raw()
    record = feed_pb2.MemberOperation(id=operation_id(), card=feed_pb2.Card(wrapping_key=key))
    carol.writer.append_member([record])
    federation.sync()
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, {BOB, CAROL})
    assert choose(store, bytes(16), 10**9, ALICE, 10**9 - 1000) == (ALICE,)
    assert choose(store, bytes(16), 10**9, ALICE, 10**9 - 1000, earlier={BOB: 9}) == (ALICE, BOB), "a copy stays"


def test_a_file_whose_holes_outgrow_the_pledge_of_an_earlier_release_leaves_it(tmp_path: Path) -> None:
    """It would take the changed chunks, and after them no other file."""
    alice = federation_with(tmp_path, bob=10**7).catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    choose = MemberChooser(alice, cast(Any, SimpleNamespace(all=tuple)), ALICE, {BOB})
    assert choose(store, bytes(16), 10**9, ALICE, 10**9 - 1000, earlier={BOB: 9}) == (ALICE,)
    assert choose(store, bytes(16), 10**6, ALICE, 10**6 - 1000, earlier={BOB: 9}) == (ALICE, BOB)


def test_a_home_that_offers_more_than_its_disk_has_says_what_is_free() -> None:
    """Rounded, so that its member record seldom changes."""
    stated = free_bytes_to_publish(None, 50 * 10**9, 15 * 10**12)
    assert 25 * 10**9 <= stated <= 50 * 10**9
    assert free_bytes_to_publish(stated, 49 * 10**9, 15 * 10**12) == stated
    assert free_bytes_to_publish(stated, 0, 15 * 10**12) == 0
