"""`collective federation …`: the group of commands about members and certificates."""

from __future__ import annotations

import click

from collective.cli.lazy import LazyGroup


@click.command(
    cls=LazyGroup,
    table={
        "init": ("federation_members:init", "found a federation with this home as its first member"),
        "invite": ("invites:invite", "let a friend's home join with a code"),
        "join": ("federation_members:join", "become a member, with a code or a file"),
        "members": ("federation_members:members", "list the members and their state"),
        "remove": ("removal:remove", "end a member's access, after showing the consequences"),
        "deputy": ("deputies:deputy", "name a member who can take over from this home"),
        "take-over": ("deputies:take_over", "admit members here, when the home that did is gone"),
        "leave": ("federation_members:leave", "leave the federation, after showing the consequences"),
        "bundle": ("federation_members:bundle", "admit a member with a file instead of a code"),
        "ca": ("certificates:ca", "create certificate authorities by hand"),
    },
)
def federation() -> None:
    """Found a federation, invite members, remove them."""
