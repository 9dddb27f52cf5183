"""Statements for many rows do what one statement for each row does."""

import pytest

from collective.catalog.database.connection import Database
from collective.catalog.tree.inode_tables import InodeTables, make_root
from collective.wire import feed_pb2

COUNTS = [0, 1, 15, 16, 17, 128, 291]


@pytest.fixture
def database(tmp_path):
    database = Database(tmp_path / "catalog.db", writable=True)
    database.execute("CREATE TABLE pairs (key UNIQUE, value)")
    yield database
    database.close()


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT OR IGNORE INTO pairs VALUES (?, ?)",
        "INSERT OR REPLACE INTO pairs VALUES (?, ?)",
        "INSERT OR REPLACE INTO pairs VALUES (?2, ?1)",
        "INSERT INTO pairs VALUES (?, ?) ON CONFLICT DO UPDATE SET value = excluded.value - value",
        "INSERT INTO pairs VALUES (?, ?) ON CONFLICT DO UPDATE SET value = ?2 - value",
    ],
)
def test_rows_are_inserted_in_their_order(database, statement):
    for count in COUNTS:
        rows = [(number * number % 101, number) for number in range(count)]
        with database.change():
            changed = sum(database.execute(statement, *row) for row in rows)
            expected = database.rows("DELETE FROM pairs RETURNING rowid, *")
            assert database.execute_many(statement, iter(rows)) == changed
            assert database.rows("DELETE FROM pairs RETURNING rowid, *") == expected


def test_any_number_of_ids_takes_few_statements(database):
    for count in COUNTS:
        statements = []
        with database.change() as connection:
            connection.set_trace_callback(statements.append)
            database.execute_many("INSERT OR REPLACE INTO pairs VALUES (?, ?)", [(key, 0) for key in range(400)])
            database.execute_in("UPDATE pairs SET value = value + ? WHERE key IN ({})", 7, ids=range(count))
        assert len(statements) <= 20
        assert database.column("SELECT value FROM pairs ORDER BY key") == [7] * count + [0] * (400 - count)


CHANGES = {
    "set_attributes": lambda number: feed_pb2.SetAttributes(inode=number, mode=0o600),
    "unlink": lambda number: feed_pb2.Unlink(parent=1, name=b"%d" % number, inode=number),
    "forget": lambda number: feed_pb2.Forget(inodes=[number], up_to_changes=[1 << 40]),
}


def cost_of_entry(database, tree, seq, kind, changes):
    """(statements on tables with triggers, tens of SQLite's instructions) for writing an entry's changes."""
    statements, steps = [], []
    with database.change() as connection:
        tables = InodeTables(database, tree, seq, 1)
        for index, change in enumerate(changes):
            assert tables.apply(feed_pb2.TreeOperation(**{kind: change}), index) == ""
        connection.set_trace_callback(statements.append)
        connection.set_progress_handler(lambda: steps.append(None), 10)
        tables.write()
    return sum(" inodes " in one or " history " in one for one in statements), len(steps)


def test_an_entry_changes_inodes_and_history_with_few_statements_and_no_scan(database):
    steps = {}
    for tree, count in enumerate((16, 1000)):
        make_root(database, tree, 1)
        numbers = range(2, 2 + count)
        files = [feed_pb2.Create(parent=1, name=b"%d" % number, inode=number, mode=0o100644) for number in numbers]
        cost_of_entry(database, tree, 1, "create", files)
        cost_of_entry(database, tree, 2, "unlink", map(CHANGES["unlink"], numbers[500:]))
        for seq, (kind, change) in enumerate(CHANGES.items(), 3):
            statements, steps[tree, kind] = cost_of_entry(database, tree, seq, kind, map(change, numbers[:16]))
            assert 1 <= statements <= 3, kind
            assert steps[tree, kind] < 1.2 * steps[0, kind], kind
        assert database.column("SELECT inode FROM history WHERE store = ? ORDER BY 1", tree) == list(numbers[500:])
