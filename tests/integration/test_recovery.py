"""Real processes: a burnt home comes back from its friends' with twelve words, and the lost machine stays outside."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.homes import Federation, Home, Outcome, chunks_of, wait_for
from support.terminals import recovery_words_from

from collective.transfer.feeds.page_stores import read_pages

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]  # many commands, each a process of its own


def recover(home: Home, code: str, words: str) -> Outcome:
    """As a script does, which gives the words on standard input."""
    return home.run("recover", "--code", code, *home.endpoint_option, input=words)


def test_a_burnt_home_comes_back(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    content = bytes(range(256)) * 40_000
    (tmp_path / "film").write_bytes(content)
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    alice.ok("put", tmp_path / "film", "/media/film", "--level", "two")
    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: alice.status()["recovery"]["homes"], "bob's home to have alice's keys")
    assert alice.status()["notes"] == []

    refused = bob.run("recovery", "allow", "alice")
    assert refused.code == 1
    assert "answers, so it is not lost" in refused.err
    wait_for(lambda: "another machine" in str(alice.status()["findings"]), "alice to see that bob was asked")
    alice.kill()

    code = bob.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
    again = Home(tmp_path / "again", "alice")
    wrong = recover(again, code, " ".join([*words[1:], words[0]]))
    assert wrong.code != 0
    assert not again.path.exists()
    assert f"--listen 0.0.0.0:{again.ports[0]}" in recover(again, code, " ".join(words)).out
    used = recover(Home(tmp_path / "thief", "alice"), code, " ".join(words))
    assert "has been used" in used.err
    try:
        again.start()
        wait_for(lambda: again.run("get", "/media/film", tmp_path / "back").code == 0, "the film to come back")
        assert (tmp_path / "back").read_bytes() == content
        wait_for(lambda: again.status()["doubt"] is None, "alice to write again")
        again.ok("datastore", "create", "/new")

        alice.start()  # found in the ashes
        found = wait_for(
            lambda: [one for one in alice.status()["findings"] if one["kind"] == "replaced"], "the old machine to know"
        )
        assert "stop this one" in found[0]["mend"]
        assert "federation remove" not in str(alice.status()["findings"])
        late = alice.run("put", "--move", tmp_path / "film", "/media/late")
        assert (late.code, (tmp_path / "film").exists()) == (1, True), "no backup script takes it for done"
        assert "stop this one" in late.err
        wait_for(lambda: "home.access_lost" in (alice.path / "coordinator.log").read_text(), "its log to say so")
    finally:
        again.stop()


def test_of_two_recovered_machines_the_first_to_run_is_the_home(federation: Federation, tmp_path: Path) -> None:
    """The other says so, also after a restart, and gives back what was stored there. Its remedy works."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    federation.connected()
    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: alice.status()["recovery"]["homes"], "bob's home to have alice's keys")
    alice.kill()
    film = tmp_path / "film"
    film.write_bytes(os.urandom(1 << 20))

    def recovered(name: str) -> Home:
        code = bob.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
        assert recover(federation.home(name), code, " ".join(words)).code == 0
        return federation.homes[name]

    def stores_for_bob(home: Home, path: str) -> None:
        wait_for(lambda: home.status()["doubt"] is None, f"the {home.name} machine to write")
        home.ok("put", film, path)
        wait_for(lambda: bob.run("get", path, tmp_path / Path(path).name).code == 0, f"bob to read {path}")

    def is_replaced(home: Home) -> bool:
        return any(one["kind"] == "replaced" and "stop this one" in one["mend"] for one in home.status()["findings"])

    first, second = recovered("first"), recovered("second")
    first.start()
    stores_for_bob(first, "/media/before")
    second.start()
    wait_for(lambda: is_replaced(second) and second.run("ls", "/media/before").code == 0, "the second machine to know")
    late = second.run("put", "--move", film, "/media/late")
    assert (late.code, film.exists(), "stop this one" in late.err) == (1, True, True), late.err
    assert "/media/late" in second.run("pending").out
    second.ok("get", "/media/late", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == film.read_bytes()
    stores_for_bob(first, "/media/beside")
    assert not is_replaced(first)

    first.kill()
    second.stop()
    second.start()
    wait_for(lambda: is_replaced(second), "the second machine to know again")
    second.stop()
    assert "epoch_opened" not in (second.path / "coordinator.log").read_text()
    third = recovered("third")
    third.start()
    stores_for_bob(third, "/media/after")
    assert bob.ok("ls", "/media").out.split() == ["after", "before", "beside"]


@pytest.mark.long
def test_new_words_and_revocations_say_when_friends_have_not_received_them(federation: Federation) -> None:
    alice, bob, said = federation.found("alice"), federation.join("bob"), []
    for home in (alice, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media")
    assert "old rights" not in alice.ok("datastore", "grant", "/media", "read", "bob@media.collective").err
    recovery_words_from(alice.command("recovery", "setup"), said)
    bob.stop()
    recovery_words_from(alice.command("recovery", "setup"), said)
    assert "not yet confirmed" not in said[0]
    assert "not yet confirmed by bob@media.collective" in said[1]
    assert "keep the old list" in said[1]
    alice.stop()
    assert "no other home is connected" in alice.ok("datastore", "revoke", "/media", "bob@media.collective").err


def lose_alice(federation: Federation, tmp_path: Path) -> str:
    """She has /media/before, which bob reads; her recovery words."""
    bob, alice = federation.found("bob"), federation.join("alice")
    bob.start()
    alice.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    federation.connected()
    (tmp_path / "note").write_text("a note")
    alice.ok("put", tmp_path / "note", "/media/before")
    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: alice.status()["recovery"]["homes"], "bob's home to have alice's keys")
    alice.kill()
    return " ".join(words)


def new_code(friend: Home) -> str:
    return str(friend.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1])


