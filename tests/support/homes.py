"""Real homes for the integration tests: real processes, TLS, SQLite, files, on loopback."""

import contextlib
import json
import os
import random
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from support import fork_server

DEADLINE_SECONDS = 40.0
LEAST_REST_SECONDS, MOST_REST_SECONDS = 0.05, 1.5
FIRST_PORT = 20_000
PORTS_PER_WORKER = 2_000
INTERNAL_ERROR = re.compile(r'Traceback|never (retrieved|awaited)|\.(unexpected|handler_failed|answer_refused)"')


def _own_ports() -> Iterator[int]:
    """Below those that the kernel gives to connections, and each worker's its own: nobody takes them meanwhile."""
    first = FIRST_PORT + PORTS_PER_WORKER * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
    while True:
        yield from random.SystemRandom().sample(range(first, first + PORTS_PER_WORKER), PORTS_PER_WORKER)


_ports = _own_ports()


def free_ports(count: int) -> list[int]:
    """Ports that are free now; `count` in a row are not promised to be neighbours."""
    found: list[int] = []
    for port in _ports:
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            break
    return found


def is_shown(path: Path) -> bool:
    """Whether a friend's file is there and can be read: the key of its DataStore comes a moment after the name."""
    try:
        return path.exists()
    except PermissionError:
        return False


def wait_for(condition: Callable[[], Any], what: str, seconds: float = DEADLINE_SECONDS) -> Any:
    """The first true value of `condition`; fails naming `what` when the time is over.

    Some looks start a process, and what is awaited needs the processors. So it rests for as long as a look takes, and
    as long again for every second that it has waited.
    """
    first = time.monotonic()
    while (began := time.monotonic()) < first + seconds:
        if value := condition():
            return value
        rest_seconds = (time.monotonic() - began) * (1 + began - first)
        select.select([], [], [], min(max(LEAST_REST_SECONDS, rest_seconds), MOST_REST_SECONDS))
    raise AssertionError(f"waited {seconds:.0f} s for {what}")


