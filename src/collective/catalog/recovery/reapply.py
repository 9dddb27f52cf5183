"""Signs the operations of superseded entries again, as the feeds' owner: in order, and once each.

Operations whose ids were absorbed already are skipped. Changes of the tree are treated as queued ones: what no longer
fits gets a conflict name, and the removal of something that has changed since is refused and reported. Member records
and holding statements are not reapplied, since the home republishes them anyway. Nor is an operation that a later one
overrides, in whatever order the entries are returned: a member could otherwise bring back a withdrawn grant. Releases
are never reapplied; a new epoch based before one cancels it.
"""

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from functools import cache, partial
from itertools import groupby
from typing import Any

from collective.catalog.commit.batch import Batch, writer_and_owner
from collective.catalog.commit.inode_numbers import is_leased
from collective.catalog.commit.outbox import keep_refused
from collective.catalog.commit.preconditions import content_of
from collective.catalog.entries.entry import ParsedEntry, parse_body, parse_entry
from collective.catalog.feeds.rollback_check import note_returned_datastore, rights_refusal
from collective.catalog.feeds.store_keys import has_lost_a_reader, time_for_keys
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.invites import find_invites
from collective.catalog.models import DataStore
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.recovery.renumbering import branch_of, renumber_operations
from collective.catalog.recovery.returned_datastores import undelete, without_losses
from collective.catalog.recovery.returned_rights import ask_for_review
from collective.wire import feed_pb2, submit_pb2

ENTRIES_PER_ROUND = 64  # a round is one change: the writer thread is free in between
_RESTATED = frozenset({"card", "holding"})


def replay(writer: FeedWriter, now: float) -> bool:
    """Sign returned operations of own verified feeds again; whether there were any. `now` in seconds since 1970."""
    feeds = writer.database.rows(
        "SELECT feed_id, kind FROM feeds WHERE feed_id IN (SELECT feed_id FROM abandoned WHERE replayed = 0)"
        " AND (owner = ? OR (kind = 'root' AND ?))"
        " ORDER BY CASE kind WHEN 'root' THEN 0 WHEN 'member' THEN 1 ELSE 2 END, id",
        writer.own_domain,
        writer.writes("root", ""),
    )
    done = 0
    for feed_id, kind in feeds:
        if writer.is_unverified(feed_id):
            continue
        for epoch, seq, hash_, raw in writer.database.rows(
            "SELECT epoch_number, seq, hash, entry FROM abandoned WHERE feed_id = ? AND replayed = 0"
            " ORDER BY epoch_number, seq LIMIT ?",
            feed_id,
            ENTRIES_PER_ROUND - done,
        ):
            with writer.database.change():
                entry = parse_entry(raw)
                if not _replay_entry(writer, kind, entry, now):
                    break  # what comes after it waits too
                values = branch_of(writer, entry, kind), feed_id, epoch, seq, hash_
                writer.database.execute(
                    "UPDATE abandoned SET replayed = ? WHERE feed_id = ? AND epoch_number = ? AND seq = ? AND hash = ?",
                    *values,
                )
            done += 1
    return done > 0


def _replay_entry(writer: FeedWriter, kind: str, entry: ParsedEntry, now: float) -> bool:
    """Sign an entry's operations again; False while it cannot be decrypted, or a revoked reader could read it."""
    body = parse_body(kind, entry.public_part)
    if isinstance(body, feed_pb2.RootBody):
        removed = writer.reader.removed_members()
        valid = [operation for operation in body.operations if operation.deputy.member_domain not in removed]
        if root_operations := list(_not_outdated(writer, kind, entry, valid)):
            writer.append_root(root_operations)
        return True
    if isinstance(body, feed_pb2.MemberBody):
        unsaid = [operation for operation in body.operations if operation.WhichOneof("change") not in _RESTATED]
        if operations := list(_not_outdated(writer, kind, entry, unsaid)):
            writer.append_member(list(without_losses(writer, operations)))
            for feed_id in {one.datastore.feed_id for one in operations if one.HasField("datastore")}:
                note_returned_datastore(writer, feed_id)
        return True
    return _replay_store(writer, entry, body, now)


