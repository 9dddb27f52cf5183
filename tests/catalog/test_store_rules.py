"""Append-only DataStores and quotas, where changes are committed: they count for everybody, the owner included."""

import errno
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from catalog.test_snapshots import point
from support.catalogs import TestFederation, commit_path, operation_id, put, put_versions, steps

from collective.catalog import Catalog, datastores
from collective.catalog.commit import inode_numbers, store_rules
from collective.catalog.commit.batch import commit_operations
from collective.catalog.limits import DAY_SECONDS
from collective.catalog.queries.space_used import FEW_ENTRIES, count_used, quota_left
from collective.catalog.retention.release import ALL_OF_THEM, Rule, release_ended
from collective.catalog.retention.running_time import note_running
from collective.catalog.snapshots.truncate import drop_entries
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.errors import Refused
from collective.wire import control_pb2, feed_pb2, submit_pb2


class Bob:
    """Another member's program: it hands in what it likes. With a `domain` that of a member who is there."""

    def __init__(self, federation: TestFederation, alice: Catalog, domain: str = "") -> None:
        self.federation, self.alice = federation, alice
        self.domain = domain or federation.add("bob").own_domain
        if not domain:
            datastores.grant(
                alice.writer, b"/safe", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective"
            )
        self.store = alice.reader.datastores()[0].feed_id
        self.numbers = iter(inode_numbers.lease_numbers(alice.writer, self.store, self.domain, 100))

    def make(self, name: bytes, size: int = 0, mode: int = 0o100644) -> int:
        """The errno, 0 when it is made."""
        create = feed_pb2.Create(parent=1, name=name, inode=next(self.numbers), mode=mode)
        if size:
            create.content.CopyFrom(feed_pb2.Content(size_bytes=size, inline=bytes(size)))
        return self.hand_in(create=create)

    def write(self, path: bytes, size: int) -> int:
        content = feed_pb2.Content(size_bytes=size, inline=bytes(size))
        return self.hand_in(set_content=feed_pb2.SetContent(inode=self.number(path), content=content))

    def link(self, path: bytes, name: bytes) -> int:
        return self.hand_in(link=feed_pb2.Link(inode=self.number(path), parent=1, name=name))

    def unlink(self, name: bytes) -> int:
        return self.hand_in(unlink=feed_pb2.Unlink(parent=1, name=name, inode=self.number(b"/safe/" + name)))

    def rename(self, name: bytes, new_name: bytes, made_ns: int = 0) -> int:
        number = self.number(b"/safe/" + name)
        change = feed_pb2.Rename(inode=number, from_parent=1, from_name=name, to_parent=1, to_name=new_name)
        return self.hand_in(rename=change, time_nanoseconds=made_ns)

    def exchange(self, name: bytes, other: bytes) -> int:
        inodes = {"inode": self.number(b"/safe/" + name), "replaced_inode": self.number(b"/safe/" + other)}
        return self.hand_in(
            rename=feed_pb2.Rename(
                from_parent=1, from_name=name, to_parent=1, to_name=other, flags=RENAME_EXCHANGE, **inodes
            )
        )

    def label(self, path: bytes, value: bytes, name: bytes = b"user.note") -> int:
        return self.hand_in(set_xattr=feed_pb2.SetXattr(inode=self.number(path), name=name, value=value))

    def number(self, path: bytes) -> int:
        return self.alice.reader.tree.resolve(path).number

    def hand_in(self, **change: object) -> int:
        return self.hand_in_all([change])[0]

    def hand_in_all(self, changes: Iterable[dict[str, Any]]) -> list[int]:
        operations = (feed_pb2.TreeOperation(id=operation_id(self.domain), **change) for change in changes)
        staged = [submit_pb2.StagedOperation(operation=operation) for operation in operations]
        now = self.federation.clock.wall()
        outcomes, _ = commit_operations(
            self.alice.writer, self.store, staged, actor_domain=self.domain, now=now, compare_and_set=True
        )
        assert all((one.outcome == submit_pb2.APPLIED) == (one.errno == 0) for one in outcomes)
        return [one.errno for one in outcomes]


