"""The part of the report about space: what homes store for each other, and when that of removed files comes back."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from collective.catalog import Catalog
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.hosted import hosted_here
from collective.catalog.queries.copy_totals import copy_totals
from collective.core.address import member_identity
from collective.core.sizes import format_size
from collective.health.finding import Finding
from collective.transfer.deletion.rounds import Outlook

NEARLY_ALL = 0.9  # of a quota
LOOK_SECONDS = 3.0  # how old an answer may be …
WORK_SHARE = 50  # … and so many times as old as it took: all earlier contents are added up for it


@dataclass
class ReturningSpace:
    """`outlook` reads much: not for event loops."""

    catalog: Catalog
    outlook: Callable[[], Outlook]
    _known: tuple[float, Outlook] | None = None  # until when it is good, and what it is

    def _look(self) -> Outlook:
        now = self.catalog.clock.monotonic()
        if self._known is None or now > self._known[0]:
            outlook = self.outlook()
            took = self.catalog.clock.monotonic() - now
            self._known = now + LOOK_SECONDS + WORK_SHARE * took, outlook
        return self._known[1]

    def findings(self) -> Iterator[Finding]:
        """Own DataStores whose earlier contents take nearly as much as a quota allows beside the files; and chunks
        that are held back."""
        if (held_back := self._look().held_back).size_bytes:
            yield Finding(
                "warning",
                f"{format_size(held_back.size_bytes)} that no known file needs are kept for"
                f" {', '.join(held_back.owners)}: lists of chunks of their files are missing here, or changes that they"
                " lost are still to be returned to them",
                "leave both homes running; if no home has the lists, their owner has to remove the files for good",
                "space-held-back",
            )
        earlier: Counter[bytes] = Counter()
        for ending in self._look().endings:
            earlier[ending.store_id] += ending.size_bytes
        for store in self.catalog.reader.datastores():
            quota, size_bytes = store.limits.quota_bytes, earlier[store.feed_id]
            if quota and size_bytes > NEARLY_ALL * quota and not store.is_deleted:
                path = store.path.decode(errors="replace")
                yield Finding(
                    "warning",
                    f"removed files and earlier versions in {path} take {format_size(size_bytes)}; beyond its quota of"
                    f" {format_size(quota)} they leave less room for files",
                    f"collective trash empty {shlex.quote(path)} --versions gives them up",
                    "quota-spent",
                    path,
                )

    def document(self) -> dict[str, object]:
        """Bytes, and seconds that this home must still run."""
        outlook = self._look()
        return {
            "leaving_bytes": outlook.leaving_bytes,
            "leaving_seconds": outlook.leaving_seconds,
            "postponed_bytes": outlook.postponed_bytes,
            "waits_for": list(outlook.waits_for),
            "endings": [
                {
                    "datastore": self.catalog.reader.store(ending.store_id).path.decode(errors="replace"),
                    "size_bytes": ending.size_bytes,
                    "running_seconds": ending.running_seconds,
                }
                for ending in outlook.endings
            ],
        }


def pledges_document(writer: FeedWriter, pledged_bytes: int) -> dict[str, object]:
    """Plain values; bytes of contents, earlier versions included. In the sum what these have in common counts once.

    `given_bytes`: what this home holds for the member. `used_bytes`: what the member holds for this home.
    """
    own = writer.own_domain
    here, there = copy_totals(writer.reader, "owner", domain=own), copy_totals(writer.reader, "domain", owner=own)
    given = {owner: copies.held_bytes for owner, copies in here.items() if owner != own}
    members = [
        {
            "member": member_identity(member.domain),
            "pledged_bytes": member.record.pledge_bytes if member.record else 0,
            "given_bytes": given.get(member.domain, 0),
            "used_bytes": there[member.domain].held_bytes if member.domain in there else 0,
        }
        for member in writer.reader.members()
        if member.domain != own and (not member.removed or member.domain in given)
    ]
    return {"pledged_bytes": pledged_bytes, "given_bytes": hosted_here(writer), "members": members}
