"""`federation init | bundle | join | members | leave`."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from shlex import quote
from typing import Any

import click

from collective.admission import make_join_request
from collective.cli.arguments import (
    NewFile,
    Pasted,
    current_home,
    describe_peer,
    endpoint_option,
    endpoints_to_publish,
    json_option,
    open_ports_option,
    print_next,
    print_reachability,
)
from collective.cli.calls import call
from collective.cli.printing import note, print_json, say
from collective.core.address import member_identity, named_member, validate_domain
from collective.core.errors import Misconfigured, NotFound, Refused
from collective.daemon.founding import DEFAULT_DATASTORES, admitted_home, found_home
from collective.daemon.home import Home
from collective.daemon.library_client import read_members
from collective.daemon.runtime import SystemClock, run
from collective.identity import ensure_private_directory
from collective.wire import control_pb2


@click.command()
@click.option(
    "--domain", required=True, metavar="DOMAIN", help="A name of your choice for the federation, like media.collective."
)
@click.option("--member", required=True, type=Pasted(), metavar="NAME", help="This home's name, like alice.")
@endpoint_option
@open_ports_option
@click.option(
    "--root",
    "root_directory",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Use the root authority in DIR, made by `ca init`, instead of a new one.",
)
@click.option("--no-datastores", is_flag=True, help="Do not create the DataStores /media and /backups.")
@json_option
def init(
    domain: str,
    member: str,
    endpoints: tuple[str, ...],
    open_ports: bool,
    root_directory: Path | None,
    no_datastores: bool,
    as_json: bool,
) -> None:
    """Found a federation with this home as its first member. It holds the root key, which admits members."""
    home = current_home()
    federation_domain = validate_domain(domain)
    member_domain = named_member(member, federation_domain)
    reachable = endpoints_to_publish(endpoints)
    made = () if no_datastores else DEFAULT_DATASTORES
    found_home(
        home,
        SystemClock(),
        federation_domain,
        member_domain,
        reachable,
        made,
        root_directory=root_directory,
        open_ports=open_ports,
    )
    paths = [path.decode() for path, _, _ in made]
    if as_json:
        print_json(
            {"federation": federation_domain, "member": member_domain, "home": str(home.path), "datastores": paths}
        )
        return
    say(f"Founded {federation_domain}; this home is {member_identity(member_domain)}, in {home.path}.")
    if paths:
        say(f"DataStores made: {', '.join(paths)}")
    print_reachability(reachable, open_ports=open_ports)
    print_next(home)


@click.command()
@click.option("--member", default="", type=Pasted(), metavar="NAME", help="The new member's name or domain.")
@click.option(
    "--request",
    "request_file",
    type=click.Path(path_type=Path),
    help="The file that `join --request` wrote at the new home.",
)
@click.option("--out", required=True, type=click.Path(path_type=Path), help="The file to write, for the new home.")
@json_option
def bundle(member: str, request_file: Path | None, out: Path, as_json: bool) -> None:
    """Admit a member with a file instead of a code: write the one that its home joins with."""
    if not member and request_file is None:
        raise click.UsageError("name the new member with --member, or give the request it made with --request")
    request = control_pb2.BundleRequest(member=member, join_request=_read(request_file) if request_file else b"")
    with NewFile(out) as file:
        reply = call(current_home(), request, control_pb2.BundleReply)
        file.write(reply.bundle)
    for text in reply.notes:
        note(text)
    if as_json:
        print_json({"bundle": str(out), "notes": list(reply.notes)})
    else:
        say(f"Wrote {out}. In the new home: collective federation join --bundle {quote(out.name)}")


@click.command()
@click.option(
    "--invite",
    "--invite-code",
    "invite",
    default="",
    metavar="CODE[@HOST:PORT,…]",
    help="The code that `invite create` printed.",
)
@click.option(
    "--via",
    multiple=True,
    type=Pasted(),
    metavar="HOST[:PORT]",
    help="Address of the inviting home, when the code has none in it (default port: 8002).",
)
@click.option(
    "--bundle", "bundle_file", type=click.Path(path_type=Path), help="Join with this file, which `bundle` wrote."
)
@click.option(
    "--request",
    "request_file",
    type=click.Path(path_type=Path),
    help="Write a request for `bundle --request` to this file; this home's keys then never leave it.",
)
@click.option(
    "--member", "--domain", "member", default="", type=Pasted(), metavar="NAME", help="This home's name, like bob."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@endpoint_option
@open_ports_option
@json_option
def join(
    invite: str,
    via: tuple[str, ...],
    bundle_file: Path | None,
    request_file: Path | None,
    member: str,
    yes: bool,
    endpoints: tuple[str, ...],
    open_ports: bool,
    as_json: bool,
) -> None:
    """Join a federation: with an invite code, or with files where no connection is possible."""
    if [bool(invite), bundle_file is not None, request_file is not None].count(True) != 1:
        raise click.UsageError("give one of --invite CODE, --bundle FILE and --request FILE")
    if invite:
        from collective.cli.join_by_invite import join_by_invite

        endpoints_given = endpoints_to_publish(endpoints)
        run(
            join_by_invite(
                current_home(), invite, via, member, endpoints_given, open_ports=open_ports, yes=yes, as_json=as_json
            )
        )
        return
    home = current_home()
    reachable = endpoints_to_publish(endpoints)
    if request_file is not None:
        if not member:
            raise click.UsageError("--request needs --member, this home's name or domain")
        with NewFile(request_file) as file:
            _make_home(home)
            file.write(make_join_request(home.identity, member, reachable or []).SerializeToString())
        names = f"--request {quote(request_file.name)} --out {quote(request_file.with_suffix('.bundle').name)}"
        where = "At the home that admits members"
        say(f"Wrote {request_file}. {where}: collective federation bundle {names}")
        return
    assert bundle_file is not None
    read = admitted_home(home, SystemClock(), _read(bundle_file), reachable, open_ports=open_ports)
    if as_json:
        print_json({"federation": read.federation_domain, "member": read.member_domain, "home": str(home.path)})
        return
    say(f"This home is {member_identity(read.member_domain)} of {read.federation_domain} now.")
    print_reachability(reachable, open_ports=open_ports)
    print_next(home)


@click.command()
@json_option
def members(as_json: bool) -> None:
    """List the members, their addresses and whether they are reachable."""
    home = current_home()
    rows = read_members(home)
    seen = {peer["member"]: peer for peer in _peers(home)}
    if as_json:
        print_json({"members": [dataclasses.asdict(row) | _seen(seen.get(row.domain)) for row in rows]})
        return
    for row in rows:
        state = "removed" if row.removed else describe_peer(seen[row.domain]) if row.domain in seen else ""
        say(f"{row.identity}  {row.domain}  {' '.join(row.endpoints)}  {state}".rstrip())


def _peers(home: Home) -> list[dict[str, Any]]:
    """What the running coordinator thinks of the others; nothing when none runs."""
    if not home.socket.exists():
        return []
    reply = call(home, control_pb2.StatusRequest(), control_pb2.StatusReply)
    peers: list[dict[str, Any]] = json.loads(reply.json)["peers"]
    return peers


def _seen(peer: dict[str, Any] | None) -> dict[str, Any]:
    keys = ("state", "entries_behind", "entries_ahead", "heard_seconds_ago")
    return {key: peer[key] if peer else None for key in keys}


def _make_home(home: Home) -> None:
    home.check_unused()
    ensure_private_directory(home.path)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise NotFound(f"there is no file {path}") from None
    except OSError as error:
        raise Misconfigured(f"cannot read {path}: {error.strerror}") from error


@click.command()
@click.option("--yes", is_flag=True, help="Leave. Without it the consequences are listed and nothing is done.")
@json_option
def leave(yes: bool, as_json: bool) -> None:
    """Leave the federation: inform the other members and stop this home's coordinator. Nothing is deleted."""
    reply = call(current_home(), control_pb2.LeaveRequest(really=yes), control_pb2.LeaveReply, need_running=True)
    if as_json:
        print_json(
            {
                "left": reply.left,
                "means": list(reply.means),
                "told": list(reply.told),
                "not_told": list(reply.not_told),
            }
        )
    else:
        _print_leave_reply(reply)
    if not reply.left:
        raise Refused("nothing was done", "if that is what you want: collective federation leave --yes")


def _print_leave_reply(reply: control_pb2.LeaveReply) -> None:
    say("This home left, which means:" if reply.left else "Leaving means:")
    for sentence in reply.means:
        say(f"  - {sentence}")
    if reply.left:
        say(f"Informed: {', '.join(reply.told) or 'no member, since none was reached'}.")
        if reply.not_told:
            say(f"Could not be reached: {', '.join(reply.not_told)}; the other members will inform them.")
        say("The coordinator stops. To come back: collective coordinator --come-back")
