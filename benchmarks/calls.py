"""What a call to another home's coordinator takes: to one of today, and to one of the last release, by gRPC.

python benchmarks/calls.py [--rounds 5] [--calls 500]

A client of a third home pings them, one call after the other; they take turns in each round. All run on this machine.
"""

import argparse
import json
import tempfile
import time
from pathlib import Path
from statistics import median

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation
from support.releases import RELEASES, prefix

from collective.daemon.home import Home
from collective.daemon.library_client import open_read_side
from collective.daemon.runtime import SystemClock, run
from collective.net.calls import PING
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2

TIMEOUT_SECONDS = 5.0


async def median_ms(calls: PeerCalls, member: str, count: int) -> float:
    took = []
    for _ in range(count):
        began = time.perf_counter()
        await calls.call(f"{member}.media.collective", PING, control_pb2.PingRequest(payload=b"ping"), TIMEOUT_SECONDS)
        took.append(time.perf_counter() - began)
    return 1000 * median(took)


async def compare(home: Home, rounds: int, count: int) -> dict[str, float]:
    async with open_read_side(home, SystemClock()) as side:
        rows = [[await median_ms(side.coordinators, name, count) for name in ("alice", "carol")] for _ in range(rounds)]
    return {
        "today_ms": round(median(today for today, _ in rows), 3),
        "released_ms": round(median(released for _, released in rows), 3),
        "ratio": round(median(today / released for today, released in rows), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=500, help="in each round, to each home")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="collective-bench-") as folder:
        federation = Federation(Path(folder))
        try:
            alice, bob = federation.found("alice"), federation.join("bob")
            carol = federation.join("carol", prefix=prefix(RELEASES[-1], Path(folder, "release")))
            for home in (alice, bob, carol):
                home.start()
            federation.connected()
            print(json.dumps(run(compare(Home(bob.path), arguments.rounds, arguments.calls))))
        finally:
            federation.close()


if __name__ == "__main__":
    main()
