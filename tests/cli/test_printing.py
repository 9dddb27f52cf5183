"""Names that others chose stay text, whichever command prints them."""

import ast
import io
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from support.memory import folder_in_memory

from collective.cli.arguments import unsent_lines
from collective.cli.main import collective, main
from collective.daemon.unsent_changes import UnsentJournal

COMMANDS = Path(__file__).resolve().parents[2] / "src" / "collective" / "cli"
STEERS = "x\x1b]0;owned\x07\u202e\nHEALTH_OK"  # sets a terminal's title, turns the writing, begins a line
STORE = f"/store {STEERS}"
FILE = f"{STORE}/file {STEERS}"
PRINTS = (  # in an order in which each finds what it prints
    ("datastore create", STORE),
    ("datastore set", STORE, "--metadata", f"comment={STEERS}"),
    ("datastore list",),
    ("datastore show", STORE),
    ("datastore grant", STORE, "read", "*@media.collective"),
    ("datastore why", "alice", "write", STORE),
    ("datastore revoke", STORE, "*@media.collective"),
    ("put", "SOURCE", FILE),
    ("get", FILE, "TARGET"),
    ("ls", "/", "-R", "-l"),
    ("ls", f"/no {STEERS}"),
    ("cp", FILE, f"{FILE}2"),
    ("mkdir", FILE),
    ("mv", f"{FILE}2", f"{FILE}3"),
    ("versions", FILE),
    ("restore", FILE),
    ("debug chunks", "--file", FILE),
    ("pin", FILE),
    ("unpin", FILE),
    ("rm", "--dry-run", "-r", STORE),
    ("rm", FILE),
    ("trash list",),
    ("trash restore", FILE),
    ("trash empty", STORE, "--dry-run"),
    ("df",),
    ("pending",),
    ("status", "--show-connections"),
    ("health check",),
    ("audit",),
    ("logs",),
    ("doctor",),
    ("ping", STEERS),
    ("test network", STEERS),
    ("mount", f"/no/folder {STEERS}"),
    ("umount", f"/no/folder {STEERS}"),
    ("enroll", "--token", STEERS),
    ("enroll token", "--as", STEERS),
    ("enroll revoke", STEERS),
    ("node list",),
    ("node scrub",),
    ("node drain", STEERS),
    ("node remove", STEERS),
    ("layout show",),
    ("warm", STEERS),
    ("federation members",),
    ("federation remove", STEERS),
    ("federation purge", STEERS),
    ("federation leave",),
    ("federation deputy add", STEERS),
    ("federation take-over",),
    ("federation join", "--invite", STEERS),
    ("federation join", "--bundle", f"/no/file {STEERS}"),
    ("federation bundle", "--member", STEERS, "--out", "BUNDLE"),
    ("federation invite create", "--datastores", f"{STORE}:read"),
    ("federation invite list",),
    ("federation invite confirm", STEERS),
    ("federation invite revoke", STEERS),
    ("recovery setup",),
    ("recovery check",),
    ("recovery allow", STEERS),
    ("recover", "--code", STEERS),
    ("datastore adopt", STORE),
    ("datastore rename", STORE, f"{STORE}2"),
    ("datastore delete", f"{STORE}2", "--dry-run"),
    (STEERS,),
)


def commands(group: click.Group, before: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, f"{before}{name} ")
        else:
            yield f"{before}{name}"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # commands leave much to their end
def test_no_command_lets_names_steer_a_terminal(tmp_path: Path) -> None:
    """In this process, which has loaded what they need."""
    with folder_in_memory(tmp_path) as folder:
        _walk(folder)


def _walk(folder: Path) -> None:
    def run(*words: str) -> str:
        said = io.StringIO()
        with redirect_stdout(said), redirect_stderr(said), suppress(SystemExit):
            main(["--home", str(folder / "alice"), *words])
        return said.getvalue()

    named = ("--domain", "media.collective", "--member", "alice", "--endpoint", "none")
    assert "Founded" in run("federation", "init", "--no-datastores", *named)
    (folder / "source").write_bytes(os.urandom(100_000))
    places = {"SOURCE": folder / "source", "TARGET": folder / "target", "BUNDLE": folder / "bundle"}
    shown = 0
    for words, *arguments in PRINTS:
        said = run(*words.split(" "), *(str(places.get(word, word)) for word in arguments))
        assert "internal error" not in said, (words, said)
        assert "\nHEALTH_OK\n" not in said, words
        assert said.replace("\n", "").isprintable(), (words, said)
        shown += "\\x1b]0;owned" in said
    assert shown > len(PRINTS) // 3, "many of them had such a name to print"


def test_every_command_is_walked_through() -> None:
    walked = {words for words, *_ in PRINTS}
    own = {"alerts test", "completion", "coordinator", "dashboard", "demo", "federation init"}  # words alone
    assert {name for name in commands(collective) if not name.startswith("federation ca ")} - walked == own


def test_what_commands_say_is_one_line_each() -> None:
    """A line break within a line is shown as an escape, because it may come from another home."""
    broken = [
        f"{path.name}:{call.lineno}"
        for path in COMMANDS.rglob("*.py")
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call)
        and getattr(call.func, "id", "") in ("say", "note", "confirmed", "ask", "print_result")
        for part in ast.walk(call)
        if isinstance(part, ast.Constant) and isinstance(part.value, str) and "\n" in part.value
    ]
    assert broken == []


def test_unbuffered_output_that_is_cut_short_is_an_error(tmp_path: Path) -> None:
    words = ["prlimit", "--fsize=100", sys.executable, "-B", "-u", "-m", "collective.cli.main", "--help"]
    with (tmp_path / "output").open("wb") as output:
        done = subprocess.run(words, stdout=output, stderr=subprocess.PIPE, check=False)
    assert done.returncode
    assert b"File too large" in done.stderr


def test_the_thread_limit_is_named_with_its_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collective, "main", Mock(side_effect=RuntimeError("can't start new thread")))
    with redirect_stderr(io.StringIO()) as said, pytest.raises(SystemExit):
        main(["coordinator"])
    assert "ulimit -u" in said.getvalue()


def test_the_reason_of_an_unsent_change_is_printed_once() -> None:
    change = Mock(number=1, change="write", path="/a", owner="", size_bytes=1, reason="403", hint="renew the key")
    first, last = unsent_lines(UnsentJournal(mounted=True, changes=1, listed=[change]))
    assert (first.endswith("403"), last.strip()) == (True, "renew the key")
    assert "the mount ended" in "".join(unsent_lines(UnsentJournal()))


def test_a_command_works_with_closed_standard_streams(tmp_path: Path) -> None:
    """As start scripts leave them."""
    main(["--home", str(tmp_path / "home"), "federation", "init", "--domain", "media.collective", "--member", "alice"])
    words = [sys.executable, "-m", "collective.cli.main", "--home", tmp_path / "home", "status"]
    subprocess.run(["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *words], check=True)


@pytest.mark.long
def test_ctrl_c_during_the_first_imports_ends_quietly(tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text("raise KeyboardInterrupt")  # found first, in the working directory
    words = [sys.executable, "-m", "collective.cli.main", "status"]
    environment = os.environ | {"PYTHONPATH": str(COMMANDS.parents[1])}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (130, b"")


def test_a_closed_pipe_ends_an_unbuffered_command_silently() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-m", "collective.cli.main", "completion", "bash"]
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    done = subprocess.run(command, env=environment, stdout=writing, stderr=subprocess.PIPE, check=False)
    os.close(writing)
    assert (done.returncode, done.stderr) == (1, b"")