def limited(catalog: Catalog, **limits: object) -> Catalog:
    datastores.configure_datastore(
        catalog.writer, control_pb2.CreateDataStoreRequest(path=b"/safe", limits=control_pb2.DataStoreLimits(**limits))
    )  # type: ignore[arg-type]
    return catalog


def remove(catalog: Catalog, path: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")


def move(catalog: Catalog, source: bytes, destination: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.MovePath(source=source, destination=destination), "")


def overwrite(catalog: Catalog, path: bytes, times: int) -> None:
    for number in range(times):
        put(catalog, path, bytes([number]) * 500)


def test_a_file_of_an_append_only_datastore_stays_until_its_time_is_over(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], append_only=True, keep_seconds=30 * DAY_SECONDS)
    put(alice, b"/safe/a/file", b"first")
    put(alice, b"/safe/other", b"other")
    for change in (
        lambda: put(alice, b"/safe/a/file", b"second"),
        lambda: put(alice, b"/safe/a/file", b""),
        lambda: remove(alice, b"/safe/a/file"),
        lambda: remove(alice, b"/safe/a"),
        lambda: move(alice, b"/safe/other", b"/safe/a/file"),
    ):
        with pytest.raises(Refused, match="append-only"):
            change()
    note_running(alice.writer, DAY_SECONDS)
    put(alice, b"/safe/later", b"later")
    federation.clock.advance(1000 * DAY_SECONDS)  # a clock that is wrong ends nothing
    with pytest.raises(Refused, match="append-only"):
        remove(alice, b"/safe/other")
    note_running(alice.writer, 30 * DAY_SECONDS)
    put(alice, b"/safe/a/file", b"second")
    remove(alice, b"/safe/other")
    with pytest.raises(Refused, match="append-only"):
        remove(alice, b"/safe/later")


@pytest.mark.parametrize(
    ("name", "final"),
    [
        *((b"pack" + suffix, b"pack") for suffix in (b"-tmp-2094", b".tmp.7c1e", b".9f3a11c2.partial")),
        (b"n" * 84 + b".9f3a11c2.partial", b"n" * 97 + b".mkv"),
        ("映".encode() * 35 + b".9f3a11c2.partial", "映".encode() * 40 + b".mkv"),
    ],
    ids=["restic", "kopia", "rclone", "shortened", "shortened to a character"],
)
def test_a_rename_that_was_made_in_time_may_arrive_late(federation: TestFederation, name: bytes, final: bytes) -> None:
    """The names of restic, kopia and rclone. Claiming an early time allows no other rename."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    bob = Bob(federation, alice)
    assert bob.make(name, 10) == bob.make(b"home.tar.part-aa", 10) == 0
    put(alice, b"/safe/hers.tmp", b"hers")
    made_ns = int(federation.clock.wall() * 1e9)
    federation.clock.advance(3600)
    for old, new in ((name, b"j" * len(final)), (b"home.tar.part-aa", b"home.tar"), (b"hers.tmp", b"hers")):
        assert bob.rename(old, new, made_ns) == errno.EPERM
    assert bob.rename(name, final, made_ns + 3600 * 10**9) == errno.EPERM
    assert bob.rename(name, final, made_ns) == 0


def test_a_new_ctime_does_not_make_a_file_in_a_snapshot_young(federation: TestFederation) -> None:
    """It could be given a housekeeping name then, and be removed."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    bob = Bob(federation, alice)
    put(alice, b"/safe/photo", b"hers")
    assert bob.label(b"/safe/photo", b"one") == 0
    federation.clock.advance(3600)
    drop_entries(alice.writer, bob.store, point(alice, bob.store))
    chmod = feed_pb2.SetAttributes(inode=bob.number(b"/safe/photo"), mode=0o600)
    assert bob.hand_in(set_attributes=chmod, time_nanoseconds=int(federation.clock.wall() * 1e9)) == 0
    assert bob.rename(b"photo", b"nonce") == bob.label(b"/safe/photo", b"two") == errno.EPERM


