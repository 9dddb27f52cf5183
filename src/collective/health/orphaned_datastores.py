"""The part of the report about removed members' DataStores that are incomplete here, or were when adopted."""

from collections.abc import Iterator

from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.late_files import missed_by_earlier_adopters, own_outdated_adoption
from collective.catalog.models import path_text
from collective.catalog.queries.reader import Reader
from collective.core.address import member_identity, quoted_address
from collective.health.finding import Finding


def missing_snapshot_findings(reader: Reader) -> Iterator[Finding]:
    """Removed members' DataStores that are outdated or empty here."""
    removed = reader.removed_members()
    for store in reader.datastores():
        if store.owner in removed and not store.is_deleted and lacks_snapshot(reader, store.feed_id):
            name = f"{path_text(store.path)}@{store.owner}"
            yield Finding(
                "warning",
                f"{name} is incomplete here: its snapshot has not arrived, and its owner was removed",
                "start the homes that have copies, or run `collective datastore adopt` at a home that shows all its"
                " files; `collective federation purge` gives it up here",
                "datastore-incomplete",
                name,
            )


def late_file_findings(writer: FeedWriter) -> Iterator[Finding]:
    """Own adoptions that were made before the old owner's last entries had arrived."""
    for old in writer.reader.datastores():
        if old.is_orphaned and (new := own_outdated_adoption(writer, old)):
            path, address = path_text(new.path), quoted_address(old.path, old.owner)
            yield Finding(
                "warning",
                f"{path} lacks changes by {member_identity(old.owner)} that arrived after you adopted it",
                f"collective datastore adopt {address} puts their files into a new folder there",
                "late-files",
                path,
            )
    for new in (store for store in writer.reader.own_datastores() if not store.is_deleted):
        for old in missed_by_earlier_adopters(writer, new):
            address, whose = quoted_address(old.path, old.owner), member_identity(old.owner)
            yield Finding(
                "warning",
                f"{path_text(new.path)} lacks changes by {whose} that its earlier adopter never took",
                f"collective datastore adopt {address} NEW_PATH shows the DataStore as that member left it; or"
                f" give it up here: collective federation purge {whose}",
                "late-files",
                address,
            )
