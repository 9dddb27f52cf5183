"""Commands that are one call to their home: to its coordinator, or to the home itself while none runs."""

import asyncio
import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from collective.cli.printing import note
from collective.core.address import member_domain, member_identity, path_and_owner
from collective.core.errors import Refused, Unreachable
from collective.daemon.commands.control import new_commit, open_control
from collective.daemon.coordinator_calls import CALL_TIMEOUT_SECONDS, CoordinatorCalls
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import run
from collective.net.commit_paths import flush_before
from collective.wire import control_pb2
lazy from collective.daemon.home import Home  # loads the catalogue, half a second

LARGE_CHANGE_SECONDS = 24 * 3600.0  # a million names take a quarter of an hour; an end of the coordinator is noticed
NOTABLE_WAIT_SECONDS = 2.0
REVOKE_SECONDS = 600.0  # the lists of chunks of tens of terabytes are compared
RESTORE_THEN_COPY = "restore it within its DataStore, then fetch it and put it there"


def call[Reply: Message](
    home: HomeFolder,
    request: Message,
    reply_type: type[Reply],
    timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    *,
    need_running: bool = False,
) -> Reply:
    """The answer. Raises: as `open_control`, and what the home refuses."""

    async def ask() -> Reply:
        async with open_control(home, need_running=need_running) as control:
            return await control.call(request, reply_type, timeout_seconds)

    return run(ask())


def stream[Reply: Message](
    home: HomeFolder, request: Message, reply_type: type[Reply], take: Callable[[Reply], object]
) -> None:
    """Pass each reply to `take` as it arrives. Raises: as `call`."""

    async def ask() -> None:
        async with open_control(home) as control:
            async for reply in control.stream(request, reply_type):
                take(reply)

    run(ask())


async def ask_mounts(control: CoordinatorCalls, request: control_pb2.FlushMountsRequest) -> str:
    """Have the mounts flush. Returns why they have not sent their changes, else "". Prints a note if it takes long."""
    timer = asyncio.get_running_loop().call_later(NOTABLE_WAIT_SECONDS, note, "waiting for a mount to send its changes")
    try:
        return (await control.call(request, control_pb2.FlushMountsReply, LARGE_CHANGE_SECONDS)).unsent_reason
    except Unreachable as error:
        if isinstance(error.__cause__, Unreachable) and not request.awaits_uploads:
            raise  # a client's channel failed: this is not the coordinator's answer
        return error.message
    finally:
        timer.cancel()


def commit(
    home: HomeFolder, *, is_large: bool = False, catch_up: bool = False, store_id: bytes = b"", **change: Message
) -> control_pb2.CommitReply:
    """Make one change of names (a field of CommitRequest); with `catch_up` once this home has the owner's entries.
    With `store_id`, only while the path lies in that DataStore.
    Prints a note if it was kept under another name, or has not reached its owner yet."""
    timeout_seconds = LARGE_CHANGE_SECONDS if is_large else CALL_TIMEOUT_SECONDS
    request = new_commit(**change)
    request.catch_up, request.store_id = catch_up, store_id
    flush = flush_before(request)
    flush.awaits_backlog = True

    async def ask() -> control_pb2.CommitReply:
        async with open_control(home) as control:
            if control.running:
                with suppress(Refused):  # an older coordinator
                    await ask_mounts(control, flush)
            return await control.call(request, control_pb2.CommitReply, timeout_seconds)

    reply = run(ask())
    note(*reply.notes)
    if reply.staged:
        note("`collective pending` lists what is kept here")
    return reply


def list_datastores(home: HomeFolder, *, with_counts: bool = False) -> Sequence[control_pb2.DataStoreInfo]:
    """All that the home knows of. Counting their files and bytes takes seconds in a large library."""
    request = control_pb2.ListDataStoresRequest(without_counts=not with_counts)
    return call(home, request, control_pb2.ListDataStoresReply).datastores


def read_status(home: HomeFolder, *, need_running: bool = False) -> dict[str, Any]:
    """The status document as the coordinator sends it."""
    reply = call(home, control_pb2.StatusRequest(), control_pb2.StatusReply, need_running=need_running)
    document: dict[str, Any] = json.loads(reply.json)
    return document


def own_domain(home: HomeFolder) -> str:
    """The domain of the member whose home this is."""
    return str(read_status(home)["address"]).rpartition("@")[2]


def place_of(home: HomeFolder, address: str) -> tuple[bytes, str]:
    """(path, owner's domain or "") of an address as typed; members are looked up only if it has an `@`."""
    return path_and_owner(address, member_domains(home) if "@" in address else set())


def member_domains(home: HomeFolder) -> set[str]:
    """Of all members that the home knows, removed ones too."""
    if home.client_name or home.has_older_coordinator():  # no database that this program reads
        owners = {member_domain(store.owner) for store in list_datastores(home)}  # removed members are no peers
        status = read_status(home)
        return {status["address"].rpartition("@")[2], *(peer["member"] for peer in status["peers"]), *owners}
    return Home(home.path).known_domains()


def own_path(home: HomeFolder, address: str, action: str) -> bytes:
    """The path of an address, for a request that names no owner and so means this member's DataStores.

    Raises: Refused when the address names another member; `action` is what that one alone can do.
    """
    path, owner = place_of(home, address)
    if owner and owner != own_domain(home):
        raise Refused(f"{address} belongs to {member_identity(owner)}, who alone can {action}")
    return path


def by_path(stores: Iterable[control_pb2.DataStoreInfo], owner: str) -> dict[bytes, control_pb2.DataStoreInfo]:
    """DataStores as addresses name them: one owner's at their own paths; without `owner` all, where this home shows
    them."""
    if owner:
        return {store.path: store for store in stores if member_domain(store.owner) == owner}
    return {store.shown_path or store.path: store for store in stores}  # older coordinators send no `shown_path`


def locate(
    stores: Sequence[control_pb2.DataStoreInfo], path: bytes, owner: str
) -> tuple[control_pb2.DataStoreInfo | None, bytes]:
    """The DataStore that a path lies in, and the rest of the path with its leading slash; else (None, path)."""
    named = by_path(stores, owner)
    top = max((top for top in named if (path + b"/").startswith(top + b"/")), key=len, default=b"")
    return named.get(top), path.removeprefix(top)


def places_of(home: HomeFolder, source: str, destination: str, remedy: str) -> tuple[bytes, bytes, str]:
    """(source's path, destination's path, owner) for a request with one owner, which is the source's. The
    destination keeps a slash at its end.

    Raises: Refused with `remedy` when the destination names an owner and is not in the source's DataStore.
    """
    path, owner = place_of(home, source)
    target, target_owner = place_of(home, destination)
    if "@" in destination:
        stores = list_datastores(home)
        target_store, inside = locate(stores, target, target_owner)
        if target_owner or b"@" in target.removesuffix(inside):  # as in /media@bob.media.collective/film.mkv
            store, rest = locate(stores, path, owner)
            if store != target_store:
                raise Refused("source and destination lie in different DataStores", remedy)
            target = path.removesuffix(rest) + inside
    return path, target.rstrip(b"/") + b"/" if destination.endswith("/") else target, owner


def revoke_machine(home: HomeFolder, request: control_pb2.RevokeMachineRequest) -> control_pb2.RevokeMachineReply:
    """Revoke the certificate of one of the home's machines, or with `dry_run` ask what would be lost."""
    return call(home, request, control_pb2.RevokeMachineReply, REVOKE_SECONDS, need_running=True)