def test_what_programs_write_beside_takes_its_name(federation: TestFederation) -> None:
    """An empty file is filled, a new one renamed; an hour later it has its name for good."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    put(alice, b"/safe/file-tmp", b"")
    put(alice, b"/safe/file-tmp", b"whole")
    move(alice, b"/safe/file-tmp", b"/safe/file")
    federation.clock.advance(3600)
    with pytest.raises(Refused, match="append-only"):
        move(alice, b"/safe/file", b"/safe/encrypted")


def test_backup_programs_can_remove_their_locks(federation: TestFederation) -> None:
    """In a repository; the same names elsewhere are files like others."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    for path in (b"restic/config", b"restic/data/00/pack", b"restic/locks/1a", b"borg/config", b"borg/data/0/1"):
        put(alice, b"/safe/" + path)
    for path in (b"borg/index.7", b"borg/nonce", b"photos/index.7", b"photos/locks/1a"):
        put(alice, b"/safe/" + path)
    federation.clock.advance(3600)
    put(alice, b"/safe/borg/nonce", b"another")
    for path in (b"restic/locks/1a", b"borg/index.7"):
        remove(alice, b"/safe/" + path)
    for path in (b"restic/data/00/pack", b"restic/config", b"borg/data/0/1", b"photos/index.7", b"photos/locks/1a"):
        with pytest.raises(Refused, match="append-only"):
            remove(alice, b"/safe/" + path)


def test_no_name_makes_a_kept_file_pass_for_what_backup_programs_rewrite(federation: TestFederation) -> None:
    """Neither another name for it, nor a repository that is made around it."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    for name in (b"photo", b"index.7"):
        put(alice, b"/safe/" + name, b"evidence")
    bob = Bob(federation, alice)
    assert (bob.make(b"config"), bob.make(b"data", mode=0o040755)) == (0, 0)
    assert bob.write(b"/safe/index.7", 3) == errno.EPERM
    assert bob.unlink(b"index.7") == errno.EPERM
    put(alice, b"/safe/repository/config")
    assert (bob.link(b"/safe/photo", b"second"), bob.unlink(b"photo"), bob.rename(b"second", b"photo")) == (0, 0, 0)
    commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=b"/safe/repository/data"), "")
    inside = feed_pb2.Link(inode=bob.number(b"/safe/photo"), parent=bob.number(b"/safe/repository"), name=b"index.1")
    assert bob.hand_in(link=inside) == errno.EPERM
    put(alice, b"/safe/repository/index.2", b"index")
    assert (bob.link(b"/safe/repository/index.2", b"index"), bob.write(b"/safe/index", 3)) == (0, errno.EPERM)


@pytest.mark.parametrize("path", [b"index.7", b"repository/index.7", b"repository/locks/1a"])
def test_who_wrote_a_file_cannot_give_it_a_name_to_remove_it_by(federation: TestFederation, path: bytes) -> None:
    """Not in the first minutes either, in which it may be renamed; nor by its folder's name, nor by an exchange."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    for name in (b"config", b"data/0/1", b"locks/1b"):
        put(alice, b"/safe/repository/" + name)
    put(alice, b"/safe/new/photo", b"evidence")
    with pytest.raises(Refused, match="append-only"):
        move(alice, b"/safe/new/photo", b"/safe/" + path)
    with pytest.raises(Refused, match="append-only"):
        move(alice, b"/safe/new", b"/safe/repository/lock.exclusive")
    owner = Bob(federation, alice, alice.own_domain)
    put(alice, b"/safe/index.8")
    assert owner.rename(b"index.8", b"photo.jpg") == 0
    put(alice, b"/safe/index.9")
    assert owner.exchange(b"photo.jpg", b"index.9") == errno.EPERM
    move(alice, b"/safe/new/photo", b"/safe/photo")


