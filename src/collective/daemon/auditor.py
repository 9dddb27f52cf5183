"""Which calls and events of a coordinator get a line in the audit log, and what the line says."""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from google.protobuf.message import Message

from collective.catalog import DataStore
from collective.catalog.models import path_text
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.operations import RENAME_EXCHANGE, ROOT_NUMBER
from collective.core.errors import CollectiveError, Refused
from collective.core.observe import Field, Observer, Severity
from collective.daemon.audit_log import REPEATED_SECONDS, AuditLog
from collective.net.methods import RPC, Caller, Handler
from collective.transfer.writes.validation import OPERATIONS_PER_SUBMIT
from collective.wire import admission_pb2, control_pb2, feed_pb2, submit_pb2

_CHANGING = {name.removeprefix("Control/") for name, one in RPC.items() if name.startswith("Control/") and one.changes}
# The feeds name who wrote files, and pins lose nothing.
ADMINISTRATIVE = (_CHANGING - {"Commit", "Pin"}) | {"AllowRecovery", "ShareRights", "UnshareRights"}
SHOWN_FIELDS = (
    "path",
    "new_path",
    "subject",
    "rights",
    "member",
    "member_domain",
    "successor",
    "name",
    "capabilities",
    "for_domain",
    "reason",
    "really",
    "undo",
    "with_versions",
    "replicas",
    "keep_seconds",
    "keep_versions",
    "append_only",
    "quota_bytes",
    "member_quotas",
    "metadata",
    "grants",
)
MAX_SETTING_CHARACTERS = 200
NOTED_EVENTS = frozenset({"member.admitted", "machine.enrolled", "certificate.renewed", "recovery.handed_out"})


def audited(
    handlers: Mapping[str, Handler], log: AuditLog, own: str, path_of: Callable[[bytes, bytes], str]
) -> Mapping[str, Handler]:
    """The same handlers, with administrative changes and other members' reads noted, and all reads counted.

    `own` is this member's domain; `path_of` tells what (store, version) is called.
    """
    auditor, found = _Auditor(log, own, path_of), dict(handlers)
    for name, handler in handlers.items():
        if name in ADMINISTRATIVE:
            found[name] = partial(auditor.change, name, handler)
        elif name == "OpenVersion":
            found[name] = partial(auditor.open_version, handler)
        elif name == "OpenVersions":
            found[name] = partial(auditor.open_versions, handler)
    return found


@dataclass(frozen=True)
class _Auditor:
    """Answers calls with their handlers, and notes them."""

    log: AuditLog
    own: str
    path_of: Callable[[bytes, bytes], str]

    async def change(self, name: str, handler: Handler, caller: Caller, request: Message) -> Any:
        parts = [request, *(getattr(request, name) for name in ("limits", "component") if hasattr(request, name))]
        fields = [field for part in parts for field in part.ListFields()]
        about = {field.name: _plain(value) for field, value in fields if field.name in SHOWN_FIELDS}
        if "path" in about:
            about["path"] = str(about["path"]).removesuffix(f"@{self.own}")
        by, _ = self._who(caller)
        try:
            reply = await handler(caller, request)
        except CollectiveError as error:
            self.log.note(name, by=by, **about, outcome=f"refused: {error.message}")
            raise
        except asyncio.CancelledError:
            self.log.note(name, by=by, **about, outcome="interrupted, perhaps done")
            raise
        self.log.note(name, by=by, **about, outcome=_outcome(request, reply))
        await asyncio.to_thread(self.log.sync)
        return reply

    async def open_version(self, handler: Handler, caller: Caller, request: control_pb2.OpenVersionRequest) -> Any:
        """The reader's first byte does not wait for the line about it."""
        (who, member), loop = self._who(caller), asyncio.get_running_loop()
        try:
            reply = await handler(caller, request)
        except CollectiveError as error:  # what is merely not here was not refused
            if member != self.own and (isinstance(error, Refused) or getattr(error, "was_refused", False)):
                loop.call_soon(self._note_refused, who, request.store_id, request.version_id)
            raise
        opened = [] if request.is_prefetch else [request.version_id]
        loop.call_soon(self._note_opened, caller, request.store_id, opened, int(request.is_prefetch))
        return reply

    async def open_versions(self, handler: Handler, caller: Caller, request: control_pb2.OpenVersionsRequest) -> Any:
        reply = await handler(caller, request)
        granted = [id_ for id_, one in zip(request.version_ids, reply.versions, strict=True) if one.signed_ticket]
        if request.opened == request.version_ids:  # a repair or pin, which opens at once whatever it gets
            self._note_opened(caller, request.store_id, granted, 0)
        else:
            self._note_opened(caller, request.store_id, request.opened, len(granted))
        return reply

    def _who(self, caller: Caller) -> tuple[str, str]:
        """(address, member domain); commands on this machine have no certificate."""
        identity = caller.identity
        return (str(identity.address), identity.member_domain) if identity else (f"coord@{self.own}", self.own)

    def _note_opened(self, caller: Caller, store_id: bytes, opened: Sequence[bytes], prepared: int) -> None:
        who, member = self._who(caller)
        if opened:
            self.log.opened_files[store_id, member] += len(opened)  # the handler has checked that both are real
        if member != self.own:
            self.log.note_opened(who, opened, partial(self.path_of, store_id))
            if prepared:
                self.log.note("files.prepared", by=who, path=self.path_of(store_id, b""), files=prepared)

    def _note_refused(self, who: str, store_id: bytes, version_id: bytes) -> None:
        if self.log.note_refused(who, store_id, partial(self.path_of, store_id, version_id)):
            asyncio.get_running_loop().call_later(REPEATED_SECONDS + 1, self.log.sum_up)


