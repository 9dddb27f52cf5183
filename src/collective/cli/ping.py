"""`ping`."""

from __future__ import annotations

import time

import click

from collective.cli.arguments import current_home, json_option
from collective.cli.connections import Paths, ask_paths, path_lines
from collective.cli.legacy_addresses import full_address
from collective.cli.printing import print_json, say
from collective.core.address import member_domain, parse_address
from collective.core.errors import Unreachable
from collective.daemon.home import Home
from collective.daemon.library_client import ping_member
from collective.daemon.runtime import SystemClock, run


@click.command()
@click.argument("member")
@click.option("--count", default=3, type=click.IntRange(1, 100), show_default=True, help="How many times to connect.")
@json_option
def ping(member: str, count: int, as_json: bool) -> None:
    """Connect to the coordinator of MEMBER (bob@media.collective) and show how long it took, then all paths to it.

    A star marks the path that this home uses.
    """
    home = current_home()
    whom = full_address(home, member)
    times, address = [], ""
    for _ in range(count):
        began = time.monotonic()
        try:
            address = run(ping_member(home, whom, SystemClock()))
        except Unreachable:
            for line in () if as_json else path_lines(run(_paths_to(home, whom))):
                say(line)  # and why each fails
            raise
        times.append((time.monotonic() - began) * 1000)
        if not as_json:
            say(f"{address} answered in {times[-1]:.1f} ms (with connecting)")
    paths = run(_paths_to(home, address))
    if as_json:
        print_json({"member": member, "milliseconds": times, "paths": paths})
        return
    for line in path_lines(paths):
        say(line)


async def _paths_to(home: Home, address: str) -> Paths:
    paths_by_member = await ask_paths(home)
    names = {address} if "@" not in address else {parse_address(address).domain, member_domain(address)}
    return next((paths_by_member[name] for name in names if name in paths_by_member), [])
