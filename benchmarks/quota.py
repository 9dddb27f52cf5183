"""A small server: some processes may together use only a part of one processor core, and so much memory."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from processes import tree

PERIOD_MICROSECONDS = 20_000  # short, so that a small share is many short turns, as on a slow processor
GROUPS = Path("/sys/fs/cgroup")


class Quota:
    """A control group of the kernel, for `cores` (0.25: a quarter of one) and, unless 0, `memory_bytes`, of which files
    that are kept in memory are a part. Needs root.

    Source: docs.kernel.org, admin-guide/cgroup-v2 (cpu.max, memory.max, memory.events), scheduler/sched-bwc and
    admin-guide/cgroup-v1/memory (version 1).
    """

    def __init__(self, cores: float, memory_bytes: int = 0) -> None:
        allowed, name = int(cores * PERIOD_MICROSECONDS), f"collective-bench-{os.getpid()}"
        if (GROUPS / "cgroup.controllers").exists():
            limits = {GROUPS / name: {"cpu.max": f"{allowed} {PERIOD_MICROSECONDS}"}}
            if memory_bytes:
                limits[GROUPS / name]["memory.max"] = str(memory_bytes)
        else:
            limits = {
                GROUPS / "cpu" / name: {"cpu.cfs_period_us": str(PERIOD_MICROSECONDS), "cpu.cfs_quota_us": str(allowed)}
            }
            if memory_bytes:
                limits[GROUPS / "memory" / name] = {"memory.limit_in_bytes": str(memory_bytes)}
        self._folders = list(limits)
        try:
            for folder, values in limits.items():
                folder.mkdir()
                for file, value in values.items():
                    (folder / file).write_text(value)
        except OSError as error:
            raise SystemExit(f"a quota needs root and the kernel's controllers for it: {error}") from error

    def hold(self, roots: Iterable[int]) -> None:
        """These processes and all that they started; what they start later belongs to them."""
        for pid in tree(roots):
            for folder in self._folders:
                _move(pid, folder)

    def prefix(self) -> list[str]:
        """Words before a command that is to belong to it from its begin."""
        moves = "".join(f"echo $$ > {folder}/cgroup.procs; " for folder in self._folders)
        return ["sh", "-c", f'{moves}exec "$@"', "sh"]

    def killed(self) -> int:
        """How many processes the kernel ended, since there was no more memory."""
        file = next(
            file for name in ("memory.events", "memory.oom_control") if (file := self._folders[-1] / name).exists()
        )
        return int(dict(line.split() for line in file.read_text().splitlines())["oom_kill"])

    def end(self) -> None:
        """Set free whoever is still held."""
        for folder in self._folders:
            for pid in (folder / "cgroup.procs").read_text().split():
                _move(int(pid), folder.parent)
            folder.rmdir()


def _move(pid: int, folder: Path) -> None:
    with suppress(ProcessLookupError):  # it has ended meanwhile
        (folder / "cgroup.procs").write_text(str(pid))
