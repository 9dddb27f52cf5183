"""Turns the report into what the templates show. Pure: the same report gives the same page.

A `tone` is good, warn, bad or quiet; the style sheet has a colour and the page a sign for each.
"""

from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from typing import Any
from unicodedata import combining

from collective.core.printable import JOINERS, printable
from collective.core.sizes import format_size, format_watched
from collective.health.finding import read_problem, waiting_changes
from collective.health.store_safety import as_said_of_member
from collective.web.sources import Report

SHOWN_CHARACTERS = 160  # of a name or message; what is longer has its middle left out
MOST_MARKS = 3  # on one letter: more would cover the lines above and below
_SPANS = ((86400.0, "day"), (3600.0, "hour"), (60.0, "minute"), (1.0, "second"))
HOLDERS_SHOWN = 4
WHAT_HELPS = "The reason stands below, with what helps."
TONES = {"error": "bad", "warning": "warn"}


def plain(text: object, most: int = SHOWN_CHARACTERS) -> str:
    """Untrusted text on one line, shortened to about `most` characters. Invisible and bidirectional control characters
    are escaped."""
    whole = str(text)
    if len(whole) > most:
        whole = f"{whole[: most * 2 // 3]} … {whole[-most // 3 :]}"
    shown = []
    marks = 0
    for letter in whole:
        marks = marks + 1 if combining(letter) else 0
        if marks > MOST_MARKS:
            continue
        shown.append(letter)
    return printable("".join(shown), keep=JOINERS)


def size(size_bytes: float) -> str:
    """As the command line writes it, with a space that does not break."""
    return format_size(max(0, int(size_bytes))).replace(" ", "\u00a0")


def count(number: int, one: str, many: str = "") -> str:
    """`1 file`, `12,345 files`."""
    return f"{number:,}\u00a0{one if number == 1 else many or f'{one}s'}"


def span(seconds: float) -> str:
    """About how long, in its largest unit: `3 hours`."""
    for length, unit in _SPANS:
        if seconds >= length * (1.5 if unit != "second" else 0):
            return count(round(seconds / length), unit)
    return count(1, "second")


def age(seconds: float) -> str:
    """How long ago."""
    return "just now" if seconds < 10 else f"{span(seconds)} ago"


@dataclass(frozen=True)
class Row:
    """One thing in a list. `share`: 0 to 1, drawn as a bar; None: no bar."""

    name: str
    tone: str = "good"
    state: str = ""
    tag: str = ""
    facts: tuple[str, ...] = ()
    share: float | None = None
    bar: str = ""  # what the bar says, for those who do not see it


@dataclass(frozen=True)
class PageView:
    """The whole page."""

    tone: str
    answer: str
    detail: str
    home: str
    federation: str
    problems: tuple[Row, ...]
    notes: tuple[Row, ...]
    stores: tuple[Row, ...]
    transfers: tuple[Row, ...]
    homes: tuple[Row, ...]
    disks: tuple[Row, ...]
    without_disks: str  # why there are none
    mounts: tuple[Row, ...]
    invites: tuple[Row, ...]
    grants: tuple[Row, ...]


def make_view(report: Report, access: Mapping[str, Any], speeds: Mapping[str, float], now: float) -> PageView:
    """`access`: as `health/access_document` makes it. `speeds`: bytes a second to members, of those that move. `now` in
    seconds since 1970."""
    own = report["address"].partition("@")[2]
    tone, answer, detail = _answer(report)
    # machines that are off and may be
    expected = {note["subject"] for note in report["notes"] if note["kind"] in ("member-down", "node-down")}
    full = {finding["subject"] for finding in report["findings"] if finding["kind"] == "disk-full"}
    stored = {row["member"]: row["used_bytes"] for row in report["pledges"]["members"]}
    return PageView(
        tone=tone,
        answer=answer,
        detail=detail,
        home=_member(own),
        federation=plain(report["federation"], 60),
        problems=tuple(_finding(row) for row in report["findings"]),
        notes=tuple(_finding(row) for row in report["notes"]),
        stores=tuple(_store(row, own, now) for row in report["datastores"]),
        transfers=tuple(_transfers(report, access, own, speeds)),
        homes=(
            Row(_member(own), state="this home", facts=_pledge(report)),
            *(_home(row, expected, stored.get(row["member"].replace(".", "@", 1), 0)) for row in report["peers"]),
        ),
        disks=tuple(_disk(row, expected, full) for row in report["nodes"]),
        without_disks=(
            "No storage node has answered since the coordinator started."
            if any(row["kind"] == "node-down" for row in (*report["findings"], *report["notes"]))
            else "This home stores nothing: its coordinator was started without --storage."
        ),
        mounts=tuple(_mount(row) for row in access["mounts"]),
        invites=tuple(_invite(row, now) for row in access["invites"]),
        grants=tuple(_grant(row, report["federation"], now) for row in access["grants"]),
    )


# ------------------------------------------------------------ is everything safe?


