"""`ping`, and `test network`, which disables kinds of paths to a member for a while and shows what happens."""

import asyncio
import time
from typing import Any

import click

from collective.cli.arguments import current_home
from collective.cli.legacy_addresses import full_address
from collective.cli.printing import json_option, note, print_result, say, say_lines, wants_json
from collective.cli.report_text import Paths, ask_paths, path_lines
from collective.core.address import member_domain, parse_address
from collective.core.errors import Misconfigured, NotFound, Unreachable
from collective.core.sizes import parse_duration
from collective.daemon.home import Home
from collective.daemon.library_client import ping_member
from collective.daemon.path_blocks import PathBlocks
from collective.daemon.runtime import SystemClock, run

POLL_SECONDS = 0.5
LONGEST_SECONDS = 3600.0
SPARE_SECONDS = 10.0  # for the last look; should this command be killed, it ends by itself
SETTLE_SECONDS = 0.3  # until every process of the home has seen it


@click.command()
@click.argument("member")
@click.option("--count", default=3, type=click.IntRange(1, 100), show_default=True, help="How many times to connect.")
@json_option
def ping(member: str, count: int) -> None:
    """Connect to the coordinator of MEMBER (bob@media.collective) and show how long it took, then all paths to it.

    A star marks the path that this home uses.
    """
    home = current_home()
    times, paths = run(_ping(home, _domain_of(home, member), count))
    print_result({"member": member, "milliseconds": times, "paths": paths}, path_lines(paths))


async def _ping(home: Home, domain: str, count: int) -> tuple[list[float], Paths]:
    """(milliseconds of each ping, the paths). In one event loop: gRPC prints late results for a closed one."""
    times = []
    for _ in range(count):
        began = time.monotonic()
        try:
            address = await ping_member(home, domain, SystemClock())
        except Unreachable:
            if not wants_json():
                say_lines(path_lines((await ask_paths(home)).get(domain, [])))  # and why each fails
            raise
        times.append((time.monotonic() - began) * 1000)
        say(f"{address} answered in {times[-1]:.1f} ms (with connecting)")
    return times, (await ask_paths(home)).get(domain, [])


def _domain_of(home: Home, typed: str) -> str:
    """The domain that a member's name, domain or identity stands for, or the address of one of its machines."""
    member = full_address(home, typed)
    if "@" not in member:
        return member.lower()
    domain = parse_address(member).domain
    return domain if domain in home.known_domains() else member_domain(member)


@click.group()
def test() -> None:
    """Try how this home copes with failures."""


@test.command("network")
@click.option("--fail-direct", is_flag=True, help="Fail the paths over the internet.")
@click.option("--fail-lan", is_flag=True, help="Fail the paths in the local network.")
@click.option("--fail-vpn", is_flag=True, help="Fail the paths through a VPN.")
@click.option("--member", required=True, help="The member, like bob@media.collective.")
@click.option(
    "--duration", default="60s", show_default=True, help="How long the failure lasts, up to 1h. Ctrl-C ends it sooner."
)
@json_option
def network(
    fail_direct: bool,
    fail_lan: bool,
    fail_vpn: bool,
    member: str,
    duration: str,
) -> None:
    """Simulate the failure of paths to a member, and show which path this home's coordinator and mounts use instead.

    All paths are used again afterwards. Exits with 3 when the member could not be reached
    meanwhile.
    """
    kinds = [kind for kind, fails in (("lan", fail_lan), ("direct", fail_direct), ("vpn", fail_vpn)) if fails]
    seconds = parse_duration(duration)
    if not kinds:
        raise Misconfigured("nothing to fail was named", "add --fail-direct, --fail-lan or --fail-vpn")
    if not 0 < seconds <= LONGEST_SECONDS:
        raise Misconfigured(f"{duration} is no duration of up to 1h")
    home = current_home()
    domain = _domain_of(home, member)
    if domain not in home.known_domains():
        raise NotFound(f"{member} is no member", "see `federation members`")
    events = run(_watch(home, domain, kinds, seconds))
    reached = any(path["in_use"] and not path["reason"] for path in events[-1]["paths"])
    print_result({"member": member, "failed": kinds, "seconds": seconds, "events": events, "reached": reached})
    if not reached:
        raise Unreachable(
            f"{domain} could not be reached without {' and '.join(kinds)}",
            "name another of its addresses there with --endpoint, or use a VPN in both homes",
        )


async def _watch(home: Home, domain: str, kinds: list[str], seconds: float) -> list[dict[str, Any]]:
    """Each change of the path in use, the first: as it was before."""
    blocks = PathBlocks(home.path, SystemClock())
    events: list[dict[str, Any]] = []
    began = time.monotonic()

    def record(paths: Paths, what: str) -> None:
        events.append({"after_seconds": round(time.monotonic() - began, 1), "event": what, "paths": paths})
        say(f"{events[-1]['after_seconds']:6.1f} s  {what}")

    paths = (await ask_paths(home, domain)).get(domain, [])
    record(paths, f"before: {_describe(paths)}")
    say_lines(path_lines(paths), "          ")
    if paths and all(path["type"] not in kinds for path in paths):
        note(f"{domain} has no {' or '.join(kinds)} path now, so this shows no failover: name a type that is listed")
    ends = time.monotonic() + seconds
    blocks.put(domain, kinds, seconds + SPARE_SECONDS)
    try:
        record(paths, f"out of use: {', '.join(kinds)}")
        await asyncio.sleep(SETTLE_SECONDS)
        before: str | None = None
        while True:
            paths = (await ask_paths(home, domain)).get(domain, [])
            used = next((path["endpoint"] for path in paths if path["in_use"] and not path["reason"]), "")
            if used != before:
                before = used
                record(paths, _describe(paths))
            if time.monotonic() >= ends:
                break
            await asyncio.sleep(min(POLL_SECONDS, max(0.0, ends - time.monotonic())))
    finally:
        blocks.put(domain, kinds, 0.0)
    record(paths, f"in use again when it has answered twice: {', '.join(kinds)}")
    return events


def _describe(paths: Paths) -> str:
    for path in paths:
        if path["in_use"] and not path["reason"]:
            return f"{path['type']} {path['endpoint']}, {(path['latency_seconds'] or 0) * 1000:.1f} ms"
    return "no path answers"