@pytest.mark.parametrize(
    ("written", "name"),
    [
        (b"index.5-1x_7.tmp", b"index.5"),
        (b"integrity.5.tmp", b"integrity.5"),
        (b".index.5.Ab3dEf", b"index.5"),
        (b"index.5.1a2b3c4d.partial", b"index.5"),
        (b"locks/1a-tmp-77", b"locks/1a"),
    ],
)
def test_programs_write_what_they_remove_later_beside_its_name(
    federation: TestFederation, written: bytes, name: bytes
) -> None:
    """borg, rsync, rclone, restic. borg takes its lock by renaming a folder with an empty file."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    for other in (b"config", b"data/0/1", b"lock.exclusive.x1.tmp/host"):
        put(alice, b"/safe/borg/" + other, b"" if b"lock" in other else b"x")
    put(alice, b"/safe/borg/" + written, b"index")
    move(alice, b"/safe/borg/" + written, b"/safe/borg/" + name)
    move(alice, b"/safe/borg/lock.exclusive.x1.tmp", b"/safe/borg/lock.exclusive")
    federation.clock.advance(3600)
    remove(alice, b"/safe/borg/" + name)
    remove(alice, b"/safe/borg/lock.exclusive")


def test_what_a_kept_file_is_labelled_with_is_kept_too(federation: TestFederation) -> None:
    """Programs label what they have just written; later something can be added, and nothing replaced."""
    alice = limited(federation.catalogs["alice"], append_only=True)
    put(alice, b"/safe/photo")
    bob = Bob(federation, alice)
    assert (bob.label(b"/safe/photo", b"draft"), bob.label(b"/safe/photo", b"Rome")) == (0, 0)
    federation.clock.advance(3600)
    assert (bob.label(b"/safe/photo", b"x"), bob.label(b"/safe/photo", b"Rome")) == (errno.EPERM, 0)
    assert bob.label(b"/safe/photo", b"2024", name=b"user.year") == 0


def test_who_makes_a_file_larger_needs_room_for_that_himself(federation: TestFederation) -> None:
    """Also by extended attributes, and after a restart, when everything is counted anew."""
    alice = limited(federation.catalogs["alice"], member_quotas={"bob.media.collective": 100})
    put(alice, b"/safe/hers", bytes(50))
    bob = Bob(federation, alice)
    assert bob.write(b"/safe/hers", 200) == errno.EDQUOT
    assert (bob.write(b"/safe/hers", 130), bob.make(b"his", 30)) == (0, errno.EDQUOT)
    bob.alice = alice = federation.restart("alice")
    assert bob.make(b"his", 30) == errno.EDQUOT
    assert (bob.write(b"/safe/hers", 60), bob.make(b"his", 30)) == (0, 0)
    assert (bob.label(b"/safe/hers", bytes(100)), bob.label(b"/safe/his", bytes(20))) == (errno.EDQUOT, 0)


@pytest.mark.parametrize(("path", "her_errno"), [(b"/safe/hers", errno.EDQUOT), (b"/safe", 0)], ids=["file", "root"])
def test_only_the_datastores_quota_limits_extended_attributes_on_what_others_made(
    federation: TestFederation, path: bytes, her_errno: int
) -> None:
    """The limit that docs/guide/friends.md states: they count for the inode's creator, and the root has none."""
    alice = federation.catalogs["alice"]
    limited(alice, quota_bytes=550, member_quotas={"bob.media.collective": 100, alice.own_domain: 200})
    put(alice, b"/safe/hers", b"")
    bob, owner = Bob(federation, alice), Bob(federation, alice, alice.own_domain)
    assert [bob.label(path, bytes(94), b"user.%d" % number) for number in range(6)] == [0] * 5 + [errno.EDQUOT]
    assert (bob.make(b"his", 1), owner.make(b"more", 1)) == (0, her_errno)


