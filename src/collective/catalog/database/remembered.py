"""A database that this process only reads, with the answers to the last questions.

One request to a mount asks some ten questions, and the next one half of them again. An answer takes SQLite 20 to 40 us,
most of it for the locks of a transaction.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from collective.catalog.database.connection import Database
from collective.catalog.database.wal_index import WalIndex

MOST_ANSWERS = 512
MOST_ROWS = 2  # of one answer: pages of folders are asked for once
Question = tuple[Any, ...]
Rows = list[tuple[Any, ...]]


class RememberingDatabase(Database):
    """Answers are those of SQLite at every moment: all are forgotten with the next commit of any process."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._index: WalIndex | None = None
        self._answers: tuple[bytes, dict[Question, Rows]] = (b"", {})

    def watch_index(self) -> None:
        """Begin to remember; a connection is open. Without a WAL index every question goes to SQLite."""
        self._index = WalIndex.of(self.path)

    def close(self) -> None:
        self._index = None  # SQLite may cut the file now
        super().close()

    def rows(self, query: str, *values: object) -> Rows:
        index = self._index
        if index is None:
            return super().rows(query, *values)
        state = index.header()  # before SQLite is asked: an answer may only be newer than its state
        seen, answers = self._answers
        if seen != state:
            answers = {}
            self._answers = state, answers
        question = query, *values
        found = answers.get(question)
        if found is None:
            found = super().rows(query, *values)
            if len(found) <= MOST_ROWS:
                if len(answers) >= MOST_ANSWERS:
                    answers.clear()
                answers[question] = found
        return found
