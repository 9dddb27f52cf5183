"""`collective federation …`: the group of commands about members and certificates."""

import click

from collective.cli.lazy import LazyGroup


@click.command(
    cls=LazyGroup,
    table={
        "init": ("founding:init", "found a federation with this home as its first member"),
        "invite": ("invites:invite", "let a friend's home join with a code"),
        "join": ("founding:join", "become a member, with a code or a file"),
        "members": ("members:members", "list the members and their state"),
        "remove": ("members:remove", "end a member's access, after showing the consequences"),
        "purge": ("members:purge", "delete this home's copies of a removed member's files"),
        "deputy": ("members:deputy", "name a member who can take over from this home"),
        "take-over": ("members:take_over", "admit members here, when the home that did is gone"),
        "leave": ("members:leave", "leave the federation, after showing the consequences"),
        "bundle": ("founding:bundle", "admit a member with a file instead of a code"),
        "ca": ("certificates:ca", "create certificate authorities by hand"),
    },
)
def federation() -> None:
    """Found a federation, invite members, remove them."""
