"""Kinds of paths that `test network` disables for a while: a file that all processes of a home read."""

import json
import math
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from collective.core.clock import Clock
from collective.core.whole_files import load_state, replace_file

FILE = "paths-out-of-use.json"  # {"MEMBER DOMAIN": {"KIND": until, in seconds since 1970}}
POLL_SECONDS = 0.2
LONGEST_SECONDS = 3700.0  # whatever a clock says


class PathBlocks:
    """Consulted for every read, so it reloads the file only a few times a second."""

    def __init__(self, home: Path, clock: Clock) -> None:
        self._file = home / FILE
        self._clock = clock
        self._next_read_at = -math.inf
        self._until: dict[str, dict[str, float]] = {}

    def kinds(self, domain: str) -> Iterable[str]:
        """The kinds of paths to this member that are disabled now."""
        now = self._clock.monotonic()
        if now >= self._next_read_at:
            self._next_read_at = now + POLL_SECONDS
            self._until = self._read()
        if not self._until:
            return ()
        wall = self._clock.wall()
        return [kind for kind, until in self._until.get(domain, {}).items() if wall < until < wall + LONGEST_SECONDS]

    def put(self, domain: str, kinds: Iterable[str], seconds: float) -> None:
        """Disable these kinds for `seconds`; 0 enables them again."""
        until, wall = self._read(), self._clock.wall()
        until.setdefault(domain, {}).update(dict.fromkeys(kinds, wall + seconds))
        if all(end <= wall for ends in until.values() for end in ends.values()):
            self._file.unlink(missing_ok=True)
            return
        replace_file(self._file, json.dumps(until).encode() + b"\n", synced=False)

    def _read(self) -> dict[str, dict[str, float]]:
        """A file that cannot be read blocks nothing."""
        return load_state(self._file, _parse) or {}


def _parse(stored: Any) -> dict[str, dict[str, float]]:
    return {member: {kind: float(end) for kind, end in ends.items()} for member, ends in stored.items()}
