"""`audit`: who changed what, and who opened which file."""

from __future__ import annotations

import datetime
import json
from itertools import chain
from typing import Any

import click

from collective.cli.arguments import current_folder
from collective.cli.calls import own_domain
from collective.cli.printing import json_option, note, print_result
from collective.core.errors import Corrupt
from collective.core.sizes import format_count, parse_duration
from collective.daemon.audit_log import OLDER, RECENT, read_audit, verify_audit
from collective.daemon.runtime import SystemClock

LINKS = ("previous", "source")  # to other lines
HIDDEN = ("time", "event", "by", "outcome", *LINKS)


@click.command()
@click.option("--member", default="", metavar="NAME", help="Only entries that name this member.")
@click.option("--path", default="", metavar="PATH", help="Only entries about this path and what is below it.")
@click.option("--since", default="", metavar="TIME", help="Only entries of the last 7d, 12h, …")
@click.option("--verify", is_flag=True, help="Check that no line of the log was changed or removed.")
@json_option
def audit(member: str, path: str, since: str, verify: bool) -> None:
    """Show who changed rights, invites and members, and which files other members opened or were refused."""
    home = current_folder()
    home.check()
    logs = [read_audit(home.path, name) for name in (OLDER, RECENT)]
    if verify:
        count = 0
        for verified, broken in map(verify_audit, logs):
            if broken:
                raise Corrupt(f"the audit log was changed: {broken}", "compare it with a backup of the home")
            count += verified
        note(f"{format_count(count, 'line')}, each as it was written")
        print_result({"verified_lines": count})
        return
    if "@" in path:
        path = path.removesuffix(f"@{own_domain(home)}")  # as the log has own paths
    earliest = SystemClock().wall() - parse_duration(since) if since else 0.0
    found = []
    for line in chain(*logs):
        try:
            document: dict[str, Any] = json.loads(line)
            moment = datetime.datetime.fromisoformat(document["time"]).timestamp()
        except (ValueError, LookupError, TypeError):
            continue  # `--verify` names it
        if "event" in document and moment >= earliest and _is_about(document, member, path):
            found.append(document)
    print_result({"entries": found}, map(_line, found))


def _line(document: dict[str, Any]) -> str:
    about = "  ".join(f"{key}={_shown(value)}" for key, value in document.items() if key not in HIDDEN)
    who = document.get("by", "")
    return f"{document['time']}  {document['event']}  {who}  {about}  {document.get('outcome', '')}".rstrip()


def _is_about(document: dict[str, Any], member: str, path: str) -> bool:
    if member and not any(member.lower() in str(value).lower() for key, value in document.items() if key not in LINKS):
        return False
    there = str(document.get("path", ""))
    return not path or there == path or there.startswith(path.rstrip("/") + "/")


def _shown(value: object) -> str:
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)
