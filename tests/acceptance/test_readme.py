"""The README's five minutes, typed as they stand there: two machines on a network of their own, one film."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.networks import Network, require_namespaces
from support.newcomers import Newcomer

README = Path(__file__).resolve().parents[2] / "README.md"


def steps() -> list[tuple[str, str]]:
    """(who, line) for each line to type: who was named in bold last."""
    section = README.read_text().partition("## Two homes in five minutes\n")[2].partition("\n## ")[0]
    found, who = [], ""
    for line in section.splitlines():
        if line.startswith("    "):
            found.append((who, line.strip()))
        elif named := re.findall(r"\*\*[Aa]t (\w+)'s\*\*", line):
            who = named[-1]
    return found


def guides() -> list[str]:
    """What alice types of the guides after that, as they stand in the manual: all but lines for others to type."""
    found = []
    for name in ("friends", "import", "deleted-files"):
        text = (README.parent / "docs" / "guide" / f"{name}.md").read_text()
        lines = re.findall(r"^    (collective .+)$", text, re.MULTILINE)
        found += [line for line in lines if not re.search(r"…|   at |federation (init|join|bundle)|coordinator", line)]
    return found


@pytest.fixture
def newcomers(tmp_path: Path) -> Iterator[dict[str, Newcomer]]:
    require_namespaces()
    network = Network()
    people = {name: Newcomer(network.host(name), tmp_path / name) for name in ("alice", "bob")}
    try:
        yield people
    finally:
        for person in people.values():
            person.leave()
        network.close()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_newcomer_types_the_readme(newcomers: dict[str, Newcomer]) -> None:
    """In order, without a pause: every line works, nothing warns, and the film that bob sees is alice's."""
    alice, bob = newcomers["alice"], newcomers["bob"]
    film = os.urandom(20 << 20)
    (alice.folder / "film.mkv").write_bytes(film)
    typed, said = steps(), {}
    assert len(typed) == 9
    code = ""
    for who, line in typed:
        said[line] = newcomers[who].type(line.replace("XXXX-XXXX-XXXX-XXXX", code))
        if "invite create" in line:
            code = said[line].partition("Invite code: ")[2].split()[0]
    expected = subprocess.run(["sha256sum", alice.folder / "film.mkv"], capture_output=True, text=True, check=True)
    assert said["mpv ~/library/media/film.mkv"].split()[0] == expected.stdout.split()[0]
    assert not (bob.folder / "library" / "media").exists(), "taken away"
    for person in (alice, bob):
        assert person.type("collective status").startswith("HEALTH_OK\n")
    (alice.folder / "films").mkdir()
    (alice.folder / "films" / "old.mkv").write_bytes(film[:100_000])
    assert len(guides()) > 10
    for line in guides():
        alice.type(line)
