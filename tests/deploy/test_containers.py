"""What the compose file and the container recipe say is accepted by the program."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from collective.cli.main import collective
from collective.core import mount_table
from collective.core.errors import Misconfigured
from collective.daemon import container
from collective.daemon.config import COORDINATOR_VARIABLES, NODE_VARIABLES, load_coordinator_config, load_node_config
from collective.daemon.home import Home
from collective.daemon.service_manager import unit_start_line

DEPLOY = Path(__file__).parents[2] / "deploy"


def services() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    """Name, command and environment of each service, as the file writes them: two spaces for each level."""
    for part in re.split(r"^  (?=\S)", (DEPLOY / "compose.yaml").read_text().partition("services:\n")[2], flags=re.M):
        if not part.strip():
            continue
        command = re.search(r"^    command: (\[.*\])$", part, flags=re.M)
        environment = re.search(r"^    environment:\n((?:      .*\n)+)", part, flags=re.M)
        assert command is not None
        assert environment is not None
        pairs = re.findall(r"^ +(\w+): \"?([^\"\n]*)\"?$", environment[1], flags=re.M)
        yield part.partition(":")[0], json.loads(command[1]), dict(pairs)


def accept(words: list[str]) -> None:
    """Raises click's error where an option does not exist."""
    context = click.Context(collective, info_name="collective")
    name, command, rest = collective.resolve_command(context, words)
    assert command is not None
    command.make_context(name, rest, parent=context)


@pytest.mark.parametrize(("name", "command", "environment"), list(services()), ids=lambda part: str(part)[:20])
def test_the_program_accepts_a_service(
    tmp_path: Path, name: str, command: list[str], environment: dict[str, str]
) -> None:
    accept(command)
    known = COORDINATOR_VARIABLES if command[0] == "coordinator" else NODE_VARIABLES
    assert environment.keys() <= {variable.name for variable in known}
    if command[0] == "coordinator":
        config = load_coordinator_config(tmp_path / "config.json", environment)
        assert config.coordinator.storage_capacity == 25 * 10**12
        assert [store.path for store in config.datastores] == ["/media", "/backups"]
    else:
        assert load_node_config(None, environment).node.storage_capacity == 20 * 10**12


def test_the_recipe_starts_a_coordinator() -> None:
    recipe = (DEPLOY / "Dockerfile").read_text()
    line = re.search(r"^CMD (.*)$", recipe, flags=re.M)
    assert line is not None
    accept(json.loads(line[1]))
    for source in re.findall(r"^COPY ([^-\s]\S*)", recipe, flags=re.M):
        assert (DEPLOY.parent / source).exists()


def test_the_image_has_certificate_authorities() -> None:
    """Alerts and object stores need them."""
    last_stage = (DEPLOY / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert "ca-certificates" in last_stage.split()


def test_the_image_keeps_new_homes_on_volumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert f" {container.CONTAINER_VARIABLE}=1" in (DEPLOY / "Dockerfile").read_text()
    table = tmp_path / "mountinfo"
    table.write_text(
        f"1 0 0:9 / / rw - overlay overlay rw\n2 1 8:1 /a {tmp_path}/configs rw - ext4 /dev/sda1 rw\n"
        f"3 1 0:7 / {tmp_path}/run rw - tmpfs tmpfs rw\n"
    )
    monkeypatch.setattr(mount_table, "MOUNT_TABLE", table)
    Home(tmp_path / "elsewhere").check_unused()
    monkeypatch.setenv(container.CONTAINER_VARIABLE, "1")
    for name in ("configs", "configs/inside"):
        Home(tmp_path / name).check_unused()
    for name in ("elsewhere", "run/home"):
        with pytest.raises(Misconfigured, match="would be lost with the container"):
            Home(tmp_path / name).check_unused()
    (home := Home(tmp_path)).note_start(unit_start_line())
    assert home.start_line == "docker compose up -d"
