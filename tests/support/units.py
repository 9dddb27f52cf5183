"""What systemd does with a unit of `deploy/systemd`, as far as the tests need it."""

import re
import shlex
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path

UNITS = Path(__file__).parents[2] / "deploy" / "systemd"
PROGRAM = "/usr/local/bin/collective"


def settings(unit: str) -> Iterator[tuple[str, str, str]]:
    """Section, name and value of each setting. Source: systemd.syntax(7)."""
    section = ""
    for line in unit.splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line and line[0] not in "#;":
            name, _, value = line.partition("=")
            yield section, name.strip(), value.strip()


def command_line(unit: str, environment: Mapping[str, str], program: list[str]) -> list[str]:
    """The words of ExecStart=, with `program` in place of the installed one.

    Source: systemd.service(5), "Command lines".
    """
    known: dict[str, str] = {}
    line = ""
    for _, name, value in settings(unit):
        if name == "Environment":
            known.update(word.split("=", 1) for word in shlex.split(value))
        elif name == "ExecStart":
            line = value
    known.update(environment)
    words: list[str] = []
    for word in shlex.split(line):
        if alone := re.fullmatch(r"\$(\w+)", word):  # split at spaces, and nothing at all where it is not set
            words += known.get(alone[1], "").split()
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda found: known.get(found[1], ""), word))
    assert words[0] == PROGRAM
    return [*program, *words[1:]]


class Manager:
    """Listens for what a service tells systemd."""

    def __init__(self, folder: Path) -> None:
        self.address = str(folder / "notify")
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self.address)

    def wait_for(self, state: str, seconds: float = 30.0) -> str:
        """The whole message that says `state`. Raises: TimeoutError."""
        self._socket.settimeout(seconds)
        while True:
            message = self._socket.recv(4096).decode()
            if state in message.splitlines():
                return message

    def close(self) -> None:
        self._socket.close()