def _answer(report: Report) -> tuple[str, str, str]:
    """(tone, the answer in a sentence, what it rests on)."""
    findings = report["findings"]
    stores = [store for store in report["datastores"] if store["readable"]]
    unreadable = sum(store["unreadable_now"] or 0 for store in stores)
    below = sum(store["below_target"] for store in stores)
    asleep = {note["kind"] for note in report["notes"]} & {"unreadable", "shared-unreadable"}
    if unreadable and asleep and not findings:
        return (
            "quiet",
            "All is well. A machine is off that is not always on.",
            f"{count(unreadable, 'file')} wait for it.",
        )
    if problem := read_problem(report, count(unreadable, "file") if unreadable else ""):
        return "bad", problem, WHAT_HELPS
    if any(finding["severity"] == "error" for finding in findings):
        return "bad", "Your files can be read, but something is broken.", WHAT_HELPS
    if stores and any(store["unreadable_now"] is None for store in stores):
        return "quiet", "The state is not known yet.", "This home is connecting to its disks and to the other homes."
    if checking := report["copies_being_checked"]:
        what = count(checking, "copy", "copies")
        return "quiet", "Your copies are being checked.", f"{what} still to be compared with the disks of this home."
    if below:
        return (
            "warn",
            "All files can be read. Some copies are still missing.",
            f"{count(below, 'file')} with fewer copies than wanted.",
        )
    if waiting := waiting_changes(report):
        detail = f"Only this home has {waiting}. {WHAT_HELPS if findings else 'See: collective pending'}"
        return "warn" if findings else "quiet", "Some changes are not in the library yet.", detail
    if findings:
        return "warn", "Your files are safe. Something needs attention.", WHAT_HELPS
    files = sum(store["files"] for store in stores)
    all_files = f"All {count(files, 'file')}" if files > 1 else "The one file"
    held = f"{all_files} can be read, and every copy is in its place." if files else "No files yet."
    if any(note["kind"] == "recovery" for note in report["notes"]):
        return "good", "Everything works, and all copies are there.", f"{held} One thing is left to prepare, see below."
    return "good", "Everything is safe.", held


def _finding(row: Mapping[str, Any]) -> Row:
    message, mend = _sentence(plain(row["message"], 400)), _sentence(plain(row["mend"], 600))
    return Row(message, TONES.get(row["severity"], "quiet"), facts=(mend,) if mend else ())


def _sentence(text: str) -> str:
    """With a capital letter, unless it begins with a name or a command."""
    first = text.partition(" ")[0]
    return text[0].upper() + text[1:] if first.isalpha() and first != "collective" else text


# ------------------------------------------------------------ lists


def _member(domain: str) -> str:
    """`alice` of alice.media.collective: the whole domain stands in the footer and in `federation members`."""
    return plain(domain.partition(".")[0] or domain, 60)


def _store(row: Mapping[str, Any], own: str, now: float) -> Row:
    name, owner = plain(row["path"]), _member(row["owner"])
    tag = "yours" if row["owner"] == own else f"{owner}'s"
    if not row["readable"]:
        return Row(name, "quiet", "no access", tag, ("You may not read here, or the key is on its way.",))
    facts = [f"{count(row['files'], 'file')}, {size(row['size_bytes'])}"]
    below, unreadable = row["below_target"], row["unreadable_now"] or 0
    wanted = row["replicas"]
    if unreadable:
        tone, state = "bad", f"{count(unreadable, 'file')} out of reach"
    elif checking := row["being_checked"]:
        tone, state = "quiet", f"{count(checking, 'copy', 'copies')} being checked"
    elif below:
        tone, state = "warn", f"{count(below, 'file')} below {count(wanted, 'copy', 'copies')}"
    elif row["below_target_now"]:
        tone, state = "warn", f"{count(row['below_target_now'], 'file')} with a copy out of reach"
    elif row["files"] and not row["files_by_copies"]:
        tone, state = "quiet", "very small files only"
        facts.append("kept with their names, at each home that has received those")
    else:
        tone, state = "good", f"{count(wanted, 'copy', 'copies')} of everything" if row["files"] else "empty"
    if holders := sorted(row["copies_by_member"].items(), key=lambda held: -held[1]):
        names = ", ".join(_member(domain) for domain, _ in holders[:HOLDERS_SHOWN])
        more = len(holders) - HOLDERS_SHOWN
        facts.append(f"at {names}{f' and {more} more' if more > 0 else ''}")
    if row["strategy"] == "backup":
        backup_at = row["backup_at"]
        facts.append(f"last backup {age(now - backup_at)}" if backup_at else "no complete backup yet")
    if row["survives"]:
        facts.append(f"survives the loss of {plain(row['survives'])}")
    if (available := row["availability_30_days"]) is not None:
        facts.append(f"readable {_percent(available)} of {format_watched(row['watched_seconds'])}")
    return Row(name, tone, state, tag, tuple(facts))


def _percent(share: float) -> str:
    """Rounded down: 100 % means always."""
    return "100\u00a0%" if share >= 1 else f"{int(share * 10_000) / 100:g}\u00a0%"