def test_what_a_member_added_to_anothers_file_stays_his(federation: TestFederation) -> None:
    """When the content of before is gone, and where there was none yet."""
    alice = limited(federation.catalogs["alice"], member_quotas={"bob.media.collective": 100})
    put(alice, b"/safe/hers", bytes(50))
    bob = Bob(federation, alice)
    assert Bob(federation, alice, alice.own_domain).make(b"empty") == 0
    assert (bob.write(b"/safe/hers", 100), bob.write(b"/safe/empty", 40)) == (0, 0)
    bob.alice = alice = federation.restart("alice")
    assert alice.writer.files_by_member.of(alice.reader, alice.reader.datastores()[0])[bob.domain] == 90
    release_ended(alice.writer, bob.store, Rule(ALL_OF_THEM), 0)
    assert alice.database.row("SELECT count(*) FROM history") == (0,)
    assert (bob.make(b"his", 20), bob.make(b"small", 10)) == (errno.EDQUOT, 0)


def test_a_quota_counts_files_as_they_are(federation: TestFederation) -> None:
    """What was removed or shortened is free again at once; the refusal names quota, use and remedy."""
    alice = limited(federation.catalogs["alice"], quota_bytes=1000)
    put(alice, b"/safe/one", bytes(600))
    with pytest.raises(Refused, match=r"1.00 kB, of which 400 B are left; remove .* datastore set /safe --quota"):
        put(alice, b"/safe/two", bytes(600))
    put(alice, b"/safe/one", bytes(300))
    put(alice, b"/safe/two", bytes(600))
    remove(alice, b"/safe/one")
    put(alice, b"/safe/three", bytes(400))
    with pytest.raises(Refused, match="quota"):
        put(alice, b"/safe/four", b"1")


def test_earlier_contents_may_take_as_much_as_a_quota_again(federation: TestFederation) -> None:
    """Beyond that somebody who writes one file again and again is stopped, until the owner empties the trash."""
    alice = limited(federation.catalogs["alice"], quota_bytes=1000)
    (store,) = alice.reader.datastores()
    with pytest.raises(Refused, match=r"removed files and earlier versions take .* trash empty /safe --versions"):
        overwrite(alice, b"/safe/one", 2 * FEW_ENTRIES)
    remove(alice, b"/safe/one")
    assert sum(alice.writer.earlier_by_member.of(alice.reader, store).values()) > 1000
    release_ended(alice.writer, store.feed_id, Rule(ALL_OF_THEM), 0)
    put(alice, b"/safe/one", bytes(500))


def test_a_quota_that_is_spent_counts_before_one_that_is_only_exceeded(federation: TestFederation) -> None:
    """A member over its own quota may still overwrite files; once the DataStore's earlier contents fill it, not even
    that. The remedy can be typed as shown."""
    alice = federation.catalogs["alice"]
    limits = control_pb2.DataStoreLimits(quota_bytes=100, member_quotas={alice.own_domain: 20})
    store = datastores.configure_datastore(
        alice.writer, control_pb2.CreateDataStoreRequest(path=b"/old films", limits=limits)
    )
    left = quota_left(store, {alice.own_domain: 35, "bob": 15}, alice.own_domain, {"bob": 155})
    assert left is not None
    assert left.refuses(0)
    assert "collective trash empty '/old films' --versions" in left.message


