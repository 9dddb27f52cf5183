"""The page `callers.md`: who may call what, from the tables by which the servers judge."""

from collections.abc import Iterable

from collective.net.methods import (
    ANYBODY,
    COORDINATOR_DATA,
    COORDINATORS,
    GUEST,
    NOBODY,
    NODE_DATA,
    PROGRAMS,
    RPC,
    CallerKind,
    Method,
)
from collective.wire import lane_pb2

__all__ = ["callers_page"]

INTRODUCTION = """# Who may call what

What each call lets its caller learn, spend and change, at most. Servers judge by these tables (`net/methods.py`): the
kind of caller by its certificate, before a call is looked at; then the handler judges what the call *needs*, by
[grants](feeds.md) and [tickets](tickets.md).

| caller | |
|---|---|
"""
CALLERS = {
    CallerKind.SOCKET: ("owner", "the user who may open this home, on its socket"),
    CallerKind.OWN_ADMIN: ("admin", "this member's clients that were enrolled with `--admin`"),
    CallerKind.OWN_READER: ("reader", "this member's clients that may look; mounts have it"),
    CallerKind.OWN_CLIENT: ("own clients", "all clients of this member"),
    CallerKind.OWN_COORDINATOR: ("own coordinator", "this member's coordinator"),
    CallerKind.OWN_NODE: ("own nodes", "this member's storage nodes, whose disks may be stolen or lent"),
    CallerKind.COORDINATOR: ("coordinators", "other members' coordinators"),
    CallerKind.CLIENT: ("clients", "other members' clients"),
    CallerKind.NODE: ("nodes", "other members' storage nodes"),
}
TOGETHER = {
    NOBODY: "guest",
    COORDINATORS: "all coordinators",
    PROGRAMS: "all coordinators and clients",
    ANYBODY: "all components",
}
OTHERS = """| guest | who shows no certificate |

A member that joined by an invite with `--confirm` is a member like others, and has no grants until it is confirmed. A
member that was removed, and a machine that was revoked, are refused everywhere: at the next call on a connection that
is open, and at the handshake of another.
"""


def callers_page() -> str:
    """The tables as Markdown."""
    parts = [INTRODUCTION, *(f"| {name} | {words} |\n" for name, words in CALLERS.values()), OTHERS]
    data = ((lane_pb2.LaneMethod.Name, COORDINATOR_DATA), (lane_pb2.LaneMethod.Name, NODE_DATA))
    parts += _section("gRPC methods of a coordinator", RPC.items())
    for title, (name_of, methods) in zip(("coordinator", "storage node"), data, strict=True):
        named = (
            (name_of(number).removeprefix("LANE_").lower().replace("_", " "), method)  # type: ignore[arg-type]
            for number, method in methods.items()
        )
        parts += _section(f"Data connections to a {title}", named)
    parts.append("\nA [ping](data-connections.md) is answered to anybody.\n")
    parts += _section("Questions of guests", GUEST.items())
    parts.append(
        "\nEvery answer to a guest has the root certificate and this home's time. An address may ask 30 questions a"
        " minute.\n"
    )
    return "".join(parts)


def _section(title: str, methods: Iterable[tuple[str, Method]]) -> list[str]:
    rows = [f"\n## {title}\n\n| call | callers | needs | learns | spends | changes |\n|---|---|---|---|---|---|\n"]
    for name, method in methods:
        callers = TOGETHER.get(method.callers) or ", ".join(
            words for who, (words, _) in CALLERS.items() if who in method.callers
        )
        cells = [name, callers, *map(str, method[1:])]
        rows.append("|" + "|".join(f" {cell} " if cell else " " for cell in cells) + "|\n")
    return rows
