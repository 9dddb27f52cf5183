"""`bin/environment.sh` chooses the Python that needs least, and keeps an environment until its successor is made."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bin" / "environment.sh"
FOUND = """
. "$1"
can_install() { [ "$2" = root ]; }
usable_python() { case $1 in /usr/bin/python3 | python3) ;; *) false ;; esac }
missing_modules() { case $1 in /usr/bin/python3) printf python3-venv ;; esac }
"""


@pytest.mark.parametrize(("who", "chosen"), [("root", "/usr/bin/python3"), ("alice", "own")])
def test_the_distributions_python_is_preferred(who: str, chosen: str, tmp_path: Path) -> None:
    """By who may install what it lacks; others get one of their own that is whole."""
    own = tmp_path / "python3"
    own.write_text("#!/bin/sh\n")
    own.chmod(0o755)
    words = FOUND.replace('"$2"', who) + "find_python"
    done = subprocess.run(
        ["bash", "-c", words, "bash", SCRIPT],
        env={"PATH": f"{tmp_path}:/usr/bin:/bin"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == (str(own) if chosen == "own" else chosen)


def test_without_a_recent_python_the_remedy_is_named() -> None:
    words = '. "$1"; usable_python() { false; }; find_python'
    done = subprocess.run(["bash", "-c", words, "bash", SCRIPT], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "uv python install 3.15" in done.stderr


MADE = """
set -eu
top=$2
. "$1"
missing_packages() { :; }
fetch_installer() { :; }
install_locked() { [ "$INDEX" = up ] && printf '#!%s\\nprint("new")\\n' "$venv/bin/python" >"$venv/bin/tool"; }
make_environment run lock
"""


@pytest.mark.parametrize(("index", "works"), [("up", "new"), ("down", "old")])
def test_an_environment_is_replaced_only_by_a_complete_one(index: str, works: str, tmp_path: Path) -> None:
    """Processes that were started before a `git pull` still import from it."""
    (tool := tmp_path / ".venv-run" / "bin" / "tool").parent.mkdir(parents=True)
    tool.write_text("#!/bin/sh\necho old\n")
    (tmp_path / "lock").touch()
    (tmp_path / "src").mkdir()
    made = subprocess.run(
        ["bash", "-c", MADE, "bash", SCRIPT, tmp_path], env=os.environ | {"INDEX": index}, check=False
    )
    assert (made.returncode == 0) == (index == "up")
    tool.chmod(0o755)
    assert subprocess.check_output([tool], text=True).strip() == works
    assert sorted(path.name for path in tmp_path.glob(".venv*")) == [".venv-run", ".venv-run.lock"]