def test_the_latest_words_return_with_the_home_that_had_them(federation: Federation) -> None:
    bob, alice, carol = federation.found("bob"), federation.join("alice"), federation.join("carol")
    for home in (bob, alice, carol):
        home.start()
    federation.connected()
    old = " ".join(recovery_words_from(alice.command("recovery", "setup")))
    bob.stop()
    latest = " ".join(recovery_words_from(alice.command("recovery", "setup")))
    alice.kill()
    carol.stop()
    bob.start()
    again = federation.home("again")
    assert recover(again, new_code(bob), old).code == 0
    assert "has not come back yet" in again.run("recovery", "check", input=old).err
    again.start("--without", "carol")
    wait_for(lambda: not (again.path / "lost-machine").exists(), "the backup to be renewed for the old words")
    carol.start()
    wait_for(lambda: again.run("recovery", "check", input=latest).code == 0, "the latest words")


def test_two_machines_that_recover_at_once_lose_no_file(federation: Federation, tmp_path: Path) -> None:
    """Both have written before bob follows one. The other says so though it is further on, and its remedy works."""
    words, bob, note = lose_alice(federation, tmp_path), federation.homes["bob"], tmp_path / "note"
    carol = federation.join("carol")
    carol.start()
    federation.connected()
    carol.stop()  # both wait for her, and so neither is first
    first, second = federation.home("first"), federation.home("second")
    for machine in (first, second):
        assert recover(machine, new_code(bob), words).code == 0
        machine.start()
        wait_for(lambda machine=machine: machine.run("ls", "/media/before").code == 0, "the names to come back")
        machine.stop()
    bob.stop()
    for machine, names in ((second, "bcd"), (first, "a")):
        machine.start("--without", "bob", "--without", "carol")
        wait_for(lambda machine=machine: machine.status()["doubt"] is None, "new epochs")
        for name in names:
            machine.ok("put", note, f"/media/{name}")
    second.stop()
    bob.start()
    wait_for(lambda: bob.run("ls", "/media/a").code == 0, "bob to follow the first")
    second.start()
    wait_for(lambda: "/media@" in str(second.status()["doubt"]), "the second to know")
    late = second.run("put", "--move", note, "/media/late")
    assert (late.code, note.exists(), "second copy of this home" in late.err) == (1, True, True), late.err

    first.stop()
    second.stop()
    second.start("--without", "carol")
    wait_for(lambda: bob.run("ls", "/media").out.split() == ["a", "b", "before", "c", "d", "late"], "all files")


