"""The part of the report about changes: waiting in mounts or for other members, refused, or in conflict."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from typing import Any, Protocol

from collective.catalog import Catalog
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import replacement_of
from collective.catalog.models import DataStore, path_text
from collective.catalog.state.conflict_records import ConflictReport, list_conflicts
from collective.core.errors import Refused, names_removal
from collective.core.sizes import format_count, format_size
from collective.core.unsent_count import format_unsent
from collective.health.finding import Finding

CONFLICT_SECONDS = 86400.0  # a conflict is a finding for a day, and is listed for longer
CONFLICTS_LISTED = 50
CONFLICTS_CHECKED = 1000  # to find those that are listed; each may take a look-up
WAITING_SECONDS = 60.0  # what waits for less is on its way


class UnsentJournal(Protocol):
    """What the journal of a mount holds that the library does not show."""

    @property
    def directory(self) -> str: ...
    @property
    def changes(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def since_milliseconds(self) -> int: ...
    @property
    def reason(self) -> str: ...
    @property
    def hint(self) -> str: ...


@dataclass(frozen=True)
class ChangesReport:
    """Made anew for each report, which reads the database once. `journals`: those whose changes are held up."""

    catalog: Catalog
    journals: Sequence[UnsentJournal]

    def pending(self) -> list[dict[str, Any]]:
        """Changes of this home that are not settled, by their DataStore's owner and state; then what is held up in the
        journals of mounts."""
        return [*self._queued, *map(self._in_journal, self.journals)]

    def _in_journal(self, journal: UnsentJournal) -> dict[str, Any]:
        return {
            "owner": self.catalog.own_domain,
            "state": "unsent",
            "changes": journal.changes,
            "since_milliseconds": journal.since_milliseconds,
            "reason": journal.reason,
            "mend": journal.hint or "collective pending",
            "mount": journal.directory,
            "size_bytes": journal.size_bytes,
        }

    @cached_property
    def _queued(self) -> list[dict[str, Any]]:
        """A row for each owner and state, with the time of its oldest change and the reason of its newest."""
        keys = "owner", "state", "changes", "since_milliseconds", "reason"
        totals = outbox.pending_totals(self.catalog.writer)
        return [dict(zip(keys, row, strict=True), mend="collective pending") for row in totals]

    @cached_property
    def conflicts(self) -> list[dict[str, Any]]:
        """What was kept under another name, newest first: in own DataStores, and of this home's changes of the last day
        in others. Older ones of the last day follow, so that resolved ones do not crowd out the others."""
        database, since_ms = self.catalog.reader.database, int((self.catalog.clock.wall() - CONFLICT_SECONDS) * 1000)
        conflicts = iter(list_conflicts(database, CONFLICTS_CHECKED))
        rows = [*islice(self._rows(conflicts, since_ms), CONFLICTS_LISTED)]
        older = self._rows((conflict for conflict in conflicts if conflict.at_milliseconds > since_ms), since_ms)
        return [*rows, *islice((row for row in older if not row["resolved"]), sum(row["resolved"] for row in rows))]

    def _rows(self, conflicts: Iterable[ConflictReport], since_ms: int) -> Iterator[dict[str, Any]]:
        reader = self.catalog.reader
        for conflict in conflicts:
            store = replacement_of(reader, conflict.store_id) or reader.find_store(conflict.store_id)
            is_fresh = conflict.at_milliseconds > since_ms
            if store and (store.owner == self.catalog.own_domain or (is_fresh and store.readable)):
                yield self._row(conflict, store)

    def _row(self, conflict: ConflictReport, store: DataStore) -> dict[str, Any]:
        top = store.path
        kept, find = top + b"/" + conflict.kept, partial(self.catalog.reader.tree.find, owner=store.owner)
        try:
            # a folder that is gone may only have been renamed
            is_resolved = find(kept) is None and find(kept.rpartition(b"/")[0]) is not None
        except Refused:
            is_resolved = False
        return {
            "at_milliseconds": conflict.at_milliseconds,
            "datastore": path_text(top),
            "wanted": path_text(top + b"/" + conflict.wanted if conflict.wanted else top),
            "kept": path_text(kept),
            "writer": conflict.writer,
            "reason": conflict.reason,
            "resolved": is_resolved or store.is_deleted,
        }

    def findings(self, now: float) -> Iterable[Finding]:
        """`now` in seconds since 1970."""
        for journal in self.journals:
            yield _journal_finding(journal)
        for row in self._queued:
            if row["state"] == "refused" and names_removal(row["reason"], row["owner"]):
                yield Finding(
                    "warning",
                    f"{row['owner']} was removed before it got {format_count(row['changes'], 'change')} of this home",
                    "they go to the member who adopts that DataStore (collective datastore adopt), if this home may"
                    " read there; or copy their files with collective pending --save FOLDER, then --discard --all",
                    "changes-refused",
                    row["owner"],
                )
            elif row["state"] == "refused":
                yield Finding(
                    "warning",
                    f"{row['owner']} refused {format_count(row['changes'], 'change')}"
                    f"{', the last' if row['changes'] > 1 else ''}: {row['reason']}",
                    "collective pending lists them; --retry sends them again, --save FOLDER copies their files,"
                    " --discard --all deletes them for good",
                    "changes-refused",
                    row["owner"],
                )
            elif now * 1000 - row["since_milliseconds"] > WAITING_SECONDS * 1000:
                yield self._waiting_finding(row["owner"], row["changes"])
        since_milliseconds = (now - CONFLICT_SECONDS) * 1000
        fresh = [row for row in self.conflicts if row["at_milliseconds"] > since_milliseconds and not row["resolved"]]
        if fresh:
            kept = fresh[0]["kept"]
            yield Finding(
                "warning",
                f"{format_count(len(fresh), 'change')} of the last day met others and got conflict names, the last"
                f" {kept}",
                "look at both, then remove or rename the one with that name; collective status --json lists them",
                "conflicts",
            )

    def _waiting_finding(self, owner: str, changes: int) -> Finding:
        what, then = f"for {owner}", "they are sent when it is reached again and can accept them"
        if owner == self.catalog.own_domain:
            what, then = "until the database is recovered", "they are signed then"
        mend = f"{then}; collective pending lists them"
        waiting = format_count(changes, "change waits", "changes wait")
        return Finding("warning", f"{waiting} {what}", mend, "changes-waiting", owner)


def _journal_finding(journal: UnsentJournal) -> Finding:
    what = f"{format_unsent(journal.changes)} ({format_size(journal.size_bytes)})" if journal.changes else "changes"
    where = f" at {journal.directory}" if journal.directory else ""
    verb = {0: "may not be", 1: "is not"}.get(journal.changes, "are not")
    return Finding(
        "warning",
        f"{what} made in the mount{where} {verb} in the library: {journal.reason}",
        f"{journal.hint or 'they are sent as soon as that is possible'}; collective pending lists them",
        "changes-unsent",
        journal.directory,
    )
