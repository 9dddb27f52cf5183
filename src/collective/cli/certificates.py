"""`collective federation ca …`: roots, member CAs and components by hand, as files in a folder."""

import datetime
from pathlib import Path

import click

from collective.cli.arguments import current_home
from collective.cli.printing import json_option, print_result, say, say_lines
from collective.core.file_lookup import exists
from collective.core.printable import quote
from collective.daemon.runtime import SystemClock
from collective.identity import ComponentKind
from collective.identity.ca_files import (
    IssuedFiles,
    init_root,
    renew_component,
    request_member,
    sign_component,
    sign_member,
)

FOLDER = click.Path(path_type=Path)
ADMIN = frozenset({"read", "write", "admin"})
out_option = click.option(
    "--out", type=FOLDER, default=Path("."), metavar="DIR", help="Folder to write to (default: the current one)."
)


@click.group()
def ca() -> None:
    """Create certificates by hand: for the root, its members, their machines.

    `federation init`, `invite` and `join` do all of this for you.
    """


@ca.command("init")
@click.option("--domain", required=True, metavar="DOMAIN", help="The federation's domain, like collective.local.")
@out_option
@json_option
def init(domain: str, out: Path) -> None:
    """Create a federation's root authority: root-ca.crt and root-ca.key."""
    made = init_root(out, domain, SystemClock().wall())
    there = "" if out == Path(".") else f" --out {quote(str(out))}"
    warning = "Keep root-ca.key safe and offline: anyone who has it admits members."
    next_step = f"Next: collective federation ca sign-member --member alice.{made.subject}{there}"
    _print_written([made], [warning, next_step], federation=made.subject)


@ca.command("request")
@click.option("--member", required=True, metavar="DOMAIN", help="The member's domain, like alice.collective.local.")
@out_option
@json_option
def request(member: str, out: Path) -> None:
    """Create a member's key, which stays here, and the request to be signed with the root key."""
    made = request_member(out, member)
    command = f"collective federation ca sign-member --member {made.subject} --csr {quote(made.files[0].name)}"
    _print_written([made], [f"At the root: {command}"], member=made.subject)


@ca.command("sign-member")
@click.option("--member", required=True, metavar="MEMBER", help="The member's domain, like alice.collective.local.")
@click.option(
    "--csr",
    type=FOLDER,
    metavar="FILE",
    help="Sign this request, made by `ca request`, instead of creating the member's keys here.",
)
@click.option(
    "--root",
    "root_directory",
    type=FOLDER,
    metavar="DIR",
    help="Folder with the root's files (default: --out, or the current one).",
)
@out_option
@json_option
def sign_member_command(member: str, csr: Path | None, root_directory: Path | None, out: Path) -> None:
    """Create a member's authority, and its coordinator's certificate.

    They are written as alice-ca.crt and alice-cert.crt, with their keys.
    """
    if root_directory is None:
        root_directory = out if exists(out / "root-ca.crt") else Path(".")
    made = sign_member(out, root_directory, member, SystemClock().wall(), csr)
    _print_written(made, [], member=made[0].subject)
    if csr is None:
        files = root_directory / "root-ca.crt", made[0].files[0], made[1].files[0]
        say("Check: openssl verify -CAfile {} -untrusted {} {}".format(*files))


@ca.command("sign-component")
@click.option(
    "--type",
    "kind",
    type=click.Choice(["coordinator", "node", "client"]),
    default="node",
    show_default=True,
    help="What the certificate is for.",
)
@click.option("--name", required=True, metavar="NAME", help="The machine's name, like node-02.")
@click.option(
    "--member", default="", metavar="DOMAIN", help="Which member's authority signs, where the folder has several."
)
@click.option(
    "--ca",
    "authority",
    type=FOLDER,
    metavar="DIR",
    help="Folder with the authority's files (default: this home, or the current folder).",
)
@click.option("--out", type=FOLDER, metavar="DIR", help="Folder to write to (default: the authority's).")
@click.option("--admin", is_flag=True, help="Let this client also invite members, grant rights and remove files.")
@click.option("--renew", is_flag=True, help="Renew the certificate of the existing key.")
@json_option
def sign_component_command(
    kind: str,
    name: str,
    member: str,
    authority: Path | None,
    out: Path | None,
    admin: bool,
    renew: bool,
) -> None:
    """Create a certificate for another machine of a member: a storage node, a client or a coordinator."""
    if admin and (renew or kind != ComponentKind.CLIENT):
        raise click.UsageError("--admin is for a new client (--type client)")
    if authority is None:
        own = current_home().identity
        authority = own if exists(own / "member-ca.key") else Path(".")
    directory = authority if out is None else out
    now = SystemClock().wall()
    if renew:
        made = renew_component(directory, authority, name, now, member)
    else:
        made = sign_component(directory, authority, ComponentKind(kind), name, now, member, ADMIN if admin else None)
    carry = f"Carry {directory} to the component's machine as HOME/identity (folder 0700, keys 0600)."
    _print_written([made], [carry] if directory != authority else [], address=made.subject)


def _print_written(made: list[IssuedFiles], next_steps: list[str], **about: str) -> None:
    """Print which files were written, for whom and until when. `about`: further keys for `--json`."""
    files = [str(path) for one in made for path in one.files]
    print_result({**about, "files": files, "not_after": [_day(one) for one in made if one.not_after]})
    for one in made:
        until = f", until {_day(one)}" if one.not_after else ""
        say(f"Wrote {', '.join(map(str, one.files))}: {one.subject}{until}")
    say_lines(next_steps)


def _day(one: IssuedFiles) -> str:
    return datetime.datetime.fromtimestamp(one.not_after, datetime.UTC).date().isoformat()
