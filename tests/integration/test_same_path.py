"""Real homes that both have /media: each command acts on the DataStore that its address names, or on none."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.cli.times import note_what_is_gone
from collective.daemon.home_folder import HomeFolder

pytestmark = pytest.mark.long

OWN, BOBS = "@alice.media.collective", "@bob.media.collective"


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """bob alone has /films, and alice may do everything in both of his. carol is a member who never connected."""
    federation = Federation(tmp_path_factory.mktemp("homes"))
    try:
        alice, bob = federation.found("alice"), federation.join("bob")
        alice.ok("federation", "bundle", "--member", "carol", "--out", federation.root / "carol.bundle")
        for home in (alice, bob):
            home.start()
            home.ok("datastore", "create", "/media", "--yes")
        bob.ok("datastore", "create", "/films", "--keep", "2h")
        for path in ("/media", "/films"):
            bob.ok("datastore", "grant", path, "read,write,delete,share", "alice@media.collective")
        for path in (f"/media/ready{BOBS}", "/films/ready"):
            wait_for(lambda path=path: alice.run("mkdir", "-p", path).code == 0, "bob's grants")
        yield federation
    finally:
        federation.close()


@pytest.fixture
def alice(homes: Federation) -> Home:
    return homes.homes["alice"]


@pytest.fixture
def folder(alice: Home, tmp_path: Path) -> str:
    """A new folder in each /media, with a file `f` that holds its owner's suffix."""
    path = f"/media/{tmp_path.name}"
    for owner in (OWN, BOBS):
        (tmp_path / "f").write_text(owner)
        alice.ok("put", tmp_path / "f", f"{path}/f{owner}")
    return path


def names(home: Home, address: str) -> list[str]:
    return home.ok("ls", address).out.split()


def test_files_are_read_and_changed_at_the_owner_named(alice: Home, folder: str) -> None:
    file = f"{folder}/f"
    for address, owner in ((file, OWN), (file + BOBS, BOBS), (file.replace("/media", f"/media{BOBS}"), BOBS)):
        assert alice.ok("get", address, "-").out == owner
        assert alice.ok("versions", address, "--json").json["versions"][0]["size_bytes"] == len(owner)
        assert alice.ok("debug", "chunks", "--file", address, "--json").json["size_bytes"] == len(owner)
    assert [pin["owner"] for pin in alice.ok("pin", file + BOBS, "--json").json["pins"]] == [BOBS[1:]]
    assert alice.run("unpin", file).code == 1
    alice.ok("unpin", file + BOBS)
    alice.ok("mkdir", f"{folder}/d{BOBS}")
    alice.ok("rm", file + BOBS)
    assert (names(alice, folder), names(alice, folder + BOBS)) == (["f"], ["d/"])
    alice.ok("trash", "restore", file + BOBS)
    assert names(alice, folder + BOBS) == ["d/", "f"]
    assert alice.run("rm", "-r", f"/films/ready{OWN}").code == 1


def test_a_destination_of_another_owner_is_refused(alice: Home, folder: str) -> None:
    file, new = f"{folder}/f", f"{folder}/g"
    for words in (
        ("cp", file, new + BOBS),
        ("cp", file + BOBS, new + OWN),
        ("cp", file + BOBS, f"{new}@carol.media.collective"),
        ("mv", file + OWN, new + BOBS),
        ("mv", "/films/ready", f"/films/moved{OWN}"),
        ("restore", file, "--as", new + BOBS),
        ("trash", "restore", file, "--as", new + BOBS),
    ):
        refused = alice.run(*words)
        assert (refused.code, "lie in different DataStores" in refused.err) == (1, True), words
    assert names(alice, folder) == names(alice, folder + BOBS) == ["f"]


def test_a_destination_in_the_sources_datastore_is_written_in_any_form(alice: Home, folder: str) -> None:
    shown = folder.replace("/media", f"/media{BOBS}")
    alice.ok("cp", f"{folder}/f", f"{folder}/own{OWN}")
    alice.ok("cp", f"{folder}/f{BOBS}", f"{folder}/a")
    alice.ok("cp", f"{shown}/f", f"{folder}/b{BOBS}")
    alice.ok("mv", f"{folder}/f{BOBS}", f"{shown}/c")
    alice.ok("cp", f"{folder}/c{BOBS}", f"{folder}/c@2x")
    assert (names(alice, folder), names(alice, folder + BOBS)) == (["f", "own"], ["a", "b", "c", "c@2x"])
    alice.ok("mkdir", "/films/a")
    alice.ok("mv", "/films/a", f"/films/b{BOBS}")


def test_df_tells_two_datastores_at_one_path_apart(alice: Home, folder: str) -> None:
    paths = [line.split()[0] for line in alice.ok("df").out.splitlines() if line.startswith("/media")]
    assert len(set(paths)) == len(paths) > 1


