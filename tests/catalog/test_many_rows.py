"""Statements for many rows do what one statement for each row does."""

import pytest

from collective.catalog.database.connection import Database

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
