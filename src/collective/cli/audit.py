"""`audit`: who changed what, and who opened which file."""

import datetime
import json
import re
import time
from collections import deque
from collections.abc import Iterator
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any

import click

from collective.cli.arguments import current_folder
from collective.cli.calls import own_domain
from collective.cli.printing import json_option, note, print_result, printing_each
from collective.core.errors import Corrupt
from collective.core.moments import parse_since
from collective.core.sizes import format_count
from collective.daemon.audit_log import OLDER, RECENT, has_all_files, read_audit, verify_audit
from collective.daemon.log_files import TIME_FORMAT, time_before
from collective.daemon.runtime import SystemClock

LINKS = ("previous", "source")  # to other lines
PATHS = ("path", "new_path")
HIDDEN = ("time", "event", "by", "outcome", *LINKS)


@click.command()
@click.option("--member", default="", metavar="NAME", help="Only entries that name this member.")
@click.option("--path", default="", metavar="PATH", help="Only entries about this path and what is below it.")
@click.option("--since", default="", metavar="TIME", help='Only entries since then: 7d, 2026-12-01, "yesterday 18:00".')
@click.option("--verify", is_flag=True, help="Check that each line of the log follows the one before.")
@json_option
def audit(member: str, path: str, since: str, verify: bool) -> None:
    """Show who changed rights, invites and members, and which files other members opened, removed or moved."""
    home = current_folder()
    home.check()
    if verify:
        _verify(home.path)
        return
    path = path and f"/{path.strip('/')}"
    if "@" in path:
        path = path.removesuffix(f"@{own_domain(home)}")  # as the log has own paths
    earliest = parse_since(since, SystemClock().wall()) if since else 0.0
    is_found = False
    with printing_each("entries", dict, _line) as print_entry:
        for document in _entries_since(home.path, earliest):
            if _is_about(document, member, path):
                print_entry(document)
                is_found = True
    if path and not is_found:
        note(f"no entry is about {path}; paths are those of `collective ls`, as they were at the time")


def _entries_since(folder: Path, earliest: float) -> Iterator[dict[str, Any]]:
    earliest_text = time.strftime(TIME_FORMAT, time.gmtime(earliest)) if earliest else ""
    for line in chain(read_audit(folder, OLDER), read_audit(folder, RECENT)):
        if time_before(line, earliest_text):
            continue
        try:
            document: dict[str, Any] = json.loads(line)
            moment = datetime.datetime.fromisoformat(document["time"]).timestamp()
        except ValueError, LookupError, TypeError:
            continue  # `--verify` names it
        if "event" in document and moment >= earliest:
            yield document


def _verify(folder: Path) -> None:
    """Raises: Corrupt."""
    count = 0
    for name in (OLDER, RECENT):
        verified, broken = verify_audit(read_audit(folder, name), from_start=has_all_files(folder, name))
        if broken:
            raise Corrupt(f"the audit log was changed: {broken}", "compare it with a backup of the home")
        count += verified
    last_hash = "".join(sha256(line).hexdigest() for line in deque(read_audit(folder), maxlen=1))
    note(f"{format_count(count, 'line')}, each following the one before" if count else "the audit log is empty")
    if last_hash:
        note(f"a changed or cut end shows only against a hash that you kept; the last line has {last_hash}")
    print_result({"verified_lines": count, "last_hash": last_hash})


def _line(document: dict[str, Any]) -> str:
    about = "  ".join(f"{key}={_shown(value)}" for key, value in document.items() if key not in HIDDEN)
    who = document.get("by", "")
    return f"{document['time']}  {document['event']}  {who}  {about}  {document.get('outcome', '')}".rstrip()


def _is_about(document: dict[str, Any], member: str, path: str) -> bool:
    if member and not _names_member(document, member):
        return False
    wanted, named = path.rstrip("/") + "/", tuple(f"{document[key]}/" for key in PATHS if key in document)
    has_moved_along = "new_path" in document and wanted.startswith(named)
    return not path or has_moved_along or any(one.startswith(wanted) for one in named)


def _names_member(document: dict[str, Any], member: str) -> bool:
    """`bob@media.collective` and `client@bob.media.collective` name the same member. A path names only its owner."""
    texts = (
        str(value).partition("@")[2] if key in PATHS else str(value)
        for key, value in document.items()
        if key not in ("time", "event", *LINKS)
    )
    wanted = re.escape(member.strip().lower().replace("@", "."))
    return re.search(rf"(?<![\w/-]){wanted}(?![\w-])", " ".join(texts).lower().replace("@", ".")) is not None


def _shown(value: object) -> str:
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)
