"""How long `status` warns of a conflict."""

from pathlib import Path

from support.catalogs import TestFederation, put
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.health.pending_changes import CONFLICTS_LISTED, ChangesReport


def test_only_a_file_that_is_known_to_be_gone_ends_the_warning(tmp_path: Path) -> None:
    alice = TestFederation(tmp_path).add("alice")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    now = alice.clock.wall()

    def record(*paths: bytes, store_id: bytes = store.feed_id) -> list[str]:
        """Returns the warnings after these conflicts."""
        columns = "at_ms, feed_id, writer, random, wanted, kept, name, reason"
        with alice.database.change():
            for path in paths:
                row = int(now * 1000), store_id, "bob", path, b"wanted", path, path, ""
                alice.database.execute(f"INSERT INTO conflicts ({columns}) VALUES (?, ?, ?, ?, ?, ?, ?, ?)", *row)
        return [finding.message.rpartition(" ")[2] for finding in ChangesReport(alice, []).findings(now)]

    assert record(b"removed") == []
    put(alice, b"/media/kept")
    assert record(b"kept", *(b"removed-%d" % number for number in range(CONFLICTS_LISTED))) == ["/media/kept"]
    assert record(b"renamed/kept") == ["/media/renamed/kept"]
    unlisted = (b"unlisted-%d" % number for number in range(CONFLICTS_LISTED))
    assert record(*unlisted, store_id=bytes(16)) == ["/media/renamed/kept"]