def audited_submit(handler: Handler, log: AuditLog, reader: Reader) -> Handler:
    """The handler of other members' changes, with removals and moves noted: the catalogue keeps only who wrote."""

    async def submit(caller: Caller, request: submit_pb2.SubmitRequest) -> Any:
        new = [  # before the commit: the reply says APPLIED for a repeated operation too
            (index, operation)
            for index, operation in enumerate(change.operation for change in request.operations[:OPERATIONS_PER_SUBMIT])
            if operation.WhichOneof("change") in ("unlink", "rename") and not reader.is_applied(operation.id)
        ]
        reply = await handler(caller, request)
        if new and caller.identity:
            done = [(operation, reply.outcomes[index]) for index, operation in new]
            lines = _removals(reader, reader.store(request.store_id), done, str(caller.identity.address))
            log.note_all([*lines][::-1])
        return reply

    return submit


def _removals(
    reader: Reader,
    store: DataStore,
    done: Sequence[tuple[feed_pb2.TreeOperation, submit_pb2.OperationOutcome]],
    caller: str,
) -> Iterator[tuple[str, dict[str, object]]]:
    """(event, fields), newest first. Moves are undone on the way, so each path is the one before its operation."""
    tree, places = reader.tree.committed(), dict[int, tuple[int, bytes]]()

    def path(parent: int, name: bytes) -> str:
        names: dict[int, bytes] = {}
        while parent != ROOT_NUMBER and parent not in names:
            place = places[parent] = places.get(parent) or tree.last_place(store, parent)
            names[parent], parent = place[1], place[0]
        return path_text(b"/".join([store.path, *reversed(names.values()), name]))

    for operation, outcome in reversed(done):
        by, move, is_applied = operation.actor or caller, operation.rename, outcome.outcome == submit_pb2.APPLIED
        if operation.HasField("unlink") and is_applied:
            yield "file.removed", {"by": by, "path": path(operation.unlink.parent, operation.unlink.name)}
        elif operation.HasField("rename") and (is_applied or outcome.name):
            places[move.inode] = move.from_parent, move.from_name
            old, new = path(move.from_parent, move.from_name), path(move.to_parent, outcome.name or move.to_name)
            fields: dict[str, object] = {"by": by, "path": old, "new_path": new}
            if move.replaced_inode and is_applied:
                places[move.replaced_inode] = move.to_parent, move.to_name
                fields["outcome"] = "exchanged" if move.flags & RENAME_EXCHANGE else "replaced what stood there"
            yield "file.moved", fields


def _outcome(request: Message, reply: Message) -> str:
    """The outcome of a call that was not refused. A removal may be a dry run; emptying the trash may have to wait."""
    if getattr(request, "dry_run", False) or not getattr(request, "really", True):
        return "only asked what it means"
    waits_for = getattr(reply, "waits_for", ())
    return f"incomplete: {'; '.join(waits_for)}" if waits_for else "done"


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, str | bool | int):
        return value
    if isinstance(value, Mapping):
        return [f"{key}:{one}"[:MAX_SETTING_CHARACTERS] for key, one in sorted(value.items())]
    items: list[Any] = [*value]  # type: ignore[misc]  # a repeated field: capabilities, an invite's grants, or rights
    if isinstance(items[0], admission_pb2.InviteGrant):
        return [f"{_plain(grant.path)}:{'+'.join(_rights(grant.rights))}" for grant in items]
    return items if isinstance(items[0], str) else _rights(items)


def _rights(rights: Sequence[feed_pb2.Right.ValueType]) -> list[str]:
    return [feed_pb2.Right.Name(right).lower() for right in rights if right in feed_pb2.Right.values()]


@dataclass(frozen=True)
class AuditedObserver(Observer):
    """Passes events on, and notes who was let in."""

    log: AuditLog
    observer: Observer

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if name in NOTED_EVENTS:
            self.log.note(name, **fields)
        self.observer.event(name, severity, **fields)
