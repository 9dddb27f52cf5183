"""The part of the report about space: what homes store for each other, and when that of removed files comes back."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from collective.catalog import Catalog, DataStore
from collective.catalog.adopted_datastores import adoptions_of
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.hosted import hosted_here
from collective.catalog.models import path_text
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.queries.reader import Reader
from collective.catalog.retention.release import endings_of
from collective.catalog.retention.surplus_copies import Version
from collective.catalog.retention.unneeded_chunks import leaving
from collective.core.address import member_identity, quoted_address
from collective.core.printable import quote
from collective.core.sizes import format_size
from collective.health.finding import Finding
from collective.transfer.deletion.rounds import Deletion

NAMED_AT_MOST = 5
NEARLY_ALL = 0.9  # of a quota
CACHE_SECONDS = 3.0  # a result is cached for this long …
WORK_SHARE = 50  # … plus this many times what it took to compute: it sums up all earlier contents
_Outlook = tuple[dict[str, Any], Counter[bytes]]  # the document, and the bytes of earlier contents by DataStore


@dataclass
class ReturningSpace:
    """When the space of removed files comes back. It reads much: not for event loops."""

    catalog: Catalog
    deletion: Deletion
    _cache: tuple[float, _Outlook] | None = None  # (expiry, result)

    def document(self) -> dict[str, Any]:
        """Times are seconds that this home's coordinator must still run.

        `endings`: plain bytes of own DataStores' earlier contents that end together, the soonest first.
        `leaving_bytes`: unneeded chunks on this home's nodes; the first go in `leaving_seconds`, unless `waits_for`
        says what holds that up. `postponed_bytes` stay although the rest goes.
        """
        return {**self._cached_outlook()[0], "waits_for": self.deletion.held_up_by()}

    def _cached_outlook(self) -> _Outlook:
        now = self.catalog.clock.monotonic()
        if self._cache is None or now > self._cache[0]:
            outlook = self._read()
            took = self.catalog.clock.monotonic() - now
            self._cache = now + CACHE_SECONDS + WORK_SHARE * took, outlook
        return self._cache[1]

    def _read(self) -> _Outlook:
        endings, earlier = list[dict[str, Any]](), Counter[bytes]()
        for store in self.catalog.reader.own_datastores():
            path = path_text(store.path_before)
            for seconds, size_bytes in endings_of(self.catalog.writer, store) if store.readable else ():
                if seconds is not None:
                    endings.append({"datastore": path, "size_bytes": size_bytes, "running_seconds": seconds})
                earlier[store.feed_id] += size_bytes
        leaves = leaving(self.catalog.writer)
        document = {
            "leaving_bytes": leaves.size_bytes,
            "leaving_seconds": leaves.running_seconds,
            "postponed_bytes": leaves.postponed_bytes,
            "endings": sorted(endings, key=lambda ending: ending["running_seconds"]),
        }
        return document, earlier

    def findings(self) -> Iterator[Finding]:
        """Own DataStores whose earlier contents take nearly as much as a quota allows beside the files; and chunks
        that are held back."""
        files = list(islice(files_without_lists(self.catalog.reader, self.deletion.lost_lists), NAMED_AT_MOST + 1))
        if lost := [path_text(path) for _, path in files]:
            unlock = "".join(
                f"; that needs `collective datastore set {quote(path)} --no-append-only` until it is done"
                for path in sorted({store.path for store, _ in files if store.limits.append_only})
            )
            named = ", ".join(lost[:NAMED_AT_MOST]) + (", …" if lost[NAMED_AT_MOST:] else "")
            yield Finding(
                "warning",
                f"space of removed files does not come back while a version of these lacks its list of chunks: {named}",
                "start all homes; if this stays, put again or remove those that cannot be read, and then for each of"
                f" them: collective trash empty {quote(files[0][1])} --versions{unlock}",
                "chunk-lists-lost",
            )
        if (held_back_bytes := self.deletion.held_back_bytes) and self.deletion.held_back_for:
            owners = ", ".join(self.deletion.held_back_for)
            yield Finding(
                "warning",
                f"{format_size(held_back_bytes)} that no known file needs are kept for {owners}: lists of chunks of"
                " their files are missing here, or changes that they lost are still to be returned to them",
                "leave both homes running; if no home has the lists, their owner has to remove the files for good."
                " If that home is gone for good: collective federation remove MEMBER at the home that admits members,"
                " then here: collective federation purge MEMBER",
                "space-held-back",
            )
        _, earlier = self._cached_outlook()
        for store in self.catalog.reader.datastores():
            quota, size_bytes = store.limits.quota_bytes, earlier[store.feed_id]
            if quota and size_bytes > NEARLY_ALL * quota and not store.is_deleted:
                path = path_text(store.path)
                other = (
                    f"delete them for good, if none is needed: collective trash empty {quote(store.path)} --versions"
                )
                if store.limits.append_only:
                    other = "wait until they expire (`collective df`): the DataStore is append-only"
                yield Finding(
                    "warning",
                    f"removed files and earlier versions in {path} take {format_size(size_bytes)}; beyond its quota of"
                    f" {format_size(quota)} they leave less room for files",
                    f"raise it: collective datastore set {quote(store.path)} --quota SIZE; or {other}",
                    "quota-spent",
                    path,
                )


def files_without_lists(reader: Reader, versions: Iterable[Version]) -> Iterator[tuple[DataStore, bytes]]:
    """The paths of the files, also removed ones, that keep these versions from being released."""
    query = (
        "SELECT number FROM inodes INDEXED BY inodes_by_version WHERE version_id = ?1 AND store = ?2"
        " UNION SELECT inode FROM history INDEXED BY history_by_version WHERE version_id = ?1 AND store = ?2"
    )
    for store_id, version_id in versions:
        if store := reader.find_store(store_id):
            for number in reader.database.column(query, version_id, store.store_number):
                yield store, b"/".join([store.path, *reader.tree.committed().last_names(store, number)])


def removed_member_notes(writer: FeedWriter) -> Iterator[Finding]:
    """Copies here of removed members' DataStores that are neither adopted nor purged."""
    reader, held = writer.reader, Counter[str]()
    removed, here = reader.removed_members(), copy_totals(reader, "feed_id", domain=reader.own_domain)
    adopt: dict[str, str] = {}
    stores = (one for one in reader.datastores() if one.owner in removed and one.feed_id in here)
    for store in sorted(stores, key=lambda one: not one.readable):
        if not store.is_hidden and not any(one.adopted_whole for one in adoptions_of(writer, store)):
            held[store.owner] += here[store.feed_id].held_bytes
            if not store.is_deleted:
                address = quoted_address(store.path, store.owner)
                where = "" if store.readable else ", at a home that may read them"
                adopt.setdefault(store.owner, f"`collective datastore adopt {address}` keeps its files{where}; ")
    for domain, size_bytes in sorted((+held).items()):
        yield Finding(
            "note",
            f"this home holds {format_size(size_bytes)} of {member_identity(domain)}, who was removed",
            f"{adopt.get(domain, '')}`collective federation purge {domain}` frees the space",
            "removed-member-copies",
            domain,
        )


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
            "removed": member.removed,
            "pledged_bytes": member.record.pledge_bytes if member.record else 0,
            "given_bytes": given.get(member.domain, 0),
            "used_bytes": there[member.domain].held_bytes if member.domain in there else 0,
        }
        for member in writer.reader.members()
        if member.domain != own and (not member.removed or given.get(member.domain))
    ]
    return {"pledged_bytes": pledged_bytes, "given_bytes": hosted_here(writer), "members": members}
