"""Says when which space comes back."""

from __future__ import annotations

from dataclasses import dataclass, field

from collective.catalog.retention.running_time import endings_of
from collective.catalog.retention.unneeded_chunks import leaving
from collective.transfer.deletion.rounds import Deletion, HeldBack


@dataclass(frozen=True)
class Ending:
    """Plain bytes of one own DataStore's earlier contents that end together, `running_seconds` from now: time in which
    this home's coordinator runs."""

    store_id: bytes
    size_bytes: int
    running_seconds: float


@dataclass(frozen=True)
class Outlook:
    """When which space comes back, as far as this home knows.

    `endings`: own DataStores' earlier contents, the soonest first. `leaving_bytes`: on this home's nodes, of whatever
    DataStore, needed by nothing any more; the first of them go in `leaving_seconds` of running time. `waits_for`: what
    holds that up, in sentences; () when nothing does. `held_back` stays although the rest goes.
    """

    endings: tuple[Ending, ...]
    leaving_bytes: int
    leaving_seconds: float
    waits_for: tuple[str, ...] = ()
    held_back: HeldBack = field(default_factory=HeldBack)


def outlook(deletion: Deletion) -> Outlook:
    """For own DataStores, and for this home's nodes; changes nothing. It reads much: for threads."""
    catalog = deletion.catalog
    endings = [
        Ending(store.feed_id, size_bytes, seconds)
        for store in catalog.reader.own_datastores()
        if store.readable
        for seconds, size_bytes in endings_of(catalog.writer, store)
    ]
    leaves = leaving(catalog.writer)
    waits_for = deletion.waits_for()
    if not waits_for and deletion.stopped_by:
        waits_for = [deletion.stopped_by]
    return Outlook(
        tuple(sorted(endings, key=lambda ending: ending.running_seconds)),
        leaves.size_bytes,
        leaves.running_seconds,
        tuple(waits_for),
        deletion.held_back,
    )
