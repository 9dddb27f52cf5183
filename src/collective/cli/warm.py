"""`warm`."""

from __future__ import annotations

import os

import click

from collective.cli.arguments import current_home, json_option, path_and_owner
from collective.cli.files import print_failures, show_progress
from collective.cli.printing import note, print_json, say
from collective.core.sizes import format_count, format_size
from collective.daemon.commands.warm import warm_path
from collective.daemon.library_client import known_domains
from collective.daemon.runtime import SystemClock, raise_memory_thresholds, run


@click.command()
@click.argument("path")
@click.option("--quiet", is_flag=True, help="No progress bar.")
@json_option
def warm(path: str, quiet: bool, as_json: bool) -> None:
    """Fetch a file or folder of other homes into the disk cache of this home's mounts (`mount --cache-dir`). It stays
    there until other films are played more.

    For tonight's film over a thin line, or a journey. `pin` keeps files on your nodes for good.
    """
    home = current_home()
    wanted, owner = path_and_owner(path, known_domains(home))
    raise_memory_thresholds()
    with show_progress(path.rsplit("/", 1)[-1], not quiet and not as_json) as advance:
        result = run(warm_path(home, wanted, owner, advance, SystemClock()))
    if as_json:
        print_json(
            {
                "path": os.fsdecode(wanted),
                "files": result.files,
                "size_bytes": result.size_bytes,
                "fetched_bytes": result.fetched_bytes,
                "own_files": result.own_files,
                "cache": result.folder,
                "failed": [name for name, _ in result.failures.errors],
                "notes": result.left_out.notes(),
            }
        )
    else:
        own = f", {format_count(result.own_files, 'file')} on this home's own nodes" if result.own_files else ""
        fetched = f"{format_size(result.fetched_bytes)} fetched into {result.folder}"
        say(f"{format_count(result.files, 'file')}, {format_size(result.size_bytes)}: {fetched}{own}")
        for text in result.left_out.notes():
            note(text)
        print_failures(result.failures)
    result.failures.raise_first("could not be fetched")