def test_a_members_quota_is_his_alone(federation: TestFederation) -> None:
    bob = federation.add("bob")
    alice = limited(federation.catalogs["alice"], member_quotas={bob.own_domain: 100})
    datastores.grant(alice.writer, b"/safe", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    federation.sync()
    put(alice, b"/safe/hers", bytes(4000))
    store = alice.reader.datastores()[0].feed_id
    numbers = inode_numbers.lease_numbers(alice.writer, store, bob.own_domain, 10)

    def create(name: bytes, size: int) -> submit_pb2.OperationOutcome:
        content = feed_pb2.Content(size_bytes=size, inline=bytes(size))
        number = numbers.start + len(name)
        made = feed_pb2.Create(parent=1, name=name, inode=number, mode=0o100644, content=content)
        operation = feed_pb2.TreeOperation(id=operation_id(bob.own_domain), create=made)
        staged = [submit_pb2.StagedOperation(operation=operation)]
        now = federation.clock.wall()
        return commit_operations(
            alice.writer, store, staged, actor_domain=bob.own_domain, now=now, compare_and_set=True
        )[0][0]

    assert create(b"1", 90).outcome == submit_pb2.APPLIED
    refused = create(b"22", 20)
    assert (refused.outcome, refused.errno) == (submit_pb2.REFUSED, errno.EDQUOT)
    assert create(b"333", 10).outcome == submit_pb2.APPLIED


def test_a_refused_change_counts_for_no_quota(federation: TestFederation) -> None:
    """Neither as space that is taken, nor as space that was freed."""
    bob = Bob(federation, limited(federation.catalogs["alice"], quota_bytes=1000))
    assert bob.make(b"x" * 256, 600) == errno.EINVAL
    assert bob.make(b"one", 600) == 0
    malformed = feed_pb2.Content(size_bytes=0, inline=b"more than it says")
    assert bob.hand_in(set_content=feed_pb2.SetContent(inode=bob.number(b"/safe/one"), content=malformed))
    assert bob.make(b"two", 600) == errno.EDQUOT


@pytest.mark.parametrize("mode", [0o100644, 0o40755], ids=["file", "folder"])
def test_extended_attributes_free_their_quota_with_their_inode(federation: TestFederation, mode: int) -> None:
    alice = federation.catalogs["alice"]
    limits = control_pb2.DataStoreLimits(quota_bytes=1000)
    datastores.configure_datastore(alice.writer, control_pb2.CreateDataStoreRequest(path=b"/safe", limits=limits))
    bob = Bob(federation, alice)
    assert [bob.make(b"labelled", mode=mode), bob.label(b"/safe/labelled", bytes(600))] == [0, 0]
    assert bob.unlink(b"labelled") == 0
    assert [bob.make(b"too large", 1001), bob.make(b"fits", 1000)] == [errno.EDQUOT, 0]


@pytest.mark.parametrize("removes", [True, False])
def test_what_a_member_added_to_anothers_file_is_free_when_that_content_goes(
    federation: TestFederation, removes: bool
) -> None:
    alice = limited(federation.catalogs["alice"], member_quotas={"bob.media.collective": 100})
    put(alice, b"/safe/hers", bytes(10))
    bob, owner = Bob(federation, alice), Bob(federation, alice, alice.own_domain)
    assert bob.write(b"/safe/hers", 100) == 0
    assert (owner.unlink(b"hers") if removes else owner.write(b"/safe/hers", 10)) == 0
    assert bob.make(b"his", 50) == 0


def test_a_change_of_anothers_file_is_counted_without_reading_all_files(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], member_quotas={"bob.media.collective": 1000})
    bob, files = Bob(federation, alice), 300
    put_versions(alice, bob.store, files, [alice.own_domain])
    put(alice, b"/safe/hers", bytes(10))
    store, usage = alice.reader.store(bob.store), alice.writer.files_by_member
    assert steps(alice, lambda: count_used(alice.reader, store, [2])) < files
    for change in (
        lambda: bob.write(b"/safe/hers", 100),
        lambda: bob.write(b"/safe/hers", 50),
        lambda: bob.label(b"/safe/hers", b"note"),
        lambda: bob.make(b"his", 7),
        lambda: bob.unlink(b"hers"),
    ):
        assert change() == 0
        assert steps(alice, lambda: usage.of(alice.reader, store)) < files
        assert Counter(usage.of(alice.reader, store)) == count_used(alice.reader, store)


def test_a_quota_that_is_set_later_counts_what_the_member_added_to_anothers_file(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], quota_bytes=10_000)
    bob = Bob(federation, alice)
    put(alice, b"/safe/hers", bytes(10))
    assert bob.write(b"/safe/hers", 100) == 0
    limited(alice, member_quotas={bob.domain: 100})
    assert bob.make(b"his", 50) == errno.EDQUOT
    assert bob.unlink(b"hers") == 0
    assert bob.make(b"his", 101) == errno.EDQUOT


