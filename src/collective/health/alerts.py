"""Which problems the owner is notified of, and when: logic without I/O, with one `AlertState` for each way of sending.

seen for 10 minutes        -->  sent, in one message with everything else that is due
gone again before that     -->  that time is subtracted: a nightly reconnect causes no alert, a crash loop does
a warning becomes an error -->  sent again
more files are lost        -->  sent again, at most every 10 minutes
gone for 10 minutes        -->  reported as over, also when no message about it was accepted, and forgotten
a graver problem hides it  -->  neither present nor gone: a disk's while its node is down, a node's while its home is
message not accepted       -->  due again, after a pause that doubles

All times are running time of this home: a home that sleeps or restarts causes no alerts.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from collective.core.backoff import Backoff
from collective.health.finding import MEMBER_NODE_DOWN, Finding

AFTER_SECONDS = 600.0
MOST_PROBLEMS = 1000  # hostile members may cause many
_OF_NODE = ("disk-errors", "chunks-broken", "disk-full", "disk-read-only", "node-stays-full")
HIDDEN_BY: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys(_OF_NODE, ("node-down",)),
    MEMBER_NODE_DOWN: ("member-down", "member-left"),
    "member-slow": ("member-down", "member-left"),
    "member-down": ("member-left",),
    "copies-failing": ("member-down", "member-left"),
    "copies-away": ("unreadable",),
    "snapshot-missing": ("copies-missing", "copies-away", "unreadable"),
}
"""By kind: the kinds in whose presence `status` does not report it."""


@dataclass
class Problem:
    """`finding` as it was seen last; an error that was sent stays one. Times in seconds of running. `told`, a stored
    key: the receiver has accepted a message about it."""

    finding: Finding
    lasted_seconds: float = 0.0
    gone_seconds: float = 0.0
    told: bool = False
    told_at_seconds: float = 0.0  # of `lasted_seconds`; not stored

    def see(self, finding: Finding, elapsed_seconds: float, after_seconds: float) -> None:
        """Record that the problem is present, `elapsed_seconds` after the last check."""
        if finding.severity == "error" and self.finding.severity != "error":
            self.told = False
        if self.told and _lost_files(finding) > _lost_files(self.finding):
            self.told = self.lasted_seconds < self.told_at_seconds + after_seconds
        elif finding.severity == self.finding.severity:
            self.finding = finding
        if not self.told:
            self.finding = finding
        self.lasted_seconds += elapsed_seconds
        self.gone_seconds = 0.0


@dataclass(frozen=True)
class DueAlerts:
    """What goes into the next message. `new` problems and those that are `over`."""

    new: tuple[Finding, ...]
    over: tuple[Finding, ...]

    def __bool__(self) -> bool:
        return bool(self.new or self.over)


@dataclass
class AlertState:
    """`problems` by kind and subject."""

    problems: dict[tuple[str, str], Problem] = field(default_factory=dict)
    _retry_seconds: float = 0.0  # until the next attempt
    _pause: Backoff = field(default_factory=lambda: Backoff(60.0, 3600.0))

    def look(
        self,
        findings: Iterable[Finding],
        elapsed_seconds: float,
        after_seconds: float = AFTER_SECONDS,
        unknown: Container[str] = (),
    ) -> DueAlerts:
        """Take the current findings, `elapsed_seconds` after the last ones, and return the alerts that are due.
        `unknown`: kinds that could not be checked, and so are not gone."""
        present = {_key_of(finding): finding for finding in findings}
        for name, finding in present.items():
            known = self.problems.get(name)
            if known is not None:
                known.see(finding, elapsed_seconds, after_seconds)
            elif len(self.problems) < MOST_PROBLEMS:
                self.problems[name] = Problem(finding)
        for name in self.problems.keys() - present.keys():
            if name[0] in unknown or _is_hidden(*name, present):
                continue
            gone = self.problems[name]
            if gone.told or gone.lasted_seconds >= after_seconds:
                gone.gone_seconds += elapsed_seconds
            elif gone.lasted_seconds > elapsed_seconds:
                gone.lasted_seconds -= elapsed_seconds
            else:
                del self.problems[name]
        self._retry_seconds = max(0.0, self._retry_seconds - elapsed_seconds)
        if self._retry_seconds:
            return DueAlerts((), ())
        unsent = [each for each in self.problems.values() if not each.told and not each.gone_seconds]
        return DueAlerts(
            new=tuple(each.finding for each in unsent if each.lasted_seconds >= after_seconds),
            over=tuple(each.finding for each in self.problems.values() if each.gone_seconds >= after_seconds),
        )

    def accepted(self, due: DueAlerts) -> None:
        """The message arrived."""
        for finding in due.new:
            if (problem := self.problems.get(_key_of(finding))) is not None:
                problem.told, problem.told_at_seconds = True, problem.lasted_seconds
        for finding in due.over:
            self.problems.pop(_key_of(finding), None)
        self._retry_seconds = 0.0
        self._pause.reset()

    def failed(self) -> None:
        """The message was not accepted. Its alerts are due again after a backoff."""
        self._retry_seconds = self._pause.next()

    def to_document(self) -> list[dict[str, Any]]:
        """As JSON takes it."""
        rows = map(asdict, self.problems.values())
        return [{key: value for key, value in row.items() if key != "told_at_seconds"} for row in rows]

    @classmethod
    def read(cls, rows: Iterable[Mapping[str, Any]]) -> Self:
        """Raises: ValueError, TypeError, AttributeError, KeyError (not what `to_document` gave)."""
        state = cls()
        for row in rows:
            finding = Finding.read(row["finding"])
            state.problems[_key_of(finding)] = Problem(
                finding, float(row["lasted_seconds"]), float(row["gone_seconds"]), bool(row["told"])
            )
        return state


def _is_hidden(kind: str, subject: str, present: Container[tuple[str, str]]) -> bool:
    """Whether a graver problem of the same subject, or of a node's home, has taken its place."""
    subjects = {subject, subject.rpartition("@")[2]}
    if subject.startswith("node-01@"):
        subjects.add("")  # the coordinator's own node has no subject until it has started
    return any((graver, one) in present for graver in HIDDEN_BY.get(kind, ()) for one in subjects)


def _lost_files(finding: Finding) -> int:
    """The number with which the message of `files-lost` begins; 0 for other kinds."""
    count = finding.message.partition(" ")[0].replace(",", "")
    return int(count) if finding.kind == "files-lost" and count.isdecimal() else 0


def _key_of(finding: Finding) -> tuple[str, str]:
    """(kind, subject). A finding that has neither is identified by its message without the digits."""
    if finding.subject or finding.kind != "other":
        return finding.kind, finding.subject
    return finding.kind, "".join(letter for letter in finding.message if not letter.isdigit())
