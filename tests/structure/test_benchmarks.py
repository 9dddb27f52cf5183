"""The benchmarks start from a checkout as their page says, without anything set up before."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TOP = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("name", ["run", "follower", "gossip", "newmember"])
def test_a_benchmark_starts(name: str, tmp_path: Path) -> None:
    """With the machine's Python, from another folder, with no variable that says where the code is."""
    environment = {key: value for key, value in os.environ.items() if key not in ("PYTHONPATH", "VIRTUAL_ENV")}
    python = Path(sys.executable).resolve()
    done = subprocess.run(
        [python, TOP / "benchmarks" / f"{name}.py", "--help"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "usage" in done.stdout


@pytest.mark.long
@pytest.mark.parametrize(("name", "more"), [("health", []), ("deletion", ["--removed", "10"])])
def test_a_benchmark_of_many_files_runs(name: str, more: list[str]) -> None:
    words = [sys.executable, TOP / "benchmarks" / f"{name}.py", "--files", "100", *more]
    done = subprocess.run(words, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert "_cpu_seconds" in done.stdout