def test_recover_stolen_on_the_later_machine_ends_with_a_remedy(federation: Federation, tmp_path: Path) -> None:
    words, bob = lose_alice(federation, tmp_path), federation.homes["bob"]
    first, later, last = (federation.home(name) for name in ("first", "later", "last"))

    def recover_stolen(home: Home, code: str) -> Outcome:
        return home.run("recover", "--code", code, "--stolen", "alice-2", *home.endpoint_option, input=words)

    code = new_code(bob)
    later.path.mkdir(mode=0o700)
    assert recover(Home(later.path / "stolen", "alice"), code, words).code == 0  # as far as an interrupted one got
    assert recover(first, new_code(bob), words).code == 0
    first.start()
    wait_for(lambda: not (first.path / "lost-machine").exists(), "the lost machine to be revoked")
    wait_for(lambda: first.run("datastore", "create", "/new").code == 0, "the first machine to write")
    wait_for(lambda: "/new" in bob.ok("datastore", "list").out, "bob to follow it")
    refused = recover_stolen(later, code)
    assert (refused.code, "stop that machine" in refused.err) == (1, True), refused.err
    assert first.status()["doubt"] is None
    first.stop()
    done = recover_stolen(last, new_code(bob))
    assert "This home is alice-2@media.collective now" in done.out, done.err


def test_recover_stolen_with_a_taken_name_and_a_change_of_mind(federation: Federation, tmp_path: Path) -> None:
    """Names that the code tells do not use it up. The keys that stay behind are named, and make no successor."""
    words, bob, new = lose_alice(federation, tmp_path), federation.homes["bob"], federation.home("new")
    federation.join("carol")
    code = new_code(bob)

    def recover_with(*options: str) -> str:
        return new.run("recover", "--code", code, "--without", "carol", *options, input=words).err

    for name in ("alice", "bob"):
        assert "the code is still unused" in recover_with("--stolen", name)
    assert "another name after --stolen; it needs no new code" in recover_with("--stolen", "carol")
    assert f"--home {new.path}/stolen coordinator" in new.run("status").err
    code = new_code(bob)
    said = recover_with()
    assert "--without has no effect" in said
    assert f"private keys in {new.path}/stolen" in said
    assert "the home of a member already" in recover_with("--stolen", "alice-2")


@pytest.mark.parametrize("lost", ["database", "keys", "machine", "machine, and the disk for a while"])
def test_files_with_one_copy_outlive_the_database(federation: Federation, tmp_path: Path, lost: str) -> None:
    """No friend has their lists of chunks. The disk with the chunks has, also in a new machine."""
    alice = federation.found("alice", storage_path=tmp_path / "disk")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    content = os.urandom(9 << 20)
    (tmp_path / "film").write_bytes(content)
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    alice.ok("put", tmp_path / "film", "/media/film")
    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: alice.status()["recovery"]["homes"], "bob's home to have alice's keys")
    wait_for(lambda: len([*read_pages(tmp_path / "disk" / "pages-alice.media.collective")]) == 2, "the lists' backup")
    assert alice.stop() == 0
    assert alice.status()["recovery"]["homes"], "that is known while no coordinator runs, too"

    again = alice
    if lost == "machine":
        again = Home(tmp_path / "again", "alice", storage_path=tmp_path / "disk")
    if lost.endswith("for a while"):
        again = Home(tmp_path / "again", "alice", storage_path=tmp_path / "new")
    if lost == "keys":
        shutil.rmtree(alice.path / "identity")
    with (alice.path / "config.json").open("a") as config:
        config.write("\n\n")
    if lost != "database":
        code = bob.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
        assert recover(again, code, " ".join(words)).code == 0
    assert (alice.path / "config.json").read_text().endswith("\n\n"), "what the owner wrote there is kept"
    for path in alice.path.glob("catalog.db*"):
        path.unlink()
    try:
        again.start()
        if lost.endswith("for a while"):
            wait_for(lambda: "as pages-alice.media.collective" in again.run("status").out, "the advice for an old disk")
            assert again.stop() == 0
            subprocess.run("rsync -a disk/chunks disk/pages-* new/", shell=True, check=True, cwd=tmp_path)
            again.start()
        wait_for(lambda: again.run("get", "/media/film", tmp_path / "back").code == 0, "the film to be readable")
        assert (tmp_path / "back").read_bytes() == content
        wait_for(lambda: again.status()["doubt"] is None and again.status()["healthy"], "the copy to count")
        wait_for(lambda: bob.run("get", "/media/film", tmp_path / "bob's").code == 0, "bob to read it")
    finally:
        again.stop()