@dataclass
class Outcome:
    """What a command did."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out.strip().splitlines()[-1])


@dataclass
class Home:
    """One member's home on this machine and the processes that belong to it.

    `address`: where it listens and is reached; `data_host` and `node_host`: where those two listen, when elsewhere.
    `published_ports`: where others are told that its gRPC port and its data connection are, when something lies
    between. `hidden`: nobody is told anything.
    """

    path: Path
    name: str
    ports: list[int] = field(default_factory=lambda: free_ports(3))
    coordinator: subprocess.Popen[str] | fork_server.Command | None = None
    storage: str = "2GB"
    storage_path: Path | None = None
    address: str = "127.0.0.1"
    data_host: str = ""
    node_host: str = ""
    published_ports: list[int] = field(default_factory=list)
    hidden: bool = False
    http: bool = True  # not in the first release
    endpoints: list[str] = field(default_factory=list)  # in place of that one
    prefix: list[str] = field(default_factory=list)  # words before each command: where it runs (support/networks)
    nodes: list[subprocess.Popen[bytes]] = field(default_factory=list)  # of `add_node`

    @property
    def endpoint(self) -> str:
        grpc, lane = (self.published_ports or self.ports)[:2]
        return f"lan:{self.address}:{grpc},{lane}"

    @property
    def endpoint_option(self) -> list[str]:
        told = self.endpoints or ["none" if self.hidden else self.endpoint]
        return [word for endpoint in told for word in ("--endpoint", endpoint)]

    def command(self, *arguments: str | Path) -> list[str]:
        return [*self.prefix, sys.executable, "-m", "collective.cli.main", *self._words(*arguments)]

    def _words(self, *arguments: str | Path) -> list[str]:
        return ["--home", str(self.path), *map(str, arguments)]

    @property
    def _place(self) -> fork_server.Place | None:
        """Where this home's commands run; None when a prefix wants more than `fork_server` can do."""
        match self.prefix:
            case []:
                return fork_server.Place()
            case ["nsenter", network, "--"]:
                # the default, since no query leaves a namespace
                return fork_server.Place(network.removeprefix("--net="), ("DNS_DISCOVERY_ENABLED=true",))
            case ["env", *variables] if variables:
                return fork_server.Place(variables=tuple(variables))
        return None

    def run(self, *arguments: str | Path, timeout: float = 100.0, **settings: Any) -> Outcome:
        """Run a command to its end, whatever it says."""
        if not settings and (place := self._place) is not None:
            return Outcome(*fork_server.run(self._words(*arguments), timeout=timeout, place=place))
        done = subprocess.run(
            self.command(*arguments), capture_output=True, text=True, timeout=timeout, check=False, **settings
        )
        return Outcome(done.returncode, done.stdout, done.stderr)

    def ok(self, *arguments: str | Path, timeout: float = 100.0) -> Outcome:
        """Run a command that must work."""
        outcome = self.run(*arguments, timeout=timeout)
        assert outcome.code == 0, f"{arguments}: exit {outcome.code}\n{outcome.out}\n{outcome.err}"
        return outcome

    def start(self, *more: str) -> None:
        """Start the coordinator with its node and wait until it serves."""
        self._close_pipe()
        log = (self.path / "coordinator.log").open("ab")
        storage = ["--storage", self.storage] if self.storage else []
        if self.storage_path:
            storage += ["--storage-path", str(self.storage_path)]
        words = (
            "coordinator",
            "--federation",
            *storage,
            "--listen",
            f"{self.address}:{self.ports[0]}",
            "--lane",
            f"{self.data_host or self.address}:{self.ports[1]}",
            "--node-lane",
            f"{self.node_host or self.address}:{self.ports[2]}",
            *(("--http", "127.0.0.1:0") if self.http else ()),
            *more,
        )
        if (place := self._place) is not None:
            self.coordinator = fork_server.start(self._words(*words), stderr=log.fileno(), place=place)
        else:
            self.coordinator = subprocess.Popen(
                self.command(*words), stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True
            )
        log.close()
        assert self.coordinator.stdout is not None
        spoken = select.poll()  # `select` takes no descriptor above 1023
        spoken.register(self.coordinator.stdout, select.POLLIN)
        readable = spoken.poll(DEADLINE_SECONDS * 1000)
        line = self.coordinator.stdout.readline() if readable else ""
        assert line.startswith("ready"), f"{self.name} did not start:\n{(self.path / 'coordinator.log').read_text()}"

    def name_peer(self, other: Home) -> None:
        """Write the other home's address into this one's configuration, for its next start."""
        config = json.loads((self.path / "config.json").read_text())
        config.setdefault("network", {})["peers"] = [{"member": other.name, "endpoint": other.endpoint}]
        (self.path / "config.json").write_text(json.dumps(config))

    def add_node(self, prefix: list[str] | None = None) -> Home:
        """Enrol and start a node for a further disk as large as the first, and wait until it answers. `prefix`: words
        before its commands, instead of this home's."""
        name = f"node-{len(self.nodes) + 2:02}"
        machine = Home(self.path.with_name(f"{self.name}-{name}"), name, prefix=prefix or self.prefix)
        code = self.ok("enroll", "token", "--as", name, "--json").json["code"]
        machine.ok("enroll", "--token", f"{code}@{self.address.replace('0.0.0.0', '127.0.0.1')}:{self.ports[0]}")
        words = machine.command("node", "--storage", self.storage, "--lane", f"{self.address}:{machine.ports[2]}")
        with (machine.path / "node.log").open("ab") as log:
            self.nodes.append(subprocess.Popen(words, stdout=log, stderr=log))
        wait_for(lambda: any(row["answers"] and name in row["address"] for row in self.status()["nodes"]), name)
        return machine

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal to the coordinator and its node at once."""
        assert self.coordinator is not None
        os.killpg(self.coordinator.pid, number)
        if number == signal.SIGKILL:
            self.coordinator.wait(10)
            self._close_pipe()
            self.coordinator = None

    def stop(self) -> int:
        """SIGTERM, then the exit code."""
        assert self.coordinator is not None
        self.coordinator.terminate()
        return self.ended()

    def ended(self) -> int:
        """The exit code of a coordinator that ends by itself."""
        assert self.coordinator is not None
        code = self.coordinator.wait(20)
        self._close_pipe()
        self.coordinator = None
        return code

    def kill_coordinator_alone(self) -> None:
        """kill -9 of the one process; its node is left to end by itself."""
        assert self.coordinator is not None
        os.kill(self.coordinator.pid, signal.SIGKILL)
        self.coordinator.wait(10)
        self._close_pipe()
        self.coordinator = None

    def _close_pipe(self) -> None:
        if self.coordinator is not None and self.coordinator.stdout is not None:
            self.coordinator.stdout.close()

    def status(self) -> Any:
        return self.ok("status", "--json").json

    def node_pid(self) -> int:
        """The embedded node's process, as soon as it runs."""
        assert self.coordinator is not None
        children = Path(f"/proc/{self.coordinator.pid}/task/{self.coordinator.pid}/children")

        def nodes() -> list[str]:
            return [pid for pid in children.read_text().split() if fork_server.is_command(pid)]

        return int(wait_for(nodes, "the node process")[0])

    def close(self) -> None:
        for row in list((self.path / "mounts").glob("*.json")):
            with contextlib.suppress(FileNotFoundError, ValueError):  # swept away meanwhile, or emptied by a power cut
                directory = json.loads(row.read_text())["directory"]
                if self.run("umount", directory).code:  # its network namespace is gone, for one
                    subprocess.run(["umount", "-l", directory], capture_output=True, check=False)
        for node in self.nodes:
            node.kill()
            node.wait()
        if self.coordinator is not None:
            os.killpg(self.coordinator.pid, signal.SIGCONT)
            self.kill()


