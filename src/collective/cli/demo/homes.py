"""The demo's homes: each a folder, three ports and a coordinator in a session of its own, run by typed commands."""

import contextlib
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from collective.cli.report_text import ask_report
from collective.core.errors import CollectiveError, Unreachable
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import PROGRAM

START_SECONDS = 120.0  # on a machine that is busy with other things
STOP_SECONDS = 8.0
POLL_SECONDS = 0.1
_PORTS: list[int] = [*range(20_000, 32_000, 3)]  # below the ports that the kernel gives to outgoing connections
_KEPT_VARIABLES = ("PATH", "HOME", "USER", "LANG", "LC_ALL", "TMPDIR", "PYTHONPATH", "VIRTUAL_ENV", "LD_LIBRARY_PATH")


def plain_environment() -> dict[str, str]:
    """What a shell needs and nothing that configures a component: the demo's homes are not the person's."""
    kept = {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ}
    return kept | {"PYTHONUNBUFFERED": "1", "DNS_DISCOVERY_ENABLED": "false"}


def three_free_ports() -> int:
    """The first of three free ports in a row on loopback (two for a coordinator, one for its node); never the same ones
    twice."""
    for first in random.sample(_PORTS, len(_PORTS)):
        with contextlib.ExitStack() as held:
            try:
                for port in range(first, first + 3):
                    held.enter_context(socket.socket()).bind(("127.0.0.1", port))
            except OSError:
                continue
        _PORTS.remove(first)
        return first
    raise Unreachable("there are no three free ports in a row on 127.0.0.1")


def wait_until(condition: Callable[[], bool], what: str, timeout_seconds: float = START_SECONDS) -> None:
    """Ask again until it is so. Raises: Unreachable naming `what` did not happen."""
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Unreachable(f"{what} did not happen within {timeout_seconds:.0f} s")
        time.sleep(POLL_SECONDS)


def start_group(words: list[str], **streams: Any) -> subprocess.Popen[bytes]:
    """Start a process in a session of its own, for `end_group`."""
    return subprocess.Popen(words, env=plain_environment(), stdin=subprocess.DEVNULL, start_new_session=True, **streams)


def start_logged(words: list[str], log: Path, what: str, is_ready: Callable[[], bool]) -> subprocess.Popen[bytes]:
    """As `start_group`, and wait until it is ready. Raises: CollectiveError with what it said."""
    with log.open("ab") as sink:
        process = start_group(words, stdout=sink, stderr=sink)

    def is_there() -> bool:
        if process.poll() is None:
            return is_ready()
        error = CollectiveError(f"{what} ended at once; its log says:")
        for line in log.read_text(errors="replace").strip().splitlines()[-4:]:
            error.add_note(line)
        raise error

    try:
        wait_until(is_there, f"the start of {what} (its log: {log})")
    except BaseException:
        end_group(process)
        raise
    return process


def group_of(group: int) -> list[int]:
    """The live processes of a process group."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):
            state, _, member_of = (entry / "stat").read_text().rpartition(")")[2].split()[:3]
            if int(member_of) == group and state != "Z":
                found.append(int(entry.name))
    return sorted(found)


def end_group(process: subprocess.Popen[Any]) -> None:
    """End a process that leads its own group, with everything in it: kindly, then not."""

    def has_ended() -> bool:
        return process.poll() is not None and not group_of(process.pid)

    for number in (signal.SIGTERM, signal.SIGKILL):
        if not has_ended():
            with contextlib.suppress(ProcessLookupError, Unreachable):
                os.killpg(process.pid, number)
                os.killpg(process.pid, signal.SIGCONT)  # a stopped process gets SIGTERM only when it goes on
                wait_until(has_ended, "its end", STOP_SECONDS)


@dataclass
class DemoHome:
    """One member's home on this machine. `narrate` gets each command as a person would type it."""

    name: str
    path: Path
    storage: str
    narrate: Callable[[str], None]
    port: int = field(default_factory=three_free_ports)
    process: subprocess.Popen[bytes] | None = None

    @property
    def endpoint(self) -> str:
        return f"lan:127.0.0.1:{self.port}"

    @property
    def identity(self) -> str:
        return f"{self.name}@media.collective"

    def words(self, *words: str) -> list[str]:
        return [*PROGRAM, "--home", str(self.path), *words]

    def tell(self, *words: str) -> None:
        inside = f"{self.path.parent}/"
        self.narrate(shlex.join(["collective", "--home", self.name, *(word.removeprefix(inside) for word in words)]))

    def ask(self, *words: str, timeout_seconds: float = 60.0) -> dict[str, Any]:
        """As `run` with `--json`."""
        document: dict[str, Any] = json.loads(self.run(*words, "--json", timeout_seconds=timeout_seconds))
        return document

    def run(self, *words: str, timeout_seconds: float = 60.0) -> str:
        """Type a command, wait for its end, give its stdout. Raises: CollectiveError with what it said."""
        self.tell(*(word for word in words if word != "--json"))
        try:
            done = subprocess.run(
                self.words(*words),
                env=plain_environment(),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=timeout_seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Unreachable(f"`collective {words[0]} …` of {self.name} took over {timeout_seconds:.0f} s") from None
        if done.returncode != 0:
            said, _, hint = done.stderr.strip().removeprefix("collective: ").partition("\n  ")
            raise CollectiveError(f"`collective {shlex.join(words[:3])}` of {self.name} failed: {said}", hint)
        return done.stdout

    def start(self) -> None:
        """Start the coordinator with its node, and wait for its line `ready …`."""
        words = ["coordinator", "--federation", "--storage", self.storage]
        words += ["--listen", f"127.0.0.1:{self.port}", "--http", "127.0.0.1:0"]
        self.tell(*words)
        log = self.path.parent / f"{self.name}.log"

        def is_ready() -> bool:
            return any(line.startswith("ready") for line in log.read_text(errors="replace").splitlines())

        self.process = start_logged(self.words(*words), log, f"{self.name}'s coordinator", is_ready)

    def status(self) -> dict[str, Any]:
        """Asked from this process: a command would start too late for `served_bytes`."""
        return ask_report(HomeFolder(self.path))

    def served_bytes(self) -> int:
        """How many bytes this home's nodes gave out since they started."""
        return sum(int(node.get("served_bytes", 0)) for node in self.status()["nodes"])

    def has_peers(self, others: int) -> bool:
        """It is connected with that many peers and has all they know."""
        return sum(bool(peer["connected"] and peer["caught_up"]) for peer in self.status()["peers"]) >= others

    def signal(self, number: signal.Signals) -> list[int]:
        """Send it to coordinator and node at once; the processes that were there."""
        assert self.process is not None
        processes = group_of(self.process.pid)
        os.killpg(self.process.pid, number)
        return processes

    def stop(self) -> None:
        """End coordinator and node, also when they are stopped or one of them is gone."""
        if self.process is not None:
            end_group(self.process)
