"""A home's services as systemd starts them: in any order, and through restarts."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.homes import Federation, Home, free_ports, wait_for
from support.units import UNITS, Manager, command_line

NOBODY = 65534


@pytest.fixture
def public_folder() -> Iterator[Path]:
    """A folder that other users can look into, which pytest's are not."""
    with tempfile.TemporaryDirectory(prefix="collective-") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


def as_nobody(*command: str | Path) -> str:
    done = subprocess.run(
        [str(word) for word in command],
        user=NOBODY,
        group=NOBODY,
        extra_groups=[],
        capture_output=True,
        text=True,
        check=False,
        timeout=40,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_mount_outlives_its_coordinators(federation: Federation, public_folder: Path) -> None:
    """Started by its unit's ExecStart line before the coordinator, it shows the library to another user; while the
    coordinator is stopped and started, what a program writes is kept, and arrives.
    """
    alice = federation.found()
    alice.ok("datastore", "create", "/media")
    film = public_folder / "film"
    film.write_bytes(os.urandom(3 << 20))
    library = public_folder / "library"
    library.mkdir()
    manager = Manager(public_folder)
    unit = (UNITS / "collective-mount@.service").read_text()
    environment = {"MOUNT_DIRECTORY": str(library), "COLLECTIVE_HOME": str(alice.path)}
    program = [sys.executable, "-m", "collective.cli.main"]
    mount = subprocess.Popen(
        command_line(unit, environment, program),
        env={**os.environ, **environment, "NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "2000000"},
        stderr=subprocess.DEVNULL,
    )
    stop = threading.Event()
    written: list[str] = []

    def write() -> None:
        while not stop.is_set():
            name = f"{len(written)}.txt"
            (library / "media" / name).write_text(name)
            written.append(name)
            stop.wait(0.02)

    try:
        assert str(library) in manager.wait_for("READY=1")
        manager.wait_for("WATCHDOG=1")
        assert as_nobody("ls", library) == "media\n"
        alice.start()
        shutil.copy(film, library / "media" / "film.mkv")
        assert as_nobody("cmp", film, library / "media" / "film.mkv") == ""
        writing = threading.Thread(target=write)
        writing.start()
        wait_for(lambda: len(written) > 3, "files to be written")
        alice.stop()
        assert as_nobody("cat", library / "media" / "0.txt") == "0.txt"
        alice.start()
        stop.set()
        writing.join(30)
        wait_for(
            lambda: (
                {row["path"] for row in alice.ok("ls", "/media", "--json").json["files"]}
                >= {f"/media/{name}" for name in written}
            ),
            "everything written to be in the library",
        )
    finally:
        stop.set()
        mount.terminate()
        manager.wait_for("STOPPING=1")
        mount.wait(20)
        manager.close()
    assert mount.returncode == 0


def configure_alerts(home: Home, **alerts: object) -> None:
    path = home.path / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "alerts": alerts}))


@pytest.mark.long
def test_status_names_secrets_of_alerts_that_cannot_be_read(federation: Federation, tmp_path: Path) -> None:
    """Before the first alert is due, and only until the files are there."""
    alice = federation.found()
    token, password, server = tmp_path / "token", tmp_path / "password", f"127.0.0.1:{free_ports(1)[0]}"
    hook = {"type": "json", "url": f"http://{server}"}
    email = {"to": ["alice@example.org"], "server": server, "user": "alice", "password_file": str(password)}
    configure_alerts(alice, email=email, webhooks=[{**hook, "token_file": str(token)}, hook])
    alice.start()
    assert [finding["message"] for finding in alice.status()["findings"]] == [
        f"alerts cannot be sent (e-mail to alice@example.org): {password} cannot be read: No such file or directory",
        f"alerts cannot be sent (json at http://{server}): {token} cannot be read: No such file or directory",
    ]
    token.write_text("a token")
    password.write_text("a password")
    assert alice.status()["findings"] == []


@pytest.mark.long
def test_systemd_is_told_the_first_line_of_status(federation: Federation, tmp_path: Path) -> None:
    with closing(Manager(tmp_path)) as manager:
        alice = federation.found(prefix=["env", f"NOTIFY_SOCKET={manager.address}"])
        configure_alerts(alice, after=1)  # the health is checked every second
        alice.start()
        manager.wait_for("STATUS=HEALTH_OK")
        (alice.path / "config.json").write_text("{")
        line = alice.ok("status").out.splitlines()[0]
        assert line.startswith("HEALTH_WARN: the coordinator will not start again")
        manager.wait_for(f"STATUS={line}")


@pytest.mark.long
def test_each_line_in_the_log_of_a_node_has_a_time(federation: Federation) -> None:
    alice = federation.found()
    alice.start()
    lines = [json.loads(line) for line in alice.ok("logs", "--process", "node", "--json").out.splitlines()]
    assert all(line["time"] and line["event"] for line in lines)
    assert (lines[0]["event"], lines[0]["address"]) == ("node.ready", f"127.0.0.1:{alice.ports[2]}")
