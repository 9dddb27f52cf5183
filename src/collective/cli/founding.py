"""`federation init | bundle | join`: the commands that make a home a member."""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import IO

import click

from collective.admission.offline_join import bundle_with_key
from collective.cli.arguments import Pasted, current_home, note_unused, via_option
from collective.cli.calls import call
from collective.cli.printing import json_option, note, print_result, say
from collective.core.address import member_identity, named_member, validate_domain
from collective.core.errors import Conflict, Corrupt, Misconfigured, NotFound
from collective.core.printable import quote
from collective.core.whole_files import replacing_file
from collective.daemon.founding import DEFAULT_DATASTORES, Reachability, admitted_home, found_home, request_bundle
from collective.daemon.home import Home
from collective.daemon.home_folder import SERVICE_COMMANDS
from collective.daemon.runtime import SystemClock
from collective.net.endpoints import DEFAULT_PORT, parse_endpoint, parse_host_port
from collective.wire import control_pb2, feed_pb2
lazy from collective.cli.join_by_invite import join_by_invite  # loads all that a coordinator is made of

RESERVED_BYTES = 4 << 20  # reserved for a bundle or a request

endpoint_option = click.option(
    "--endpoint",
    "endpoints",
    multiple=True,
    type=Pasted(),
    metavar="TYPE:HOST:PORT",
    help="An address at which other homes reach this one, like direct:alice.example.org:8001 (default: this machine's"
    " own addresses; `none`: none). May be repeated.",
)
open_ports_option = click.option(
    "--open-ports",
    is_flag=True,
    help="Let this home's router open the coordinator's ports while it runs, so that homes elsewhere can connect.",
)


def reachability(endpoints: Sequence[str], open_ports: bool) -> Reachability:
    """What these two options say. Raises: Misconfigured."""
    parsed = [parse_endpoint(text) for text in endpoints if text != "none"]
    if parsed and "none" in endpoints:
        note("--endpoint none has no effect beside an address")
    named = [feed_pb2.Endpoint(type=end.type, grpc=end.address, lane=end.data_address) for end in parsed]
    return Reachability(named if endpoints else None, open_ports)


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
) -> None:
    """Found a federation with this home as its first member. It holds the root key, which admits members."""
    home = current_home()
    federation_domain = validate_domain(domain)
    member_domain = named_member(member, federation_domain)
    reach = reachability(endpoints, open_ports)
    made = () if no_datastores else DEFAULT_DATASTORES
    found_home(home, SystemClock(), federation_domain, member_domain, reach, made, root_directory)
    paths = [path.decode() for path, _, _ in made]
    print_result(
        {"federation": federation_domain, "member": member_domain, "home": str(home.path), "datastores": paths}
    )
    say(f"Founded {federation_domain}; this home is {member_identity(member_domain)}, in {home.path}.")
    if paths:
        say(f"DataStores made: {', '.join(paths)}")
    _print_next_steps(home)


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
def bundle(member: str, request_file: Path | None, out: Path) -> None:
    """Admit a member with a file instead of a code: write the one that its home joins with."""
    if not member and request_file is None:
        raise click.UsageError("name the new member with --member, or give the request it made with --request")
    home, join_request = current_home(), _read(request_file) if request_file else b""
    if not home.client_name:
        home.check()
    ask = partial(call, home, reply_type=control_pb2.BundleReply)
    with ExitStack() as until_written, _new_file(out) as file:
        if join_request or not os.access(home.identity, os.W_OK):  # then the coordinator makes the key
            reply = ask(control_pb2.BundleRequest(member=member, join_request=join_request))
        else:
            reply = until_written.enter_context(bundle_with_key(home.identity, member, ask))
        file.write(reply.bundle)
    note(*reply.notes)
    print_result({"bundle": str(out), "notes": list(reply.notes)})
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
@via_option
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
@click.option("--yes", is_flag=True, help="Do not ask for confirmation. Without a terminal nothing is asked or read.")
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
) -> None:
    """Join a federation: with an invite code, or with files where no connection is possible."""
    if [bool(invite), bundle_file is not None, request_file is not None].count(True) != 1:
        raise click.UsageError("give one of --invite CODE, --bundle FILE and --request FILE")
    home = current_home()
    reach = reachability(endpoints, open_ports)
    note_unused("without --invite", via=via and not invite)
    if request_file is not None:
        if not member:
            raise click.UsageError("--request needs --member, this home's name or domain")
        with _new_file(request_file) as file:
            file.write(request_bundle(home, member, reach))
        names = f"--request {quote(request_file.name)} --out {quote(request_file.with_suffix('.bundle').name)}"
        where = "At the home that admits members"
        print_result({"request": str(request_file), "home": str(home.path)})
        say(f"Wrote {request_file}. {where}: collective federation bundle {names}")
        return
    readable: list[str] = []
    confirmed_by = ""
    if bundle_file is not None:
        note_unused("with --bundle, which has this home's name", member=member)
        joined = admitted_home(home, SystemClock(), _read(bundle_file), reach)
    else:
        joined, confirmed_by, readable = join_by_invite(home, invite, via, member, reach, yes=yes)
    document = {"federation": joined.federation_domain, "member": joined.member_domain, "home": str(home.path)}
    print_result({**document, "readable": readable} if invite else document)
    say(f"This home is {member_identity(joined.member_domain)} of {joined.federation_domain} now.")
    if readable:
        say(f"Shared with it: {', '.join(readable)}.")
    if confirmed_by:
        say(f"Access begins when {member_identity(confirmed_by)} has confirmed it is you:")
        say(f"  collective federation invite confirm {joined.member_domain}")
    _print_next_steps(home)


