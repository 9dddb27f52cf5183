"""Machines that are switched off at times: their absence, and what follows from it, is no problem."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from collective.core.address import FederatedAddress
from collective.health.finding import NODES_DOWN, Finding

AWAY = ("member-down", *NODES_DOWN, "changes-waiting")
COPIES_AWAY = ("unreadable", "shared-unreadable", "copies-away")


def parse_machine_names(labels: Iterable[str], own: FederatedAddress, federation: str) -> frozenset[str]:
    """Member domains and node addresses, from what people write: `carol`, `carol@media.collective`, `node-02`."""
    names = set()
    for text in labels:
        name, at, domain = text.strip().lower().partition("@")
        if at:
            names |= {f"{name}.{domain}", f"{name}@{domain}"}
        elif "." in name:
            names.add(name)
        else:
            names |= {f"{name}.{federation}", f"{name}@{own.domain}"}
    return frozenset(names)


def without_expected(
    findings: Sequence[Finding], sleepers: Collection[str], away: Mapping[str, Collection[str]]
) -> tuple[list[Finding], list[Finding]]:
    """(problems, errors first; notes, expected absences first). `away`: by the subject of a finding about a DataStore,
    the homes that hold copies and do not answer."""
    problems, expected, notes = [], [], []
    for finding in findings:
        is_expected = (finding.kind in AWAY and finding.subject in sleepers) or (
            finding.kind in COPIES_AWAY and set(away.get(finding.subject, ["?"])) <= set(sleepers)
        )
        if finding.severity == "note":
            notes.append(finding)
        elif is_expected:
            expected.append(replace(finding, severity="note"))
        else:
            problems.append(finding)
    return sorted(problems, key=lambda finding: finding.severity != "error"), expected + notes
