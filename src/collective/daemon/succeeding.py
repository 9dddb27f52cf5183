"""Brings a stolen home back under another name, since the thief has its keys too.

    a friend's code, the words --recover_home--> the old member's home, inside the new one's folder
    its coordinator runs here --everything is back--> it revokes the lost machine, and invites its successor
    the new home --joins, and can read everything--> the old member's home is deleted here

An interrupted attempt resumes. The old member's feed records what is left to do: the home that admits members removes
that member, and then the successor adopts its DataStores (admission/invite_commands, transfer/api/control).
"""

import asyncio
import json
import os
import shutil
from collections.abc import Callable, Sequence
from itertools import count

from collective.core.address import member_identity
from collective.core.clock import Clock
from collective.core.errors import Conflict, NotFound, Refused, Unreachable
from collective.daemon.child_processes import start_process, stop_process
from collective.daemon.commands.control import open_control
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.founding import Reachability
from collective.daemon.home import Home
from collective.daemon.joining import KnownCode, begin_joining, finish_joining, kept_request, look_up, meet_the_others
from collective.daemon.log_files import last_error
from collective.identity.invite_code import invite_keys, parse_invite_code
from collective.wire import admission_pb2, control_pb2

POLL_SECONDS = 1.0
QUIET_POLLS = 5  # homes that run have answered by then
SPREAD_SECONDS = 60.0  # that an invite may take to another home
ANOTHER_NAME = "type the same line with another name after --stolen"


async def succeed(
    home: Home,
    successor: str,
    reach: Reachability,
    without: Sequence[str],
    clock: Clock,
    waiting: Callable[[str], None],
) -> tuple[str, str]:
    """Make `home` that of a new member who has all rights in what the stolen home owned; (old domain, new domain).

    The old member's home must be recovered in `home.stolen`. `waiting` gets what this waits for. `without`: members
    that are gone for good.

    Raises: Misconfigured (a home already), Refused, Unreachable, Corrupt.
    """
    old = Home(home.stolen)
    domain = old.config().federation.member_domain
    if home.is_made and home.config().federation.member_domain == domain:  # by a plain `recover`: it is no successor
        home.check_unused()
    gone = [word for member in without for word in ("--without", member)]
    quiet = ("--listen", "127.0.0.1:0", "--lane", "127.0.0.1:0", "--http", "none")
    log = old.path / "coordinator.log"
    words = ("--home", str(old.path), "coordinator", *quiet, *gone, "--parent", str(os.getpid()))
    process = await start_process(words, log, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        if not await process.stdout.readline():  # else it is ready
            raise Unreachable(*last_error(log, 0))
        if not home.is_made:
            pending = kept_request(home)
            if pending is None:
                async with open_control(old, need_running=True) as control:
                    await _until_recovered(old, control, waiting)
                    invite = await _hand_over(old, control, successor)
                    try:
                        code = await _until_known(old, invite.code, clock)
                    except NotFound:
                        await _until_recovered(old, control, waiting)  # raises if the others follow another machine
                        raise
                pending = begin_joining(home, code, successor, reach)
            await finish_joining(home, pending, clock, waiting)
        await _until_readable(home, old, domain, clock, waiting)
    finally:
        await stop_process(process)
    shutil.rmtree(old.path)
    return domain, home.config().federation.member_domain


async def _until_recovered(old: Home, control: CoordinatorCalls, waiting: Callable[[str], None]) -> None:
    """Until the old member's feeds are back, and the stolen machine is refused. Raises: Refused."""
    reported: list[str] = []
    for polls in count():
        status = await control.call(control_pb2.StatusRequest(), control_pb2.StatusReply)
        report = json.loads(status.json)
        for finding in report["findings"]:
            if finding["kind"] == "replaced":
                raise Refused(finding["message"], "stop that machine; then recover with a new code and another --home")
        recovery = report["doubt"]
        if recovery is None and not old.lost_machine_keys():
            return
        awaited = list(recovery["awaited"]) if recovery else []
        if awaited and awaited != reported and polls >= QUIET_POLLS:
            reported = awaited
            remedy = " ".join(f"--without {domain}" for domain in awaited)
            members = ", ".join(map(member_identity, awaited))
            waiting(
                f"{members} (the stolen machine has access until then; to go on without a home that is off, and lose"
                f" the changes that only it has, add: {remedy})"
            )
        await asyncio.sleep(POLL_SECONDS)


async def _hand_over(old: Home, control: CoordinatorCalls, successor: str) -> admission_pb2.CreateInviteReply:
    """The successor's invite. Raises: Conflict (a taken name), Refused, saying how the files can be fetched."""
    try:
        return await control.call(admission_pb2.HandOverRequest(successor=successor), admission_pb2.CreateInviteReply)
    except Conflict as error:
        raise Conflict(f"the name {successor} is taken", f"{ANOTHER_NAME}; it needs no new code") from error
    except Refused as error:
        runs = f"{old.command_line} coordinator --federation"
        raise Refused(error.message, f"{error.hint}. The old home is recovered, and runs with: {runs}") from error


async def _until_known(old: Home, code: str, clock: Clock) -> KnownCode:
    """Until another home knows the successor's invite. Raises: Unreachable, NotFound."""
    keys, deadline = invite_keys(parse_invite_code(code)), clock.monotonic() + SPREAD_SECONDS
    while True:
        places = [end.lane for ends in old.saved_peers().values() for end in ends if end.lane]
        try:
            return await look_up(keys, places, clock)
        except NotFound, Unreachable:
            if clock.monotonic() > deadline:
                raise
            await asyncio.sleep(POLL_SECONDS)


async def _until_readable(home: Home, old: Home, domain: str, clock: Clock, waiting: Callable[[str], None]) -> None:
    """Until the new home has the keys of everything that the old member owned. Raises: Refused when that member
    was removed before."""
    with old.reading() as reader:
        owned = {store.feed_id for store in reader.own_datastores() if not store.is_deleted}
    while owned and not owned <= (await meet_the_others(home, clock, wanted=owned)).keys():
        with home.reading() as reader:
            if domain in reader.removed_members():
                raise Refused(
                    f"{member_identity(domain)} was removed before it had handed over the keys of all its DataStores",
                    f"only what another member may read can be adopted; this home runs with: {home.start_line}",
                )
        waiting("the keys of the DataStores")