def _replay_store(writer: FeedWriter, entry: ParsedEntry, public: feed_pb2.StorePublic, now: float) -> bool:
    store, encrypted = writer.reader.find_store(entry.header.feed_id), writer.reader.decrypted(entry)
    if store is None or not store.readable or encrypted is None:
        return False
    awaits_new_key = has_lost_a_reader(writer, store, time_for_keys(writer, now)) and not store.is_being_adopted
    if awaits_new_key or rights_refusal(writer):
        return False
    operations = [
        op for op in encrypted.operations if not op.HasField("forget") and not writer.reader.is_applied(op.id)
    ]
    if store.is_deleted and any(one.HasField("create") for one in operations):
        store = undelete(writer, store)
    leases = [lease for lease in encrypted.leases if not is_leased(writer, store, lease)]
    known = partial(writer.reader.has_version, store.feed_id)
    layouts = {layout.version_id: layout for layout in public.layouts if not known(layout.version_id)}
    placements = [p for p in public.placements if p.version_id in layouts]
    if layouts:
        want_pages(writer)
    if leases or layouts:
        lacking = feed_pb2.StorePublic(layouts=layouts.values(), placements=placements)
        writer.append_store(store.feed_id, lacking, leases=leases)
    renumber_operations(writer, store, branch_of(writer, entry, "store"), encrypted.operations)
    for domain, group in groupby(operations, lambda operation: operation.id.writer):
        changes = [submit_pb2.StagedOperation(operation=operation) for operation in group]
        outcomes, _ = _ReplayBatch(writer, _without_quotas(store), domain, now, False, writer_and_owner).commit(changes)
        for one, outcome in zip(changes, outcomes, strict=True):
            if outcome.outcome not in (submit_pb2.APPLIED, submit_pb2.CONFLICT):
                _report_refused(writer, store, one.operation, outcome.reason)
                if domain == writer.own_domain and content_of(one.operation).size_bytes:
                    keep_refused(writer, store.feed_id, [(one, outcome)], now=now)  # `pending` names the file
    return True


def _without_quotas(store: DataStore) -> DataStore:
    """An acknowledged write must not be lost because its quota has been used up since."""
    limits = deepcopy(store.limits)
    limits.quota_bytes = 0
    limits.member_quotas.clear()
    return replace(store, limits=limits)


class _ReplayBatch(Batch):
    """Changes that were committed before: they are judged like queued ones, but their rights were checked already."""

    def not_allowed(self, operation: feed_pb2.TreeOperation) -> str:
        if operation.HasField("unlink") and not operation.expectations:  # the owner's commands name no content
            node = self._view.node(operation.unlink.inode)
            if node is not None and not node.is_directory and node.ctime_ns > operation.time_nanoseconds > 0:
                return "the file was changed meanwhile"
        return ""

    def not_numbered(self, operation: feed_pb2.TreeOperation) -> str:
        return ""

    def place_version(self, change: submit_pb2.StagedOperation, content: feed_pb2.Content) -> str:
        return ""  # the layouts of the entry came back with it


def _report_refused(writer: FeedWriter, store: DataStore, operation: feed_pb2.TreeOperation, reason: str) -> None:
    """Report an operation that is no longer possible, such as the removal of what was changed since."""
    kind = operation.WhichOneof("change") or ""
    writer.observer.warning(
        "catalog.replay_refused", store=store.feed_id.hex(), writer=operation.id.writer, change=kind, reason=reason
    )


Subject = tuple[str, bytes]
Settings = dict[str, Any]  # the fields that are set in a DataStore definition


def _not_outdated[Operation: (feed_pb2.RootOperation, feed_pb2.MemberOperation)](
    writer: FeedWriter, kind: str, entry: ParsedEntry, operations: Iterable[Operation]
) -> Iterator[Operation]:
    """Those that are not on the chain, and whose subject no later operation decided. Withdrawals always count, and a
    DataStore definition takes on the settings that were changed since."""
    decided = cache(partial(_decided_since, writer, kind, entry))
    for operation in operations:
        if writer.reader.is_applied(operation.id):
            continue
        if (words_key := _words_key(operation)) and ("words", words_key) in decided():
            continue  # a renewal, which must not bring earlier words back
        subject = _subject(operation)
        if subject is not None and _is_withdrawal(operation):
            if subject[0] == "grant" and subject in decided():
                ask_for_review(writer)  # one of the two may have given a part of it again
            if subject[0] == "invite" and any(one.guests for one in find_invites(writer.reader, subject[1])):
                ask_for_review(writer)  # a home may have joined while the withdrawal was missing
        if subject is None or _is_withdrawal(operation) or subject not in decided():
            yield operation
        elif isinstance(operation, feed_pb2.MemberOperation) and (changes := decided()[subject]):
            settings = _settings_in(operation)
            for before, after in changes:
                _apply_difference(settings, before, after)
            yield feed_pb2.MemberOperation(id=operation.id, datastore=feed_pb2.DataStoreDefinition(**settings))


