"""Running in the image of `deploy/Dockerfile`, which loses all but its volumes when the container is made anew."""

import os
from pathlib import Path

from collective.core.errors import Misconfigured
from collective.core.mount_table import MEMORY_KINDS, mount_around, real_directory

CONTAINER_VARIABLE = "COLLECTIVE_CONTAINER"
CONTAINER_START_LINE = "docker compose up -d"


def in_container() -> bool:
    return bool(os.environ.get(CONTAINER_VARIABLE))


def check_on_volume(folder: Path, settings: str, usual: str) -> None:
    """For a folder that is about to get keys or chunks. Raises: Misconfigured."""
    if not in_container():
        return
    around = mount_around(real_directory(folder))
    is_in_memory = around is not None and around.kind in MEMORY_KINDS
    if around is None or around.mountpoint == Path("/") or is_in_memory:
        raise Misconfigured(
            f"{folder} is {'in memory' if is_in_memory else 'on no volume'}, and would be lost with the container",
            f"leave out {settings}, and name the machine's folder under volumes: - /mnt/FOLDER:{usual};"
            f" for a trial, set {CONTAINER_VARIABLE} to nothing",
        )
