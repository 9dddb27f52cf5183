"""`debug chunks`: how a file is stored."""

from collections import Counter
from collections.abc import Iterator

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import place_of, stream
from collective.cli.printing import fields_of, json_option, print_result
from collective.core.sizes import format_count, format_size
from collective.wire import control_pb2

ID_DIGITS = 16  # of 64: enough to find a chunk among all of a home
WHY = {
    "media": "first where it was written, there on fast nodes (ssd, nvme, 10 Gbit/s); then by free space",
    "backup": "each copy at another home, in another location before a second one in the same",
    "hybrid": "first where it was written; then at homes with room, in another location",
}


@click.group()
def debug() -> None:
    """Look into how files are stored."""


@debug.command()
@click.option("--file", "address", required=True, metavar="ADDRESS", help="A file in the library.")
@json_option
def chunks(address: str) -> None:
    """Show where each part of a file lies: on which nodes of this home, and at which other homes."""
    home = current_folder()
    path, owner = place_of(home, address)
    found = control_pb2.ShowChunksReply()
    stream(home, control_pb2.ShowChunksRequest(path=path, owner=owner), control_pb2.ShowChunksReply, found.MergeFrom)
    print_result(_document(address, found), _lines(path, found))


def _lines(path: bytes, found: control_pb2.ShowChunksReply) -> Iterator[str]:
    name, size = shown_name(path), format_size(found.size_bytes)
    if not found.chunk_size_bytes:
        yield f"{name}: {size}, so small that it lies in the catalogue of each home that may read it"
        return
    count = format_count(len(found.chunks), "chunk")
    copies = format_count(found.replicas, "copy", "copies")
    yield f"{name}: {size} in {count} of up to {format_size(found.chunk_size_bytes)}"
    yield f"{copies} by the strategy {found.strategy}: {WHY[found.strategy]}"
    yield ""
    labels = [member.member.split(".")[0] for member in found.members]
    for label, member in zip(labels, found.members, strict=True):
        yield f"  {label if labels.count(label) == 1 else member.member:<18} {_state(member)}"
        yield from (line for domain, line in _node_lines(found) if domain == member.member)
    yield ""
    names = [node.address.split("@")[0] for node in found.nodes]
    if {node.address for node in found.nodes} <= {*found.silent_nodes}:
        yield "  No storage node of this home is connected, so it is not known which chunks it has."
        return
    yield f"  {'from byte':>15} {'size':>9}  {'chunk':<{ID_DIGITS}}  nodes of this home"
    for number, chunk in enumerate(found.chunks):
        places = ", ".join(names[each] for each in chunk.nodes) or "-"
        id_ = chunk.chunk_id.hex()[:ID_DIGITS] or "zeros, no chunk"
        yield (
            f"  {number * found.chunk_size_bytes:>15} {format_size(chunk.size_bytes):>9}  {id_:<{ID_DIGITS}}  {places}"
        )


def _node_lines(found: control_pb2.ShowChunksReply) -> Iterator[tuple[str, str]]:
    """(member's domain, what its node has)."""
    stored = sum(bool(chunk.chunk_id) for chunk in found.chunks)
    on_node = Counter(number for chunk in found.chunks for number in chunk.nodes)
    for number, node in enumerate(found.nodes):
        name, _, domain = node.address.partition("@")
        labels = ", ".join(node.labels[key] for key in sorted(node.labels))
        state = f"{on_node[number]} of {format_count(stored, 'chunk')}"
        if node.address in found.silent_nodes:
            state = "does not answer"
        yield domain, f"    {name:<16} {state}{f' ({labels})' if labels else ''}"


def _state(member: control_pb2.CopyAtMember) -> str:
    words = ["whole copy" if member.whole else "not whole yet"]
    if member.wrote:
        words.append("wrote it")
    elif not member.placed:
        words.append("more than asked for")
    if not member.answers:
        words.append("does not answer now")
    return ", ".join(words)


def _document(address: str, found: control_pb2.ShowChunksReply) -> dict[str, object]:
    nodes = [node.address for node in found.nodes]
    return {
        "file": address,
        **fields_of(found, "size_bytes", "chunk_size_bytes", "strategy", "replicas"),
        "members": [fields_of(member, "member", "whole", "placed", "wrote", "answers") for member in found.members],
        "nodes": [{"address": node.address, "labels": dict(node.labels)} for node in found.nodes],
        "silent_nodes": sorted(set(found.silent_nodes)),
        "chunks": [
            {
                "offset": number * found.chunk_size_bytes,
                "size_bytes": chunk.size_bytes,
                "id": chunk.chunk_id.hex(),
                "nodes": [nodes[each] for each in chunk.nodes],
            }
            for number, chunk in enumerate(found.chunks)
        ],
    }
