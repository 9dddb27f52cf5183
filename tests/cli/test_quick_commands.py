"""Commands and processes load what they need alone: imports are most of what they take to start."""

import subprocess
import sys

LOOK = """
import importlib, sys
for module, without in (
    ("collective.cli.mounts", "collective.catalog collective.chunks cryptography grpc"),
    ("collective.cli.names", "collective.catalog collective.chunks cryptography grpc"),
    ("collective.cli.node", "collective.admission collective.catalog collective.daemon.config dns grpc zeroconf"),
    ("collective.daemon.mount.process", "collective.admission collective.daemon.config dns grpc rich zeroconf"),
    ("collective.daemon.mount.process", "pydantic"),
    ("collective.cli.files", "collective.admission collective.daemon.config dns rich zeroconf"),
):
    importlib.import_module(module)
    for name in without.split():
        if name in sys.modules:
            print(f"{module} loads {name}")
"""


def test_what_only_other_commands_need_stays_unloaded() -> None:
    """`mount`, `ls`, the storage node, `put` and the like: one process tries them all, so the lightest come first."""
    done = subprocess.run([sys.executable, "-c", LOOK], capture_output=True, text=True, check=True)
    assert done.stdout == ""
