"""Commands and options that the other tests of real homes do not use."""

import errno
import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.homes import Federation, Home, is_shown, wait_for
from support.poor_machine import check_mounting

from collective.catalog.queries.joined_tree import JoinedTree
from collective.cli import calls, datastore, names, trash
from collective.cli.main import collective
from collective.daemon.commands import put

pytestmark = pytest.mark.long

BOB = "bob@media.collective"
FILM = bytes(range(250)) * 1200


@pytest.fixture
def homes(federation: Federation, tmp_path: Path) -> tuple[Home, Home]:
    """bob may read and write in alice's /media, which has the only copy of `film`."""
    alice, bob = federation.found(), federation.join("bob")
    alice.start()
    bob.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write", BOB)
    (tmp_path / "film").write_bytes(FILM)
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: bob.run("ls", "/media/film").code == 0, "bob to see the film")
    return alice, bob


def test_an_owner_streams_copies_and_converts_a_folder(homes: tuple[Home, Home], tmp_path: Path) -> None:
    alice, bob = homes
    assert subprocess.check_output(bob.command("get", "/media/film", "-")) == FILM
    (folder := tmp_path / "album").mkdir()
    for name in ("one", "two"):
        os.link(tmp_path / "film", folder / name)
    for tag, mode, target in (b"old", 0o644, "one"), (b"new", 0o600, "two"):
        os.setxattr(folder / "one", "user.tag", tag)
        (folder / "one").chmod(mode)
        (folder / "link").unlink(missing_ok=True)
        (folder / "link").symlink_to(target)
        alice.ok("put", folder, "/media/")
    alice.ok("cp", "/media/album/one", "/media/album/copy")
    alice.ok("datastore", "create", "/media/album", "--from-folder")
    alice.ok("get", "/media/album", back := tmp_path / "back")
    assert (back / "one").samefile(back / "two")
    assert os.readlink(back / "link") == "two"
    for file in (back / "one", back / "copy"):
        assert (file.read_bytes(), os.getxattr(file, "user.tag"), file.stat().st_mode & 0o777) == (FILM, b"new", 0o600)
    wait_for(lambda: "film" in alice.run("ls", "--at", "1s", "/media").out, "the film to be a second old")
    assert "there was no /media" in alice.run("ls", "--at", "2001-01-01", "/media").err