def test_a_stolen_home_goes_on_under_another_name(federation: Federation, tmp_path: Path) -> None:
    """It reads everything at once, and owns it when the old member is removed. No film is sent to a friend again."""
    carol = federation.found("carol")
    carol.start()
    alice, bob = federation.join("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    federation.connected()
    content = bytes(range(256)) * 40_000
    (tmp_path / "film").write_bytes(content)
    for path in ("/media", "/private"):
        alice.ok("datastore", "create", path, "--replicas", "3")
        alice.ok("put", tmp_path / "film", f"{path}/film")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: len(alice.status()["recovery"]["homes"]) == 2, "both friends to have alice's keys")
    wait_for(lambda: '"below_target": 1' not in alice.ok("datastore", "list", "--json").out, "all copies")
    alice.kill()
    before = chunks_of(bob)
    too_early = carol.run("federation", "remove", "alice").out
    assert "/private: no other member may read it" in too_early
    assert "/media: nothing changes in it" in too_early

    code = bob.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
    new = Home(tmp_path / "new", "alice-2")
    stolen = ("--stolen", "alice-2", *new.endpoint_option)
    with subprocess.Popen(new.command("recover", "--code", code, *stolen), stdin=subprocess.PIPE, text=True) as killed:
        assert killed.stdin is not None
        killed.stdin.write(" ".join(words))
        killed.stdin.close()
        wait_for((new.path / "stolen" / "control.sock").exists, "the old member's coordinator to run")
        killed.kill()
    assert "recover --stolen" in new.run("coordinator").err
    said = new.run("recover", "--code", code, *stolen, timeout=250)
    assert said.code == 0, said.err
    assert "This home is alice-2@media.collective now" in said.out
    try:
        new.start()
        new.ok("get", "/private/film", tmp_path / "back")
        assert (tmp_path / "back").read_bytes() == content
        alice.start()
        wait_for(lambda: "replaced" in str(alice.status()["findings"]), "the stolen machine to be refused")
        (asked,) = [one for one in carol.status()["findings"] if one["kind"] == "stolen"]
        assert asked["mend"].endswith("collective federation remove alice.media.collective")
        carol.ok("federation", "remove", "alice", "--now")
        owners = lambda: {one["owner"] for one in new.ok("datastore", "list", "--json").json["datastores"]}  # noqa: E731
        wait_for(lambda: owners() == {"alice-2@media.collective"}, "alice-2 to own everything")
        wait_for(lambda: new.run("get", "/private/film", tmp_path / "again").code == 0, "a holder to have the adoption")
        assert (tmp_path / "again").read_bytes() == content
        wait_for(lambda: carol.run("get", "/media/film", tmp_path / "carol's").code == 0, "carol to read it as before")
        assert chunks_of(bob) == before
    finally:
        new.stop()


def test_the_lists_of_the_last_files_are_backed_up_at_a_stop(federation: Federation, tmp_path: Path) -> None:
    """The disk refuses the backup until just before the stop, so no regular round writes it."""
    alice = federation.found("alice", storage_path=tmp_path / "disk")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    backup = tmp_path / "disk" / "pages-alice.media.collective"
    wait_for(backup.exists, "the lists' backup")
    backup.unlink()
    backup.mkdir()
    (tmp_path / "film").write_bytes(os.urandom(100_000))
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: "pages.backup_failed" in (alice.path / "coordinator.log").read_text(), "the backup to fail")
    backup.rmdir()
    assert alice.stop() == 0
    assert len([*read_pages(backup)]) == 2
