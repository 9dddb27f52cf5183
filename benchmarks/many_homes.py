"""What a home uses in a federation of many homes with many DataStores, all shared and with three copies.

    python benchmarks/many_homes.py [--homes 10] [--datastores 10] [--seconds 30]

It prints CPU time, disk writes and traffic of coordinator and node, at the first home and on average at the others: for
an idle second, and beyond that for one `status`, dashboard and saved file of the first home. Needs root and curl.
"""

import argparse
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import mean

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home
from support.networks import Network
from support.processes import memory_of, processes_of, used_by

FILE_BYTES, REPEATS = 30_000, 5
SETTLE_SECONDS, LONGEST_SECONDS = 40.0, 600.0
Figures = dict[tuple[str, str], float]  # by home and unit


def used(homes: Federation, network: Network) -> Figures:
    found: Figures = {}
    for name, home in homes.homes.items():
        pids = list(processes_of(home).values())
        written = (Path(f"/proc/{pid}/io").read_text().partition("\nwrite_bytes:")[2].split()[0] for pid in pids)
        found[name, "ms of CPU"] = used_by(pids).processor_seconds * 1000
        found[name, "KB written"] = sum(map(int, written)) / 1000
        found[name, "KB of traffic"] = network.passed_bytes(name) / 1000
    return found


def show(what: str, figures: Figures) -> None:
    parts = []
    for unit in dict.fromkeys(unit for _, unit in figures):
        first, *others = (value for key, value in figures.items() if key[1] == unit)
        parts.append(f"{first:.1f} / {mean(others):.1f} {unit}")
    print(f"{what}: {', '.join(parts)}", flush=True)


def save(home: Home, store: int = 0) -> None:
    file = home.path.with_name("photo")
    file.write_bytes(os.urandom(FILE_BYTES))
    home.ok("put", file, f"/{home.name}-{store}/{os.urandom(4).hex()}", "--level", "local")


def open_dashboard(home: Home) -> None:
    link, *_ = re.findall(r"http://\S+", home.ok("dashboard").out)
    curl = ["curl", "--fail", "--location", "--noproxy", "*", "--cookie", "", link]
    subprocess.run([*home.prefix, *curl], check=True, capture_output=True)


def set_up(homes: Federation, network: Network, count: int, datastores: int) -> None:
    for name in (f"home{number}" for number in range(count)):
        host = network.host(name)
        (homes.join if homes.homes else homes.found)(name, address=host.address, prefix=host.prefix)
    for home in homes.homes.values():
        home.start()
    homes.connected(LONGEST_SECONDS)
    for home in homes.homes.values():
        for store in range(datastores):
            home.ok("datastore", "create", f"/{home.name}-{store}", "--replicas", "3")
            home.ok("datastore", "grant", f"/{home.name}-{store}", "read", "*@media.collective")
            save(home, store)
    homes.connected(LONGEST_SECONDS)


def measure(homes: Federation, network: Network, seconds: float) -> None:
    def during(work: Callable[[], object]) -> tuple[Figures, float]:
        before, began = used(homes, network), time.monotonic()
        for _ in range(REPEATS):
            work()
            time.sleep(seconds / REPEATS)
        return {key: value - before[key] for key, value in used(homes, network).items()}, time.monotonic() - began

    first = homes.homes["home0"]
    open_dashboard(first)  # the first visit loads the web server
    idle, idle_seconds = during(lambda: None)
    show("an idle second", {key: value / idle_seconds for key, value in idle.items()})
    for what, work in {"status": Home.status, "the dashboard": open_dashboard, "a saved file": save}.items():
        busy, busy_seconds = during(partial(work, first))
        show(what, {key: (busy[key] - idle[key] * busy_seconds / idle_seconds) / REPEATS for key in busy})
    memory = {name: sum(map(memory_of, processes_of(home).values())) for name, home in homes.homes.items()}
    show("memory", {(name, "MB"): size_bytes / 1e6 for name, size_bytes in memory.items()})


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--homes", type=int, default=10)
    options.add_argument("--datastores", type=int, default=10, help="of each home")
    options.add_argument("--seconds", type=float, default=30.0, help="of each part")
    asked = options.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="many-homes-")))
        network = stack.enter_context(closing(Network()))
        homes = stack.enter_context(closing(Federation(folder)))
        set_up(homes, network, asked.homes, asked.datastores)
        time.sleep(SETTLE_SECONDS)
        measure(homes, network, asked.seconds)


if __name__ == "__main__":
    main()