def _transfers(report: Report, access: Mapping[str, Any], own: str, speeds: Mapping[str, float]) -> Iterator[Row]:
    reasons = {row["member"]: row["reason"] for row in report["transfers"]}
    for row in access["copies"]:
        if not row["missing"]:
            continue
        domain, left = row["domain"], row["missing_bytes"]
        name = "to this home" if domain == own else f"to {_member(domain)}"
        facts = [f"{count(row['missing'], 'file')}, {size(left)} to go"]
        if reason := reasons.get(domain):
            facts.append(plain(as_said_of_member(reason)))
        if speed := speeds.get(domain):
            state, tone = f"about {span(left / speed)} left", "good"
            facts.append(f"{size(speed)}/s")
        elif reason:
            state, tone = "waits", "warn"
        else:
            state, tone = "under way", "good"
        share = 1 - left / row["size_bytes"] if row["size_bytes"] else 0.0
        percent = int(100 * share)
        yield Row(name, tone, state, facts=tuple(facts), share=share, bar=f"{percent}\u00a0% of what belongs there")


def _home(row: Mapping[str, Any], expected: Set[str], stored_bytes: int) -> Row:
    """`stored_bytes`: what it holds of this home's files."""
    name, heard = _member(row["member"]), row["heard_seconds_ago"]
    if row["state"] == "invited":
        return Row(name, "quiet", "invited", facts=("has not joined yet",))
    if row["state"] == "left":
        return Row(name, "quiet", "left")
    if not row["connected"]:
        silent = f"last heard {age(heard)}" if heard is not None else "not heard since this home started"
        if row["member"] in expected:
            return Row(name, "quiet", "off", facts=(silent,))
        return Row(name, "bad" if row["state"] == "dead" else "warn", "does not answer", facts=(silent,))
    facts = [f"{path['type']}, {path['median_ms']:.0f}\u00a0ms" for path in row["paths"][:1]]
    if stored_bytes:
        facts.append(f"holds {size(stored_bytes)} for you")
    if row["entries_behind"]:
        facts.append(f"{count(row['entries_behind'], 'change')} behind")
    return Row(name, "good", "answers", facts=tuple(facts))


def _pledge(report: Report) -> tuple[str, ...]:
    given, pledged = report["pledges"]["given_bytes"], report["pledges"]["pledged_bytes"]
    return (f"holds {size(given)} for the others, of {size(pledged)} that it offers",) if pledged else ()


def _disk(row: Mapping[str, Any], expected: Set[str], full: Set[str]) -> Row:
    name = plain(row["address"].partition("@")[0], 60)
    if not row["answers"]:
        return Row(name, "quiet", "off") if row["address"] in expected else Row(name, "bad", "does not answer")
    used, capacity = row["used_bytes"], row["capacity_bytes"]
    share = min(1.0, used / capacity) if capacity else 0.0
    facts = [f"{size(used)} of {size(capacity)} used", plain(row["storage_path"])]
    if row["quarantined"]:
        facts.insert(0, f"{count(row['quarantined'], 'broken chunk')} set aside")
    if row.get("read_only"):  # it has no size to speak of
        return Row(name, "bad", "read-only", facts=(f"{size(used)} used", plain(row["storage_path"])))
    is_full = row["address"] in full
    tone = "warn" if is_full or row["quarantined"] else "good"
    state = "nearly full" if is_full else f"{size(row['free_bytes'])} free"
    return Row(name, tone, state, facts=tuple(facts), share=share, bar=f"{int(100 * share)}\u00a0% used")


def _mount(row: Mapping[str, Any]) -> Row:
    """As the mount's process says of itself; one of an earlier release says less."""
    trouble, waiting = row.get("trouble", ""), row.get("pending", 0)
    state = "needs attention" if trouble else "works"
    if waiting:
        state = "changes not sent yet" if trouble else "changes on their way"
    return Row(
        plain(row["directory"]), "warn" if trouble else "good", state, facts=(plain(trouble),) if trouble else ()
    )


# ------------------------------------------------------------ access


def _invite(row: Mapping[str, Any], now: float) -> Row:
    gives = "; ".join(f"{', '.join(grant['rights'])} in {plain(grant['path'])}" for grant in row["gives"])
    joined = ", ".join(_member(guest) for guest in row["guests"])
    facts = [gives or "no access yet", f"joined: {joined}" if joined else "not used yet"]
    name = f"for {_member(row['for'])}" if row["for"] else f"invite {row['id']}"
    if row["state"] != "open":
        return Row(name, "quiet", row["state"], facts=tuple(facts))
    left = row["max_uses"] - len(row["guests"])
    return Row(name, "good", f"open for {span(row['expires'] - now)}", count(left, "home"), tuple(facts))


def _grant(row: Mapping[str, Any], federation_domain: str, now: float) -> Row:
    subject = "every member" if row["subject"] == f"*@{federation_domain}" else plain(row["subject"])
    until = f"for {span(row['until'] - now)}" if row["until"] else ""
    return Row(subject, "quiet", until, facts=(f"{', '.join(row['rights'])} in {plain(row['path'])}",))