def chunks_of(home: Home) -> dict[str, int]:
    """The files with chunks on a home's node, with their inode numbers: one that was sent again has another."""
    found = {}
    for path in (home.path / "storage").rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
            if (status := path.stat()).st_size > 65_536:
                found[path.name] = status.st_ino
    return found


def flip_a_byte(home: Home) -> Path:
    """Break one stored chunk of a home in its middle, and have its node check the disk; the file."""
    chunks = [path for path in (home.path / "storage" / "chunks").rglob("*-*") if path.is_file()]
    broken = max(chunks, key=lambda path: (path.stat().st_size, path.name))
    middle = broken.stat().st_size // 2
    with broken.open("r+b") as file:
        file.seek(middle)
        byte = file.read(1)
        file.seek(middle)
        file.write(bytes([byte[0] ^ 1]))
        file.flush()
        os.fsync(file.fileno())
    (home.path / "node-01.checked").unlink(missing_ok=True)
    return broken


@dataclass
class Federation:
    """Homes made by bundles; the first founds."""

    root: Path
    homes: dict[str, Home] = field(default_factory=dict)

    def found(self, name: str = "alice", **settings: Any) -> Home:
        home = self.home(name, **settings)
        home.ok(
            "federation",
            "init",
            "--domain",
            "media.collective",
            "--member",
            name,
            "--no-datastores",
            *home.endpoint_option,
        )
        return home

    def join(self, name: str, **settings: Any) -> Home:
        issuer = next(iter(self.homes.values()))
        home = self.home(name, **settings)
        bundle = self.root / f"{name}.bundle"
        issuer.ok("federation", "bundle", "--member", name, "--out", bundle)
        home.ok("federation", "join", "--bundle", bundle, *home.endpoint_option)
        return home

    def connected(self, seconds: float = DEADLINE_SECONDS) -> None:
        """Wait until every running home has every other's entries."""
        running = [home for home in self.homes.values() if home.coordinator is not None]

        def all_caught_up() -> bool:
            return all(
                sum(peer["connected"] and peer["caught_up"] for peer in home.status()["peers"]) >= len(running) - 1
                for home in running
            )

        wait_for(all_caught_up, "all homes to be connected", seconds)

    def home(self, name: str, **settings: Any) -> Home:
        self.homes[name] = Home(self.root / name, name, **settings)
        return self.homes[name]

    def close(self) -> None:
        for home in self.homes.values():
            home.close()

    def assert_no_internal_errors(self) -> None:
        """A task that dies, or an exception that no code expects, may show in nothing but a log."""
        for log in self.root.glob("*/*.log"):
            with contextlib.suppress(OSError):  # the test broke its disk
                text = log.read_text(errors="replace")
                if found := INTERNAL_ERROR.search(text):
                    raise AssertionError(f"{log}: {text[found.start() :][:2000]}")
