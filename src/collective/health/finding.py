"""One problem of a home with its remedy, and what a report's problems mean together: verdict, summary, exit code."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Self

from collective.core.sizes import format_count
from collective.core.unsent_count import format_unsent

CHECKING = "copies-checked"  # the kind of a problem that may be none: copies are being compared with the disks
MEMBER_NODE_DOWN = "member-node-down"  # a storage node of another home
NODES_DOWN = ("node-down", MEMBER_NODE_DOWN)
NAMED_AT_MOST = 3  # members or files in one message
HEALTHY, DEGRADED, UNAVAILABLE, UNKNOWN = range(4)


@dataclass(frozen=True)
class Finding:
    """`severity` warning, error or note; `message` what is; `mend` the command or act that mends it.

    `kind` and `subject` name the problem for as long as it lasts, while its message may count: one word or a few joined
    by hyphens, and what has it (a member, a node, a DataStore's path).
    """

    severity: str
    message: str
    mend: str
    kind: str = "other"
    subject: str = ""

    @classmethod
    def read(cls, row: Mapping[str, Any]) -> Self:
        """From a report, of another version too."""
        return cls(**{field.name: row[field.name] for field in fields(cls) if field.name in row})


def verdict(findings: Sequence[Finding]) -> str:
    """The report's first word."""
    if any(finding.severity == "error" for finding in findings):
        return "HEALTH_ERR"
    return "HEALTH_WARN" if findings else "HEALTH_OK"


def headline(report: Mapping[str, Any]) -> str:
    """The verdict with its reasons, in one line."""
    reasons = "; ".join(finding["message"] for finding in report["findings"])
    return f"{report['health']}{reasons and ': '}{reasons}"


def exit_code(report: Mapping[str, Any]) -> int:
    """0 healthy, 1 degraded, 2 files cannot be read now, 3 not known: no coordinator looks, or it is still checking."""
    if not report.get("running", True):
        return UNKNOWN
    kinds = {finding.get("kind") for finding in report["findings"]}
    if report["available"] is False or "files-lost" in kinds:
        return UNAVAILABLE
    if report["available"] is None:
        return UNKNOWN
    if kinds - {CHECKING}:
        return DEGRADED
    return UNKNOWN if kinds else HEALTHY


def read_problem(report: Mapping[str, Any], unreadable: str = "") -> str:
    """Why files cannot be read now, or perhaps cannot, in words; "" when nothing says so. `unreadable`: how many, such
    as `3 files`, where the caller has counted some."""
    if any(one.get("kind") == "files-lost" for one in report["findings"]):
        return "Some files cannot be read whole."
    if unreadable or report["available"] is False:
        if any(store.get("without_holder") and store["readable"] for store in report.get("datastores", ())):
            return "Some files cannot be read: no home is known to hold all of their content."
        return f"{unreadable or 'Some files'} can be read again when a home or disk answers that is off now."
    if report.get("doubt"):
        return "This home's database is being recovered. Files that it lacks cannot be read now."
    empty = {node["address"] for node in report.get("nodes", ()) if node.get("empty")}
    if any(one.get("kind") in NODES_DOWN and one.get("subject") not in empty for one in report["findings"]):
        return "A storage node does not answer. What lies on it alone cannot be read now."
    if report.get("object_store_errors"):
        return "An object store reports errors. What lies in it alone may be out of reach now."
    return ""


def waiting_changes(report: Mapping[str, Any]) -> str:
    """How many changes only this home has, such as `3 changes`; "" for none."""
    rows = report.get("pending", ())
    words = format_unsent if any(row.get("state") == "unsent" for row in rows) else format_count
    return words(changes, "change") if (changes := sum(row["changes"] for row in rows)) else ""


def summary(report: Mapping[str, Any]) -> str:
    """Whether everything is safe, in words."""
    kinds = {finding.get("kind") for finding in report["findings"]}
    copies = "every file has its copies" if report["healthy"] else "some files lack copies"
    if report["healthy"] and (waiting := waiting_changes(report)):
        copies += f", apart from {waiting} that only this home has"
    if CHECKING in kinds:
        copies = "copies are being checked"
    match exit_code(report):
        case 0:
            return f"Everything can be read, and {copies}."
        case 1 if problem := read_problem(report):
            return f"{problem} Everything else can be read."
        case 1:
            return f"Everything can be read, and {copies}; something needs your attention."
        case 2:
            return read_problem(report)
        case 3 if CHECKING in kinds and report["available"] is not None and report.get("running", True):
            return "The state is not known yet: this home compares the copies that it held with its disks."
    return (
        "The state is not known: this home's coordinator is not running, or has neither a storage node nor another"
        " member that answers."
    )
