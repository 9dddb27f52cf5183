"""Ids that keep a commit's pages few."""

import os
import sqlite3
from collections import Counter
from contextlib import closing

from collective.core.clustered_ids import CLUSTER_IDS, ClusteredIds, new_version_id


def test_ids_are_unique_and_their_clusters_bounded():
    new_id = ClusteredIds(8)
    ids = {new_id() for _ in range(10 * CLUSTER_IDS)}
    assert {*map(len, ids)} == {16}
    assert [*Counter(id_[:8] for id_ in ids).values()] == [CLUSTER_IDS] * 10


def test_a_commit_to_a_large_index_writes_few_pages(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (id PRIMARY KEY, rest) WITHOUT ROWID")

        def pages_written(new_id, count):
            with database:
                database.executemany("INSERT INTO t VALUES (?, zeroblob(64))", ([new_id()] for _ in range(count)))
            return database.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()[1]

        pages_written(lambda: os.urandom(16), 20_000)
        assert 4 * pages_written(new_version_id, 256) < pages_written(lambda: os.urandom(16), 256)
