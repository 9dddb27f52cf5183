"""`health check`: the report of `status` as an answer and an exit code, for people, scripts and timers."""

from __future__ import annotations

from typing import Any

import click

from collective.cli.arguments import current_folder, json_option
from collective.cli.printing import note, print_json, say
from collective.cli.report_text import ask_report, finding_lines, safety_lines
from collective.core.errors import CollectiveError
from collective.core.sizes import format_count, format_size
from collective.daemon.runtime import run
from collective.health.summary import UNKNOWN, exit_code, summary
from collective.net.endpoints import parse_host_port, reached_from_here


@click.group()
def health() -> None:
    """Check that everything is safe."""


@health.command()
@click.option("-v", "--verbose", is_flag=True, help="Also show every process, member, DataStore and where chunks lie.")
@json_option
def check(verbose: bool, as_json: bool) -> None:
    """Check that all files can be read and have all their copies; show each problem and its remedy.

    The exit code is 0 when all is well, 1 when something needs attention, 2 when files cannot be read now, and 3 when
    it is not known: the coordinator is not running, or still compares copies with the disks after its start.
    """
    try:
        report = run(ask_report(current_folder(), connections=True))
    except CollectiveError as error:
        if as_json:
            print_json({"exit_code": UNKNOWN, "summary": error.message})
        else:
            say(f"The state is not known: {error.message}")
        if error.hint:
            note(error.hint)
        raise SystemExit(UNKNOWN) from None
    code = exit_code(report)
    if as_json:
        print_json({"exit_code": code, "summary": summary(report), **report})
        raise SystemExit(code)
    say(summary(report))
    for line in finding_lines(report):
        say(line)
    if verbose:
        for title, lines in (
            ("Processes", _processes(report)),
            ("Members", [_member(peer) for peer in report["peers"]]),
            ("DataStores", [line for store in report["datastores"] for line in _store(store)]),
            ("On their way", [_transfer(row) for row in report["transfers"]]),
        ):
            if lines:
                say("")
                say(title)
            for line in lines:
                say(f"  {line}")
    raise SystemExit(code)


def _processes(report: dict[str, Any]) -> list[str]:
    pages = ""
    if report["http"]:
        pages = f", metrics at http://{reached_from_here(*parse_host_port(report['http']))}/metrics"
    lines = [f"{report['address']}  {'running' if report['running'] else 'not running'}{pages}"]
    for node in report["nodes"]:
        if not node["answers"]:
            lines.append(f"{node['address']}  does not answer")
            continue
        broken = f", {node['quarantined']} broken" if node["quarantined"] else ""
        lines.append(
            f"{node['address']}  {node['chunks']} chunks{broken}, {format_size(node['used_bytes'])} used,"
            f" {format_size(node['free_bytes'])} free"
        )
    for mount in report["mounts"]:
        lines.append(f"mount {mount['directory']}  {format_count(mount['pending'], 'change')} on the way")
    return lines


def _member(peer: dict[str, Any]) -> str:
    paths = "; ".join(
        f"{path['type']} {path['median_ms']:.1f} ms, 99 % within {path['p99_ms']:.1f} ms" for path in peer["paths"]
    )
    return f"{peer['member']}  {peer['state']}{'  ' if paths else ''}{paths}"


def _store(store: dict[str, Any]) -> list[str]:
    name = f"{store['path']}@{store['owner']}"
    if not store["readable"]:
        return [f"{name}  not readable from here"]
    lines = [f"{name}  {format_count(store['files'], 'file')}, {format_size(store['size_bytes'])}"]
    if store["files_by_copies"]:
        spread = ", ".join(f"{files} with {copies}" for copies, files in store["files_by_copies"].items())
        lines.append(f"  copies wanted {store['replicas']}; files by copies: {spread}")
    if store["copies_by_member"]:
        holders = ", ".join(f"{member} {count}" for member, count in store["copies_by_member"].items())
        lines.append(f"  versions held, old ones included: {holders}")
    if store["opened_by_member"]:
        readers = ", ".join(f"{member} {count}" for member, count in store["opened_by_member"].items())
        lines.append(f"  files opened since the start: {readers}")
    return [*lines, *(f"  {line}" for line in safety_lines(store))]


def _transfer(row: dict[str, Any]) -> str:
    reason = f": {row['reason']}" if row["reason"] else ""
    return f"{format_count(row['files'], 'file')} ({format_size(row['left_bytes'])}) to {row['member']}{reason}"
