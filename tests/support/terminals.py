"""Commands that speak with a person: run in a terminal of their own, and answered as they ask."""

import os
import pty
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress

SECONDS = 60


def recovery_words_from(command: Sequence[str], said: list[str] | None = None) -> list[str]:
    """Run `recovery setup`, type back what it asks for, and return the twelve words that it showed. `said` gets all
    that it printed."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
    os.close(theirs)
    shown, answered = "", 0
    while True:
        try:
            part = os.read(ours, 4096)
        except OSError:  # Linux says so when the other end is closed: pty(7)
            break
        shown += part.decode(errors="replace")
        words = {int(number): word for number, word in re.findall(r"(\d+)\. ([a-z]+)", shown)}
        questions = re.findall(r"Go on\?|written down\?|Word (\d+): ", shown)
        if len(questions) > answered:
            answered = len(questions)
            os.write(ours, f"{words[int(questions[-1])] if questions[-1] else 'y'}\n".encode())
    os.close(ours)
    assert process.wait(SECONDS) == 0, shown
    if said is not None:
        said.append(shown)
    return [words[number] for number in range(1, 13)]


def first_line_at_terminal(command: Sequence[str]) -> str:
    """Run a command until it has printed a line, and end it."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(command, stdout=theirs, stderr=theirs) as process, open(ours) as terminal:
        os.close(theirs)
        try:
            return terminal.readline()
        finally:
            process.terminate()


def shown_at_terminal(command: Sequence[str]) -> str:
    """All that a command writes to its terminal, escape sequences included. It must succeed."""
    ours, theirs = pty.openpty()
    environment = {**os.environ, "TERM": "xterm"}
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment) as process:
        os.close(theirs)
        shown = b""
        with suppress(OSError):  # the other end is closed
            while part := os.read(ours, 4096):
                shown += part
    os.close(ours)
    assert process.returncode == 0, shown
    return shown.decode()
