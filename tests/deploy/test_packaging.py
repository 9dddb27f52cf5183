"""`pip install` brings everything that the program needs."""

import re
import subprocess
import tomllib
from pathlib import Path

TOP = Path(__file__).parents[2]
PROJECT = tomllib.loads((TOP / "pyproject.toml").read_text())


def test_it_depends_on_what_it_is_tested_with() -> None:
    told = {re.split(r"[<>=~]", line)[0] for line in PROJECT["project"]["dependencies"]}
    tested = {line for line in (TOP / "requirements.in").read_text().splitlines() if line and not line.startswith("#")}
    assert told == tested


def test_it_takes_its_files_along() -> None:
    """Those beside the modules: SQL, pages, style sheets."""
    patterns = PROJECT["tool"]["setuptools"]["package-data"]["*"]
    files = [path for path in (TOP / "src" / "collective").rglob("*.*") if "__pycache__" not in path.parts]
    assert [
        path for path in files if path.suffix not in (".py", ".pyi") and not any(path.match(one) for one in patterns)
    ] == []


def test_the_manual_page_is_valid() -> None:
    """As `man` shows it, without a complaint."""
    page = TOP / "docs" / "reference" / "collective.1"
    done = subprocess.run(["man", "--warnings", "-l", page], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "collective datastore grant" in done.stdout
