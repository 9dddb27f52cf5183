"""The systemd units are valid, and the mount's lets other users see the mount."""

import shutil
import subprocess
from pathlib import Path

import click
import pytest
from support.units import PROGRAM, UNITS, command_line, settings

MOUNT_UNIT, MERGED_UNIT = ((UNITS / f"collective-{name}@.service").read_text() for name in ("mount", "merged"))
# All that a mount's [Service] may set. Anything else must be looked up in systemd.exec(5) first: most options for
# security give the service a mount namespace, in which the mount stays unseen, or imply NoNewPrivileges=.
HARMLESS_FOR_MOUNTS = {
    *("Type", "User", "Group", "SupplementaryGroups", "Environment", "EnvironmentFile", "ExecStart", "ExecStartPost"),
    *("KillMode", "Restart", "RestartSec", "TimeoutStartSec", "TimeoutStopSec", "WatchdogSec", "LimitNOFILE", "Nice"),
}


def unseen_mount(unit: str) -> set[str]:
    """Settings of a unit that may keep others from seeing what it mounts."""
    return {name for section, name, _ in settings(unit) if section == "Service"} - HARMLESS_FOR_MOUNTS


def test_the_mount_is_seen_by_others() -> None:
    assert unseen_mount(MOUNT_UNIT) | unseen_mount(MERGED_UNIT) == set()


@pytest.mark.parametrize("option", ["PrivateTmp=yes", "ProtectHome=read-only", "NoNewPrivileges=yes", "LogNamespace=a"])
def test_an_option_that_hides_the_mount_is_refused(option: str) -> None:
    assert unseen_mount(MOUNT_UNIT.replace("[Service]\n", f"[Service]\n{option}\n")) == {option.partition("=")[0]}


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    """Also the examples for Jellyfin, beside a service of that name."""
    shutil.copytree(UNITS, tmp_path, dirs_exist_ok=True)
    (tmp_path / "jellyfin.service").write_text("[Service]\nExecStart=/bin/true\n")
    for path in tmp_path.glob("*.service"):
        path.write_text(path.read_text().replace(PROGRAM, "/bin/true"))
    (tmp_path / "collective-mount@alice.service").symlink_to("collective-mount@.service")
    units = sorted(str(path) for path in tmp_path.glob("*.service"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *units],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env={"SYSTEMD_UNIT_PATH": f"{tmp_path}:", "PATH": "/usr/bin:/bin"},
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("path", sorted(UNITS.glob("*.service")), ids=lambda path: path.name)
def test_the_program_accepts_the_command_lines(path: Path) -> None:
    """Every option in ExecStart= exists."""
    from collective.cli.main import collective

    words = command_line(path.read_text(), {"MOUNT_OPTIONS": "--read-only --umask 022"}, [])
    context = click.Context(collective, info_name="collective")
    name, command, rest = collective.resolve_command(context, words)
    assert command is not None
    command.make_context(name, rest, parent=context)