def _settings_in(operation: feed_pb2.RootOperation | feed_pb2.MemberOperation) -> Settings:
    """Empty unless it defines a DataStore."""
    fields = operation.datastore.ListFields() if isinstance(operation, feed_pb2.MemberOperation) else ()
    return {field.name: dict(value) if isinstance(value, Mapping) else value for field, value in fields}


def _apply_difference(settings: Settings, before: Settings, after: Settings) -> None:
    """A three-way merge in which `after` wins; of maps key by key."""
    for key in before | after:
        old, new = before.get(key), after.get(key)
        if isinstance(old or new, dict):
            _apply_difference(settings.setdefault(key, {}), old or {}, new or {})
        elif new is None:
            settings.pop(key, None)
        elif new != old:
            settings[key] = new


def _subject(operation: feed_pb2.RootOperation | feed_pb2.MemberOperation) -> Subject | None:
    """What an operation decides, when the last one about it counts."""
    if (kind := operation.WhichOneof("change")) is None:
        return None
    change = getattr(operation, kind)
    match kind:
        case "admit_member" | "remove_member":
            return "member", change.member_domain.encode()
        case "deputy" | "recovery_notice":
            return kind, change.member_domain.encode()
        case "successor_root" | "key_backup":
            return kind, b""
        case "datastore":
            return kind, change.feed_id
        case "grant" | "invite":
            return kind, change.id
        case "grant_withdrawal":
            return "grant", change.grant_id
    return None


def _words_key(operation: feed_pb2.RootOperation | feed_pb2.MemberOperation) -> bytes:
    """Of a key backup; else empty."""
    return operation.key_backup.words_key if isinstance(operation, feed_pb2.MemberOperation) else b""


def _is_withdrawal(operation: feed_pb2.RootOperation | feed_pb2.MemberOperation) -> bool:
    if isinstance(operation, feed_pb2.RootOperation):
        return operation.HasField("remove_member")
    return operation.HasField("grant_withdrawal") or operation.invite.withdrawn


def _decided_since(writer: FeedWriter, kind: str, entry: ParsedEntry) -> dict[Subject, list[tuple[Settings, Settings]]]:
    """The subjects of the operations on the chain since `entry`'s branch left it, except operations reapplied from
    earlier entries, and key backups that were only renewed. Also each list of recovery words on the whole chain.

    For a DataStore the value lists its settings before and after each such operation. The list is empty if one of them
    was reapplied from a later entry, since that definition replaces this entry's as a whole.
    """
    place = entry.header.feed_id, entry.header.epoch_number
    query = "SELECT entry, (epoch_number, seq) <= (?2, ?3) FROM abandoned WHERE feed_id = ?1 ORDER BY 2"
    rows = writer.database.rows(query, *place, entry.header.seq)
    is_earlier = {one.id.random: earlier for raw, earlier in rows for one in _operations(kind, raw)}
    returned, first = {one.hash: one.header for one in (parse_entry(raw) for raw, _ in rows)}, entry.header
    while first.previous_hash in returned:
        first = returned[first.previous_hash]
    query = (
        "SELECT e.entry, e.seq >= min(?3, (SELECT min(first_seq) FROM epochs WHERE feed = f.id AND number > ?2))"
        " FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ?1 ORDER BY e.seq"
    )
    settings: dict[Subject, Settings] = {}
    decided: dict[Subject, list[tuple[Settings, Settings]]] = {}
    replaced = set()
    with writer.database.each(query, *place, first.seq) as chain:
        for operation, is_since in ((one, since) for raw, since in chain for one in _operations(kind, raw)):
            if (subject := _subject(operation)) is None:
                continue
            if words_key := _words_key(operation):
                if ("words", words_key) in decided:
                    continue
                decided["words", words_key] = []
            before, settings[subject] = settings.get(subject, {}), _settings_in(operation)
            if is_since and not is_earlier.get(operation.id.random):
                decided.setdefault(subject, []).append((before, settings[subject]))
                if not settings[subject] or operation.id.random in is_earlier:
                    replaced.add(subject)
    return decided | {subject: [] for subject in replaced}


def _operations(kind: str, raw: bytes) -> Iterable[feed_pb2.RootOperation | feed_pb2.MemberOperation]:
    body = parse_body(kind, parse_entry(raw).public_part)
    assert not isinstance(body, feed_pb2.StorePublic)
    return body.operations
