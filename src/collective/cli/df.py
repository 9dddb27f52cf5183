"""`df`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from collective.cli.arguments import current_folder, json_option, shown_name
from collective.cli.calls import call
from collective.cli.printing import print_json, say
from collective.cli.report_text import ask_report
from collective.cli.space_lines import pledge_lines, returning_lines
from collective.core.sizes import format_size
from collective.daemon.runtime import run
from collective.wire import control_pb2


@click.command()
@json_option
def df(as_json: bool) -> None:
    """Show what is used and free: this home's disks, each DataStore, and what homes store for each other."""
    home = current_folder()
    document = run(ask_report(home, connections=False))
    listed = call(home, control_pb2.ListDataStoresRequest(), control_pb2.ListDataStoresReply)
    stores = [_store_dict(info) for info in listed.datastores]
    returning = document.get("returning_space")
    nodes = [node for node in document["nodes"] if node["answers"]]
    shared = document.get("pledges")  # a coordinator of an older version says nothing of them
    if as_json:
        print_json({"nodes": nodes, "datastores": stores, "pledges": shared, "returning_space": returning})
        return
    rows = [("", "size", "used", "free")]
    rows += [
        (node["address"].partition("@")[0], *map(format_size, (node["capacity_bytes"], *_used_and_free(node))))
        for node in nodes
    ]
    _table(rows)
    say()
    rows = [("DataStore", "files", "earlier", "quota")]
    rows += [
        (
            shown_name(str(store["path"]).encode()),
            *(map(format_size, _files_and_earlier(store)) if store["readable"] else ("-", "-")),
            format_size(store["quota_bytes"]) if store["quota_bytes"] else "-",
        )
        for store in stores
    ]
    _table(rows)
    for line in [*pledge_lines(shared), *returning_lines(returning)]:
        say(line)


def _files_and_earlier(store: dict[str, Any]) -> tuple[int, int]:
    return store["size_bytes"], max(0, store["stored_bytes"] - store["size_bytes"])


def _used_and_free(node: dict[str, Any]) -> tuple[int, int]:
    return node["used_bytes"], node["free_bytes"]


def _table(rows: Sequence[tuple[str, ...]]) -> None:
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        cells = [f"{cell:>{width}}" for cell, width in zip(row[1:], widths[1:], strict=True)]
        say("  ".join([f"{row[0]:<{widths[0]}}", *cells]))


def _store_dict(info: control_pb2.DataStoreInfo) -> dict[str, Any]:
    return {
        "path": info.path.decode(errors="replace"),
        "owner": info.owner,
        "readable": info.readable,
        "size_bytes": info.size_bytes,
        "stored_bytes": info.stored_bytes,
        "quota_bytes": info.limits.quota_bytes,
    }