@pytest.mark.parametrize("name", [b"", b"user.a\0", b"user." + b"x" * 251], ids=["empty", "nul", "long"])
def test_an_attribute_name_that_listxattr_cannot_return_is_refused(federation: TestFederation, name: bytes) -> None:
    bob = Bob(federation, limited(federation.catalogs["alice"], quota_bytes=1000))
    assert (bob.label(b"/safe", b"", name), bob.label(b"/safe", b"")) == (errno.EINVAL, 0)


def test_a_link_that_no_file_system_takes_is_refused(federation: TestFederation) -> None:
    bob = Bob(federation, limited(federation.catalogs["alice"]))
    for target, number in ((b"a\0b", errno.EINVAL), (b"a" * 4096, errno.EINVAL), (b"a" * 4095, 0)):
        link = feed_pb2.Create(parent=1, name=b"link", inode=next(bob.numbers), mode=0o120777, symlink_target=target)
        assert bob.hand_in(create=link) == number


def test_checking_many_removals_keeps_few_inodes_and_judges_the_last(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_rules, "REMOVALS_PER_VIEW", 4)
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    put_versions(alice, store.feed_id, 30, [alice.own_domain])
    federation.sync()
    files = alice.reader.tree.list(alice.reader.tree.resolve(b"/media").ino)
    removals = [feed_pb2.TreeOperation(unlink={"parent": 1, "name": name, "inode": one.number}) for name, one in files]
    checks: Any = store_rules.check_removals(alice.writer, store, removals, federation.clock.wall())
    kept = [len(checks.gi_frame.f_locals["view"].tables._inodes) for _ in checks]
    assert (len(kept), max(kept)) == (30, 4)
    queued = [feed_pb2.TreeOperation(unlink={"parent": 1, "name": b"new", "inode": 1 << 30})] * 9
    at_bob, now = bob.reader.store(store.feed_id), federation.clock.wall()
    with pytest.raises(Refused):
        list(store_rules.check_removals(bob.writer, at_bob, [*queued, removals[0]], now))


def test_an_exchange_moves_no_old_file_and_gives_none_a_name_to_remove_it_by(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], append_only=True)
    put(alice, b"/safe/old", b"evidence")
    federation.clock.advance(3600)
    bob = Bob(federation, alice)
    assert (bob.make(b"one", 3), bob.make(b"two", 3), bob.make(b"nonce")) == (0, 0, 0)
    assert bob.exchange(b"one", b"old") == bob.exchange(b"nonce", b"one") == errno.EPERM
    assert bob.exchange(b"one", b"two") == 0


@pytest.mark.parametrize("marker", [b"config", b"data"])
def test_half_a_repository_has_no_housekeeping_files(federation: TestFederation, marker: bytes) -> None:
    alice = limited(federation.catalogs["alice"], append_only=True)
    for name in (marker, b"index.7"):
        put(alice, b"/safe/" + name)
    with pytest.raises(Refused, match="append-only"):
        remove(alice, b"/safe/index.7")


def test_a_kept_file_is_not_overwritten_through_its_housekeeping_name(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], append_only=True)
    for name in (b"config", b"data", b"index.7"):
        put(alice, b"/safe/" + name)
    bob = Bob(federation, alice)
    assert bob.write(b"/safe/index.7", 3) == 0
    assert (bob.link(b"/safe/index.7", b"photo"), bob.write(b"/safe/index.7", 4)) == (0, errno.EPERM)


def test_a_file_is_kept_from_its_completion_within_a_batch(federation: TestFederation) -> None:
    alice = limited(federation.catalogs["alice"], append_only=True)
    bob = Bob(federation, alice)
    assert bob.make(b"photo") == 0
    writes = (
        feed_pb2.SetContent(
            inode=bob.number(b"/safe/photo"),
            content=feed_pb2.Content(size_bytes=1, inline=data),
            provisional=data < b"2",
        )
        for data in (b"1", b"2", b"3")
    )
    assert bob.hand_in_all({"set_content": write} for write in writes) == [0, 0, errno.EPERM]
