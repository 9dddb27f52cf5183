"""`enroll`: further machines of one's own home, by a code."""

import click

from collective.cli.arguments import Pasted, current_folder, current_home, shown_name, via_option
from collective.cli.calls import call, revoke_machine
from collective.cli.invites import print_code
from collective.cli.join_by_invite import find_code, read_code
from collective.cli.printing import confirmed, fields_of, json_option, note, print_result, say, wants_json
from collective.core.errors import Misconfigured, Refused
from collective.core.printable import exact_text
from collective.core.sizes import format_count
from collective.daemon.joining import displaced_machine, enrol
from collective.daemon.runtime import run
from collective.health.lost_files import SAVE_REMAINS
from collective.identity import ComponentKind
from collective.wire import admission_pb2, control_pb2

ADMIN = ("admin", "read", "write")


@click.group(invoke_without_command=True)
@click.option("--token", default="", metavar="CODE[@HOST:PORT,…]", help="The code that `enroll token` printed.")
@via_option
@json_option
@click.pass_context
def enroll(context: click.Context, token: str, via: tuple[str, ...]) -> None:
    """Add this machine to your home, as a storage node or as a client."""
    if context.invoked_subcommand is not None:
        return
    if not token:
        raise click.UsageError("give --token CODE; at your home's coordinator: collective enroll token --as node-02")
    home = current_home()
    if home.is_made:
        raise Misconfigured(f"{home.path} is the home of a member", "choose another one with --home")
    home.check_keys_not_lost()
    code = find_code(*read_code(token, via), "component", asks=False)
    other = None if wants_json() else displaced_machine(home, code.offer)
    displaces = other is not None and confirmed(
        f"{other.address} uses this folder too, and stops working until you enrol it at {code.offer.terms.inviter}"
        " as well. Go on?"
    )
    identity = run(enrol(home, code, displaces=displaces))
    print_result({"address": str(identity.address), "type": identity.kind.value, "home": str(home.path)})
    say(f"This machine is {identity.address} now.")
    if identity.kind is ComponentKind.NODE:
        say(f"Next, and leave it running: {home.command_line} node --storage 1TB")
    else:
        say(f"Next: {home.command_line} status")


@enroll.command("token")
@click.option(
    "--as", "name", required=True, type=Pasted(), metavar="NAME", help="The machine's name, like node-02 or laptop."
)
@click.option(
    "--type",
    "kind",
    type=click.Choice(["node", "client"]),
    help="A storage node, or a client that only runs commands (default: node for names like node-02, else client).",
)
@click.option("--admin", is_flag=True, help="Let this client also invite members, grant rights and change DataStores.")
@json_option
def token_command(name: str, kind: str | None, admin: bool) -> None:
    """Create a code with which one more machine joins this home. It is valid for an hour."""
    kind = kind or ("node" if name.lower().startswith("node-") else "client")
    if admin and kind != "client":
        raise click.UsageError("--admin is for a client")
    component = admission_pb2.ComponentTerms(name=name, kind=kind, capabilities=ADMIN if admin else ())
    request = admission_pb2.CreateTokenRequest(component=component)
    reply = call(current_folder(), request, admission_pb2.CreateInviteReply, need_running=True)
    note(*reply.notes)
    say(f"Code for {name}: {reply.code}")
    say("Valid for an hour. On that machine:")
    print_code(reply, "collective enroll --token", "enroll", name=name, type=kind)


@enroll.command("revoke")
@click.argument("name", type=str.lower)
@click.option("--reason", default="", help="A note for the audit log.")
@click.option("--yes", is_flag=True, help="Do not look first whether files lie on that machine alone.")
@click.option("--dry-run", is_flag=True, help="Only say which files would be lost.")
@json_option
def revoke_command(name: str, reason: str, yes: bool, dry_run: bool) -> None:
    """Withdraw the certificate of the machine NAME for good. The name can be used again for another one.
    Of a machine that has not enrolled yet, the code is withdrawn.

    A storage node's files are copied again from other homes. When some lie on it alone, they are listed first.
    `node-01` keeps its certificate for a later start with `--storage`: the home only stops waiting for it.
    """
    folder = current_folder()
    request = control_pb2.RevokeMachineRequest(name=name, reason=reason, dry_run=True)
    if dry_run or not yes:
        found = revoke_machine(folder, request)
        is_risky = bool(found.contents_lost or found.unknown_reason)
        if dry_run or is_risky:
            _print_consequences(name, found)
        if dry_run:
            note(*found.notes)
            return
        if is_risky and (wants_json() or not confirmed(f"Revoke {name}?")):
            raise Refused("nothing was done", f"if that is what you want: collective enroll revoke {name} --yes")
    request.dry_run = False
    done = revoke_machine(folder, request)
    note(*done.notes)
    stays = done.certificate_stays
    effect = "is revoked: it is not accepted any more"
    if stays:
        effect = "is taken out: this home does not wait for it any more. Its certificate stays valid"
    print_result({"name": name, "revoked": True, "certificate_valid": stays}, [f"{name} {effect}."])


def _print_consequences(name: str, found: control_pb2.RevokeMachineReply) -> None:
    counts = fields_of(found, "contents_elsewhere", "contents_lost", "unknown_reason")
    paths = [exact_text(path) for path in found.lost_paths]
    print_result({"name": name, "revoked": False, **counts, "lost_paths": paths})
    say(f"Revoking {name} means:")
    if found.unknown_reason:
        say(f"  - it is not known which files lie on it alone: {found.unknown_reason}")
        if not found.contents_lost:
            return
    elif found.contents_elsewhere:
        say(f"  - copied again from other homes: {format_count(found.contents_elsewhere, 'file')}")
    if not found.contents_lost:
        say("  - no file is lost")
        return
    named = ", ".join(map(shown_name, found.lost_paths))
    more = ", …" if found.contents_lost > len(found.lost_paths) > 0 else ""
    lost = format_count(found.contents_lost, "file") + (f" ({named}{more})" if named else "")
    say(f"  - lost, since they are on {name} alone: {lost}")
    if found.contents_lost > len(found.lost_paths):
        say("    that counts queued and refused files too, which `collective pending` names")
    say(f"To keep them, empty it while it runs: collective node drain {name}; or fetch them: collective get PATH")
    say(f"A drain leaves broken chunks behind: {SAVE_REMAINS}")