def test_what_a_converted_folder_leaves_in_the_old_trash(homes: tuple[Home, Home], tmp_path: Path) -> None:
    alice, _ = homes
    for name in ("kept", "removed"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
        alice.ok("put", tmp_path / name, f"/media/tax/{name}")
    wait_for(lambda: "removed" in alice.run("ls", "--at", "1s", "/media/tax").out, "the files to be a second old")
    before = datetime.now(UTC).isoformat()
    alice.ok("datastore", "create", "/media/tax", "--from-folder")
    assert "datastore rename /media/tax NEW_PATH" in alice.run("ls", "--at", before, "/media/tax").err
    alice.ok("rm", "/media/tax/removed")
    assert "--versions gives those up too" in alice.ok("trash", "empty", "/media/tax", "--yes").err
    alice.ok("trash", "empty", "/media/tax/removed", "--versions", "--yes")
    alice.ok("datastore", "rename", "/media/tax", "/private")
    assert alice.ok("ls", "--at", before, "/media/tax").out.split() == ["kept"]
    alice.ok("put", tmp_path / "removed", "/media/tax/other")
    alice.ok("rm", "/media/tax/other")
    alice.ok("datastore", "rename", "/media", "/family")
    assert "trash empty /private --versions" in alice.ok("datastore", "revoke", "/private", BOB).err
    alice.ok("trash", "empty", "/private", "--versions", "--yes")
    assert [item["path"] for item in alice.ok("trash", "list", "--json").json["removed"]] == ["/family/tax/other"]
    alice.ok("datastore", "grant", "/private", "read", BOB)
    assert "trash" not in alice.ok("datastore", "revoke", "/private", BOB).err


@pytest.mark.parametrize(("place", "step"), [(put, "read_tree"), (put._Put, "_request")], ids=["scan", "commit"])
def test_a_put_does_not_go_on_in_the_datastore_that_takes_the_path(homes, tmp_path, monkeypatch, place, step) -> None:
    """bob's own /media hides alice's until he renames it."""
    alice, bob = homes
    bob.ok("datastore", "create", "/media", "--yes")
    for source in (sources := [tmp_path / "diary", tmp_path / "taxes"]):
        source.write_text("private")
    request, renamed = getattr(place, step), []

    def rename_first(*arguments):
        renamed[:] = renamed or [bob.ok("datastore", "rename", "/media", "/mine")]
        return request(*arguments)

    monkeypatch.setattr(place, step, rename_first)
    assert CliRunner().invoke(collective, bob._words("put", "--move", *sources, "/media/")).exit_code
    assert "/media now means the DataStore of alice" in renamed[0].err
    assert all(source.exists() for source in sources)
    assert alice.ok("ls", "/media").out.split() == bob.ok("ls", "/media").out.split() == ["film"]


def test_a_friend_is_told_how_a_folder_that_leads_to_a_datastore_takes_files(homes, tmp_path) -> None:
    alice, bob = homes
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    alice.ok("datastore", "create", "/media/z/kids")
    wait_for(lambda: bob.run("ls", "/media/z/kids").code == 0, "bob to know it")
    assert "collective mkdir -p /media/z" in bob.run("put", tmp_path / "film", "/media/z/film").err
    alice.ok("mkdir", "-p", "/media/z")
    wait_for(lambda: bob.run("put", tmp_path / "film", "/media/z/film").code == 0, "bob to have the folder")


@pytest.mark.parametrize("owner", [0, 1], ids=["own", "a friend's"])
def test_a_datastore_with_another_in_a_folder_is_not_half_deleted(homes, tmp_path, owner) -> None:
    alice, other = homes[0], homes[owner]
    alice.ok("put", tmp_path / "film", "/media/z/outer")
    other.ok("datastore", "create", "/media/z/kids", "--yes")
    wait_for(lambda: "/media/z/kids" in alice.ok("datastore", "list").out, "alice to know it")
    refused = alice.run("datastore", "delete", "-r", "/media")
    assert "collective datastore rename /media NEW_PATH" in refused.err
    assert alice.ok("ls", "/media").out.split() == ["film", "z/"]
    alice.ok("datastore", "rename", "/media", "/old")
    alice.ok("datastore", "delete", "-r", "/old")
    assert "/media/z/kids" in alice.ok("datastore", "list").out


@pytest.mark.parametrize(
    ("module", "words"),
    [(names, ["rm", "/media/a", "/media/film"]), (datastore, ["datastore", "delete", "-r", "/media"])],
    ids=["rm", "delete"],
)
def test_a_removal_does_not_go_on_in_the_datastore_that_takes_the_path(homes, tmp_path, monkeypatch, module, words):
    alice, _ = homes
    alice.ok("datastore", "create", "/other")
    for path in ("/media/a", "/other/film"):
        alice.ok("put", tmp_path / "film", path)
    commit = module.commit

    def swap_afterwards(*arguments, **more):
        reply = commit(*arguments, **more)
        alice.ok("datastore", "rename", "/media", "/old")
        alice.ok("datastore", "rename", "/other", "/media")
        return reply

    monkeypatch.setattr(names, "PATHS_AT_ONCE", 1)
    monkeypatch.setattr(module, "commit", swap_afterwards)
    assert "has left its DataStore" in str(CliRunner().invoke(collective, alice._words(*words)).exception)
    assert alice.ok("ls", "/media").out.split() == alice.ok("ls", "/old").out.split() == ["film"]


def test_a_removal_that_waits_for_the_mounts_does_not_follow_the_path(homes, tmp_path: Path, monkeypatch) -> None:
    alice, ask_mounts = homes[0], calls.ask_mounts
    alice.ok("datastore", "create", "/other")
    alice.ok("put", tmp_path / "film", "/other/film")

    async def swap_first(*arguments):
        alice.ok("datastore", "rename", "/media", "/old")
        alice.ok("datastore", "rename", "/other", "/media")
        return await ask_mounts(*arguments)

    monkeypatch.setattr(calls, "ask_mounts", swap_first)
    assert "has left its DataStore" in str(CliRunner().invoke(collective, alice._words("rm", "/media/film")).exception)
    assert alice.ok("ls", "/media").out.split() == alice.ok("ls", "/old").out.split() == ["film"]


def test_rm_spares_a_datastore_that_takes_a_free_path_meanwhile(homes, monkeypatch) -> None:
    alice, path_and_owner = homes[0], names.path_and_owner

    def rename_first(*arguments):
        alice.ok("datastore", "rename", "/media", "/free")
        return path_and_owner(*arguments)

    monkeypatch.setattr(names, "path_and_owner", rename_first)
    assert "has left its DataStore" in str(CliRunner().invoke(collective, alice._words("rm", "/free/film")).exception)
    assert alice.ok("ls", "/free").out.split() == ["film"]


def test_an_unchanged_file_is_looked_up_once(homes, tmp_path: Path, monkeypatch) -> None:
    alice, resolve, paths = homes[0], JoinedTree.resolve, []
    (tmp_path / "photo").write_bytes(b"photo" * 2000)
    alice.ok("put", tmp_path / "photo", "/media/")
    monkeypatch.setattr(JoinedTree, "resolve", lambda *asked: paths.append(asked[1]) or resolve(*asked))
    assert "not sent again" in CliRunner().invoke(collective, alice._words("put", tmp_path / "photo", "/media/")).output
    assert paths == [b"/media/photo"]
    assert len(alice.ok("versions", "/media/photo", "--json").json["versions"]) == 1


def test_holes_are_not_said_to_have_been_there(homes, tmp_path: Path) -> None:
    (tmp_path / "image").write_bytes(b"boot")
    os.truncate(tmp_path / "image", 2**31)
    said = homes[0].ok("put", tmp_path / "image", "/media/").out
    assert "2.14 GB are zeros" in said
    assert "there already" not in said


def test_df_names_what_an_open_database_has_left(homes, tmp_path: Path) -> None:
    alice = homes[0]
    check_mounting()
    (tmp_path / "long").write_bytes(os.urandom(80_000_000))
    alice.ok("put", tmp_path / "long", "/media/")
    assert "none of these" not in alice.ok("df").out
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    with (tmp_path / "library/media/database").open("wb", buffering=0) as file:
        for _ in range(4):
            os.pwrite(file.fileno(), content := os.urandom(30_000_000), 0)
            wait_for(
                lambda sent=content: subprocess.check_output(alice.command("get", "/media/database", "-")) == sent, "it"
            )
        wait_for(lambda: "none of these" in alice.ok("df").out, "df to name the earlier states")


def test_storing_the_keys_of_a_home_gives_a_warning(homes) -> None:
    alice = homes[0]
    for name, warns in (("identity", True), ("identity/member-ca.key", True), ("identity/member-ca.crt", False)):
        assert ("can act as that home" in alice.ok("put", alice.path / name, "/media/").err) == warns


def test_a_batch_that_does_not_fit_is_moved_in_order(homes, tmp_path: Path) -> None:
    alice, sources = homes[0], [tmp_path / name for name in "abcd"]
    for source, size_bytes in zip(sources, (1_500_000, 900_000, 900_000, 900_000), strict=True):
        source.write_bytes(source.name.encode() * size_bytes)
    alice.ok("datastore", "set", "/media", "--quota", "2800kB")  # the film takes 300 kB
    assert "the quota of /media" in alice.run("put", "--move", *sources, "/media/").err
    assert [source.name for source in sources if source.exists()] == ["c", "d"]


def test_a_rename_moves_only_the_datastore_that_it_asked_about(homes, monkeypatch) -> None:
    alice, bob = homes
    alice.ok("datastore", "create", "/private")
    bob.ok("datastore", "create", "/films")
    bob.ok("datastore", "grant", "/films", "read", "alice@media.collective")
    wait_for(lambda: alice.run("ls", "/films").code == 0, "alice to see bob's DataStore")

    def swap(question: str) -> bool:
        alice.ok("datastore", "rename", "/media", "/old")
        alice.ok("datastore", "rename", "/private", "/media")
        return True

    monkeypatch.setattr(datastore, "confirmed", swap)
    renamed = CliRunner().invoke(collective, alice._words("datastore", "rename", "/media", "/films"))
    assert "has left its DataStore" in str(renamed.exception)
    assert alice.ok("ls", "/").out.split() == ["films/", "media/", "old/"]


def test_mkdir_makes_several_folders(homes) -> None:
    alice, _ = homes
    alice.ok("mkdir", "/media/a", "/media/a/inner", "/media/b")
    assert sorted(alice.ok("ls", "-R", "/media").out.split()) == ["a/", "a/inner/", "b/", "film"]


def test_a_put_goes_on_when_datastores_appear_that_take_none_of_its_files(homes, tmp_path: Path, monkeypatch) -> None:
    alice, read_tree = homes[0], put.read_tree
    alice.ok("datastore", "create", "/backups/alice")
    (source := tmp_path / "notes").mkdir()
    (source / "diary").write_text("dear")

    def create_first(*arguments):
        for path in ("/backups", "/backups/alice/other"):
            alice.ok("datastore", "create", path)
        return read_tree(*arguments)

    monkeypatch.setattr(put, "read_tree", create_first)
    assert not CliRunner().invoke(collective, alice._words("put", source, "/backups/alice")).exit_code
    assert alice.ok("ls", "/backups/alice").out.split() == ["diary", "other/"]


@pytest.mark.parametrize("is_moved_in", [False, True])
def test_trash_empty_deletes_only_what_it_asked_about(homes, tmp_path: Path, monkeypatch, is_moved_in: bool) -> None:
    alice, _ = homes
    for path in ("/media/junk/a", "/media/junk/later", "/media/good/thesis"):
        alice.ok("put", tmp_path / "film", path)
    alice.ok("rm", "/media/junk/a", "/media/good/thesis")
    for text in ("a file that exists", "with an earlier version"):
        (tmp_path / "draft").write_text(text)
        alice.ok("put", tmp_path / "draft", "/media/junk/draft")

    def answer(question: str) -> bool:
        alice.ok("mv", "/media/junk/draft", "/media/draft")
        alice.ok(*(["mv", "/media/good", "/media/junk"] if is_moved_in else ["rm", "/media/junk/later"]))
        return True

    monkeypatch.setattr(trash, "confirmed", answer)
    assert bool(CliRunner().invoke(collective, alice._words("trash", "empty", "/media/junk")).exit_code) == is_moved_in
    left = {item["path"] for item in alice.ok("trash", "list", "--json").json["removed"]}
    assert left == (
        {"/media/junk/a", "/media/junk/good/thesis"} if is_moved_in else {"/media/good/thesis", "/media/junk/later"}
    )


def test_a_folder_that_was_converted_twice_is_emptied_in_both_old_datastores(homes, tmp_path: Path) -> None:
    alice, _ = homes
    alice.ok("put", tmp_path / "film", "/media/docs/tax/return")
    for path in ("/media/docs", "/media/docs/tax"):
        alice.ok("datastore", "create", path, "--from-folder")
    assert " 2 files" in alice.ok("trash", "empty", "/media/docs", "--versions", "--dry-run").out
    alice.ok("datastore", "rename", "/media/docs/tax", "/media/archive/tax")
    alice.ok("trash", "empty", "/media/archive", "--versions", "--yes")
    assert not alice.ok("trash", "list", "--json").json["removed"]


def test_the_remedy_for_a_folder_that_was_converted_twice_spares_its_neighbours(homes, tmp_path: Path) -> None:
    alice, _ = homes
    for name in ("tax/return", "letter"):
        alice.ok("put", tmp_path / "film", f"/media/docs/{name}")
    for path in ("/media/docs", "/media/docs/tax"):
        alice.ok("datastore", "create", path, "--from-folder")
    alice.ok("datastore", "rename", "/media/docs/tax", "/private")
    alice.ok("datastore", "set", "/private", "--append-only")
    alice.ok("rm", "/media/docs/letter")
    remedies = alice.ok("datastore", "revoke", "/private", BOB).err
    assert remedies.count("trash empty") == remedies.count("trash empty /media/docs/tax --versions") == 2
    alice.ok("trash", "empty", "/media/docs/tax", "--versions", "--yes")
    left = {item["path"]: item["size_bytes"] for item in alice.ok("trash", "list", "--json").json["removed"]}
    size = (tmp_path / "film").stat().st_size
    assert left == {"/media/docs": size, "/media/docs/letter": size}, "the letter, in both DataStores"


@pytest.mark.parametrize("path", ["/media", "/media/docs"])
def test_trash_empty_spares_a_version_that_entered_the_trash_at_its_question(homes, tmp_path, monkeypatch, path):
    alice, _ = homes
    for name in ("thesis", "junk"):
        alice.ok("put", tmp_path / "film", f"/media/docs/{name}")
    alice.ok("rm", "/media/docs/thesis", "/media/docs/junk")
    alice.ok("put", tmp_path / "film", "/media/docs/thesis")  # the removed one is now its earlier version
    monkeypatch.setattr(trash, "confirmed", lambda _: bool(alice.ok("rm", "/media/docs/thesis")))
    assert "other files" in str(CliRunner().invoke(collective, alice._words("trash", "empty", path)).exception)
    assert " 3 files" in alice.ok("trash", "empty", path, "--dry-run").out


def test_a_file_is_counted_once_if_its_folder_was_converted_before_the_one_above(homes, tmp_path: Path) -> None:
    alice, _ = homes
    alice.ok("put", tmp_path / "film", "/media/docs/tax/return")
    for path in ("/media/docs/tax", "/media/docs"):
        alice.ok("datastore", "create", path, "--from-folder")
    assert alice.ok("trash", "empty", "/media/docs", "--dry-run").err.count("/media keeps files") == 1
    for option in ("--dry-run", "--yes"):
        assert " 1 file:" in alice.ok("trash", "empty", "/media/docs", "--versions", option).out


@pytest.mark.parametrize("in_the_way", ["/media/docs", "/media/docs/tax"])
def test_the_remedy_of_revoke_names_a_datastore_that_hides_the_former_folder(homes, tmp_path, in_the_way: str) -> None:
    alice, _ = homes
    alice.ok("put", tmp_path / "film", "/media/docs/tax/return")
    for path in dict.fromkeys([in_the_way, "/media/docs/tax"]):
        alice.ok("datastore", "create", path, "--from-folder")
    alice.ok("datastore", "rename", "/media/docs/tax", "/private")
    for path in ("/private", in_the_way):
        alice.ok("datastore", "create", path, "--append-only")
    assert f"First rename {in_the_way} to" in alice.ok("datastore", "revoke", "/private", BOB).err
    alice.ok("datastore", "rename", in_the_way, "/aside")
    alice.ok("trash", "empty", "/media/docs/tax", "--versions", "--yes")
    alice.ok("datastore", "rename", "/aside", in_the_way)
    alice.ok("datastore", "grant", "/private", "read", BOB)
    assert "trash empty" not in alice.ok("datastore", "revoke", "/private", BOB).err


def test_an_invite_follows_its_datastore_and_is_named_below_it(homes: tuple[Home, Home]) -> None:
    alice, _ = homes
    alice.ok("datastore", "create", "/shared", "--append-only")
    alice.ok("federation", "invite", "create", "--datastores", "/shared:read")
    alice.ok("datastore", "rename", "/shared", "/guests")
    assert "read in /guests" in alice.ok("federation", "invite", "list").out
    notes = alice.ok("datastore", "create", "/guests/diary").err
    assert "invite to /guests gets its rights in /guests/diary too" in notes
    assert "it is not append-only" in notes


def test_a_friend_pins_and_meets_a_quota(homes: tuple[Home, Home], tmp_path: Path) -> None:
    alice, bob = homes
    bob.ok("pin", "/media")
    wait_for(lambda: "1 file, 300 kB, all here" in bob.ok("pin").out, "the pinned film")
    alice.ok("datastore", "set", "/media", "--quota-for", BOB, "100KB")
    wait_for(lambda: "quota" in bob.ok("datastore", "show", "/media").out, "bob to know the quota")
    assert "100 kB are left" in bob.run("put", tmp_path / "film", "/media/bobs").err
    alice.ok("datastore", "set", "/media", "--quota-for", BOB, "none")
    wait_for(lambda: bob.run("put", tmp_path / "film", "/media/bobs").code == 0, "the quota to end")


def test_an_open_file_without_a_name_is_no_change_on_the_way(homes: tuple[Home, Home], tmp_path: Path) -> None:
    check_mounting()
    alice, _ = homes
    (library := tmp_path / "library").mkdir()
    alice.ok("mount", library)
    with open(library / "media/temporary", "wb", buffering=0) as file:
        os.unlink(file.name)
        file.write(b"never sent")
        (library / "media/film").read_bytes()  # so that the mount's report is known to be a later one
        wait_for(lambda: any(one["reads"] and not one["pending"] for one in alice.status()["mounts"]), "an all-clear")


def test_a_friends_mount_refuses_at_once_what_append_only_forbids(homes: tuple[Home, Home], tmp_path: Path) -> None:
    """A new file may lose one of two names, as when a program links it into place."""
    check_mounting()
    alice, bob = homes
    alice.ok("datastore", "set", "/media", "--append-only")
    alice.ok("datastore", "grant", "/media", "delete", BOB)
    alice.ok("mkdir", "/media/later")
    (library := tmp_path / "library").mkdir()
    bob.ok("mount", library)
    wait_for(lambda: is_shown(library / "media/later"), "the new rules at bob's")
    film, second = library / "media/film", library / "media/second"
    os.link(film, second)
    film.unlink()
    for change in (second.unlink, lambda: second.write_bytes(b"new")):
        with pytest.raises(PermissionError) as refusal:
            change()
        assert refusal.value.errno == errno.EPERM
    wait_for(lambda: alice.run("ls", "/media/film").code != 0, "the owner to accept the removal")
    assert subprocess.check_output(alice.command("get", "/media/second", "-")) == FILM


def test_a_friend_mounts_while_the_owner_is_away(homes: tuple[Home, Home], tmp_path: Path) -> None:
    check_mounting()
    alice, bob = homes
    library, merged = tmp_path / "library", tmp_path / "merged"
    for point, options in (library, ()), (merged, ("--merged", "/media")):
        point.mkdir()
        bob.ok("mount", point, *options)
    assert f"{merged}: " in bob.run("doctor").out
    bob.ok("mkdir", "/media/new")
    alice.stop()
    with pytest.raises(PermissionError):
        (library / "media/film").unlink()
    os.setxattr(tmp_path / "film", "user.tag", b"queued")
    assert "has not taken it yet" in bob.run("put", "--move", tmp_path / "film", "/media/new/").err
    assert (tmp_path / "film").exists()
    wait_for(lambda: is_shown(merged / "new/film"), "the queued file in the merged mount")
    assert [(one.read_bytes(), os.getxattr(one, "user.tag")) for one in (merged / "new").iterdir()] == [
        (FILM, b"queued")
    ]
    assert "not arrived at alice@" in bob.run("federation", "leave").out


def test_a_move_trusts_a_stored_file_only_when_its_owner_answers(homes: tuple[Home, Home], tmp_path: Path) -> None:
    alice, bob = homes
    for name in ("removed", "kept"):
        (tmp_path / name).write_text(name)
        bob.ok("put", tmp_path / name, "/media/")
    alice.ok("mkdir", "/media/later")
    wait_for(lambda: "later" in bob.ok("ls", "/media").out, "bob to have all entries")
    bob.stop()
    alice.ok("rm", "/media/removed")
    alice.stop()
    bob.start()
    assert bob.run("put", "--move", tmp_path / "removed", "/media/").code == 1
    assert (tmp_path / "removed").exists()
    alice.start()
    wait_for(lambda: "removed" not in bob.ok("ls", "/media").out, "bob to catch up")
    for name in ("kept", "removed"):
        bob.ok("put", "--move", tmp_path / name, "/media/")
        assert not (tmp_path / name).exists()
        alice.ok("get", f"/media/{name}", tmp_path / name)
        assert (tmp_path / name).read_text() == name