def test_rights_are_granted_explained_and_revoked_at_the_owner_named(alice: Home, folder: str) -> None:
    carol = "carol@media.collective"

    def may_write(address: str) -> bool:
        return bool(alice.ok("datastore", "why", address, "write", carol, "--json").json["allowed"])

    def would_revoke(address: str) -> bool:
        return alice.run("datastore", "revoke", address, carol, "--dry-run").code == 0

    alice.ok("datastore", "grant", "/media", "write", carol)
    assert (may_write(folder + OWN), may_write(folder + BOBS)) == (True, False)
    assert f"grant {folder} write" in alice.ok("datastore", "why", folder + BOBS, "write", carol).out
    assert (would_revoke(f"/media{OWN}"), would_revoke(f"/media{BOBS}")) == (True, False)
    alice.ok("datastore", "revoke", f"/media{OWN}", carol)
    assert alice.ok("audit", "--path", "/media", "--json").json["entries"][-1]["event"] == "RevokeRights"
    assert alice.ok("audit", "--path", f"/media{OWN}", "--json").json["entries"][-1]["event"] == "RevokeRights"

    alice.ok("datastore", "grant", folder + BOBS, "write", carol)
    wait_for(lambda: may_write(folder + BOBS), "the grant that bob recorded")
    assert (may_write(folder), would_revoke(folder), would_revoke(folder + BOBS)) == (False, False, True)
    alice.ok("datastore", "revoke", folder.replace("/media", f"/media{BOBS}"), carol)


def test_settings_and_paths_of_datastores_are_changed_by_their_owner_alone(alice: Home) -> None:
    for words in (("set", "--replicas", "5"), ("create", "--replicas", "5"), ("rename", "/moved")):
        refused = alice.run("datastore", words[0], f"/media{BOBS}", *words[1:])
        assert (refused.code, "bob@media.collective, who alone can" in refused.err) == (1, True), words
    for words in (("set", "/films"), ("rename", "/films", "/moved"), ("delete", "-r", "/films")):
        assert alice.run("datastore", *words).code == 1, words
    assert alice.run("trash", "empty", "--yes", "/films").code == 1
    assert alice.ok("datastore", "set", f"/media{OWN}", "--json").json["replicas"] == 2
    assert alice.ok("datastore", "show", f"/media{BOBS}", "--json").json["owner"] == "bob@media.collective"


def test_restoring_the_whole_library_tells_datastores_of_one_path_apart(alice: Home, folder: str) -> None:
    for owner in (BOBS, OWN):
        alice.ok("rm", f"{folder}/f{owner}")
        wait_for(lambda owner=owner: alice.ok("trash", "list", folder + owner, "--json").json["removed"], "the entry")
        alice.ok("trash", "restore", "/")
        assert names(alice, folder + owner) == ["f"]
        wait_for(lambda: not alice.ok("trash", "list", "--json").json["removed"], "the entry")


def test_the_warning_about_old_times_is_that_of_the_datastore_named(
    homes: Federation, alice: Home, capsys: pytest.CaptureFixture[str]
) -> None:
    homes.homes["bob"].ok("datastore", "set", "/media", "--keep", "3h")
    wait_for(lambda: "for 3 hours" in alice.ok("datastore", "show", f"/media{BOBS}").out, "bob's setting")
    for owner, is_said in (("", False), (BOBS[1:], True)):
        note_what_is_gone(HomeFolder(alice.path), b"/media", time.time() - 4 * 3600, owner)
        assert ("kept for 3 hours" in capsys.readouterr().err) == is_said


def test_the_remedy_for_removing_a_datastore_names_its_owner(alice: Home) -> None:
    assert f"collective datastore delete /media{BOBS}" in alice.run("rm", "-r", f"/media{BOBS}").err


def test_an_enrolled_client_tells_owners_from_names(alice: Home, folder: str, tmp_path: Path) -> None:
    line = alice.ok("enroll", "token", "--as", "desk", "--admin", "--json").json["enroll"]
    desk = Home(tmp_path / "desk", "desk")
    desk.ok("enroll", "--token", line.split()[-1])
    desk.ok("mv", f"{folder}/f", f"{folder}/photo@2x.png")
    assert (names(desk, folder + OWN), names(desk, folder + BOBS)) == (["photo@2x.png"], ["f"])
    assert "different DataStores" in desk.run("mv", folder, f"{folder}@carol.media.collective").err


def test_an_owner_may_be_followed_by_the_slash_of_a_folder(alice: Home, folder: str, tmp_path: Path) -> None:
    (tmp_path / "g").touch()
    alice.ok("put", tmp_path / "g", f"{folder}{BOBS}/")
    assert names(alice, folder + BOBS) == ["f", "g"]
    assert not any("@" in name for name in names(alice, "/media"))


def test_printed_paths_keep_the_owner_that_was_named(alice: Home, folder: str) -> None:
    """Without it, pasted into a command, they would mean the own DataStore."""
    file = f"{folder}/f{BOBS}"
    for address in (file, folder + BOBS):
        lines = alice.ok("rm", "-r", "--dry-run", address).out.splitlines()
        assert (lines[0], address in lines[-1]) == (f"would remove {file}", True)
    assert f"collective versions {file}" in alice.run("restore", file).err
    assert f"collective versions {file}" in alice.run("trash", "restore", file).err
    assert f"collective trash restore {folder}{BOBS}" in alice.run("versions", folder + BOBS).err
    alice.ok("rm", file)
    assert wait_for(lambda: file in alice.ok("trash", "list", folder + BOBS).out, "the entry")
    alice.ok("trash", "restore", file)


def test_hard_links_are_put_at_the_owner_named(alice: Home, folder: str, tmp_path: Path) -> None:
    (tmp_path / "g").hardlink_to(tmp_path / "f")
    alice.ok("put", tmp_path, folder + BOBS)
    assert (names(alice, folder), names(alice, folder + BOBS)) == (["f"], ["f", "g"])