def _read(path: Path) -> bytes:
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise NotFound(f"there is no file {path}") from None
    except OSError as error:
        raise Misconfigured(f"cannot read {path}: {error.strerror}") from error
    if not content:
        raise Corrupt(f"{path} is empty", "have it carried here again")
    return content


@contextmanager
def _new_file(path: Path) -> Iterator[IO[bytes]]:
    """A private file for a reply that is given only once: its space is reserved before the request is sent. It gets its
    name when the block ends well.

    Raises: Conflict (there already), Misconfigured (no such folder, no right, no space).
    """
    if os.path.lexists(path):
        raise Conflict(f"{path} is there already", "name another file")
    with ExitStack() as stack:
        try:
            file = stack.enter_context(replacing_file(path, 0o600))
        except OSError as error:
            raise Misconfigured(f"{path} cannot be written: {error.strerror}") from error
        try:
            os.posix_fallocate(file.fileno(), 0, RESERVED_BYTES)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise Misconfigured(f"{path} cannot be written: {error.strerror}", "make room") from error
        yield file
        file.truncate()


def next_start(home: Home) -> str:
    """The line that tells how to start a new home's coordinator at the port that its endpoints name."""
    config = home.config()
    endpoints = config.network.endpoints or ()
    ports = {parse_host_port(one.address)[1] for one in endpoints if one.type != "direct"}  # no router is between
    is_set = (
        config.coordinator.listen or " --listen " in home.start_line or home.start_line.startswith(SERVICE_COMMANDS)
    )
    has_own_port = ports and DEFAULT_PORT not in ports and not is_set
    listen = f" --listen 0.0.0.0:{min(ports)}" if has_own_port else ""
    return f"Next, and leave it running: {home.start_line}{listen}"


def note_stolen_home(home: Home) -> None:
    """Say so if a `recover --stolen` that was given up has left keys in a home that was made in another way."""
    if Home(home.stolen).is_made:
        note(f"`recover --stolen` has left a home with private keys in {home.stolen}: delete it unless you run it")


def _print_next_steps(home: Home) -> None:
    """Say what a new home needs so that homes elsewhere reach it, unless its owner named an address; then what to type
    next."""
    note_stolen_home(home)
    network = home.config().network
    if network.open_ports:
        say("While its coordinator runs, the router opens ports for other homes, if it can.")
    elif network.endpoints is None:
        say(
            "Homes elsewhere reach this one when its router lets them: add --open-ports to the line below, or forward"
            " port 8001 and set `network.endpoints`. One home of a federation is enough."
        )
    say(next_start(home))
    say(f"Then, elsewhere: {home.command_line} recovery setup  (twelve words that bring this home back after a loss)")
