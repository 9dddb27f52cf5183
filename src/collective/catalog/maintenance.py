"""Background maintenance of a home's catalogue: each function does what is due, and says whether anything changed."""

from collections.abc import Iterator

from collective.catalog import datastores, holdings, rights
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.recovery import new_epochs, root_signing
from collective.catalog.recovery.reapply import replay
from collective.catalog.recovery.renumbering import renumber_queues
from collective.catalog.snapshots.truncate import sweep_dropped
from collective.catalog.state import shadow_tree


def maintain(writer: FeedWriter, now: float) -> bool:
    """All of it but what is done in slices. `now` in seconds since 1970."""
    return any([maintain_feeds(writer, now), maintain_settings(writer, now), holdings.restate_holdings(writer, {})])


def maintain_feeds(writer: FeedWriter, now: float) -> bool:
    """Epochs and returned operations. `now` in seconds since 1970."""
    changed = new_epochs.open_epochs(writer) or root_signing.settle_rivals(writer)
    changed = root_signing.depose_removed_signer(writer) or changed
    return any([replay(writer, now), renumber_queues(writer), changed])


def maintain_settings(writer: FeedWriter, now: float) -> bool:
    """Grants, own DataStores, keys. `now` in seconds since 1970."""
    changed = rights.maintain_grants(writer, now)
    return datastores.maintain(writer, now) or changed


def open_waiting(writer: FeedWriter) -> Iterator[None]:
    """Decrypt the entries whose keys came after them; one change at each step."""
    for store_id in writer.applier.unopened_stores():
        while writer.applier.waits_to_be_opened(store_id):
            with writer.database.change():
                if not writer.applier.open_waiting(store_id):
                    break
            yield


def sweep(writer: FeedWriter) -> bool:
    """Remove a slice of what nothing shows or needs any more; whether there may be more."""
    return shadow_tree.sweep(writer.database) or sweep_dropped(writer)
