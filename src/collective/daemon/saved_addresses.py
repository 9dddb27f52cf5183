"""`host-names.json`: the addresses that other homes' host names had last. The coordinator writes it."""

import json
from functools import partial
from pathlib import Path

from collective.core.whole_files import load_state, replace_file
from collective.daemon.write_behind import HOME_WRITES
from collective.net.endpoints import numeric_address
from collective.net.host_names import HOST_NAMES, Answers

NAME = "host-names.json"


def use_saved_addresses(home: Path, *, saves: bool = False) -> None:
    """Have this process fall back on the file while DNS gives no answer."""
    HOST_NAMES.saved = partial(_read, home / NAME)
    if saves:
        HOST_NAMES.save = lambda answers: HOME_WRITES.save(NAME, partial(_write, home / NAME, answers))


def _read(path: Path) -> Answers:
    """Nothing of a missing or damaged file."""
    return load_state(path, lambda saved: {name: [*filter(numeric_address, ips)] for name, ips in saved.items()}) or {}


def _write(path: Path, answers: Answers) -> None:
    replace_file(path, json.dumps(answers).encode() + b"\n", synced=False)
