"""Creates DataStores and grants rights in them; maintains this home's own: hosts, wrapped keys, new keys."""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from collective.catalog.commit.inode_numbers import BLOCK_COUNT, add_numbers
from collective.catalog.entries.entry import encrypt_sub_path, key_name_of, store_feed_id
from collective.catalog.feeds import store_keys
from collective.catalog.feeds.rollback_check import rights_refusal
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.grant_paths import (
    check_no_rights_leak,
    grants_following,
    live_datastores,
    withdraw_orphaned_grants,
)
from collective.catalog.holdings import has_stated_copies, has_versions, holds_copies
from collective.catalog.hosted import offered_by
from collective.catalog.invites import awaiting_confirmation, is_promised
from collective.catalog.limits import change_limits, inherit_retention, limits_of
from collective.catalog.models import DataStore, Member, path_text
from collective.catalog.permissions import path_covers
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.state.validation import ID_BYTES, check_datastore_path, check_definition, check_grant
from collective.catalog.tree.namespace import free_prefix, marked
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.address import member_identity, parse_pattern
from collective.core.errors import Conflict, NotFound, Refused
from collective.core.printable import quote
from collective.wire import control_pb2, feed_pb2

KEY_BYTES = 32
DEFAULT_REPLICAS = {feed_pb2.MEDIA: 2, feed_pb2.HYBRID: 2, feed_pb2.BACKUP: 3}
ID_SALT_BYTES = 32
FULL_SHARE = 0.95  # of a member's offered capacity: other hosts are chosen before it is completely full
MIN_HOSTS = 2  # even without free space, so that metadata is as redundant as contents
MADE_AT = "made_at"  # in a renamed DataStore's metadata: its first path, at which a configuration may still name it
WAS_AT = "was_at"  # likewise its last paths after that one, a line each
MOST_FORMER_PATHS = 8


def create_datastore(
    writer: FeedWriter, path: bytes, strategy: int, replicas: int, metadata: Mapping[str, str]
) -> DataStore:
    """`configure_datastore` with these settings alone."""
    settings = control_pb2.CreateDataStoreRequest(
        path=path, strategy=feed_pb2.Strategy.ValueType(strategy), replicas=replicas, metadata=metadata
    )
    return configure_datastore(writer, settings)


def configure_datastore(
    writer: FeedWriter, settings: control_pb2.CreateDataStoreRequest, in_place_of: DataStore | None = None
) -> DataStore:
    """Create a DataStore at the path, or apply the given settings to the own DataStore that is there.

    A new one's default strategy and replicas depend on the path. `in_place_of`: the own DataStore that has a folder at
    this path; the new one inherits its defaults and hosts.
    Raises: Refused, Conflict (the path is taken).
    """
    path = settings.path
    check_datastore_path(path)
    with writer.database.change():
        for store in writer.reader.own_datastores():
            if store.path == path:
                definition = definition_of(writer, store.feed_id)
                _apply_settings(definition, settings)
                check_definition(definition)
                if definition != definition_of(writer, store.feed_id):
                    writer.publish(definition)
                return writer.reader.store(store.feed_id)
        if in_place_of is None:
            check_free(writer, path, may_move=settings.may_move_others)
            strategy = settings.strategy or (feed_pb2.BACKUP if path.startswith(b"/backup") else feed_pb2.MEDIA)
            replicas = DEFAULT_REPLICAS.get(strategy, 0)
        else:
            strategy, replicas = feed_pb2.Strategy.ValueType(in_place_of.strategy), in_place_of.replicas
        definition = feed_pb2.DataStoreDefinition(path=path, strategy=strategy, replicas=replicas)
        if in_place_of is not None:
            definition.strategy = settings.strategy or strategy
            inherit_retention(definition, definition_of(writer, in_place_of.feed_id))
        _apply_settings(definition, settings)
        return begin_feed(writer, definition, in_place_of.hosts if in_place_of else ())


def begin_feed(
    writer: FeedWriter,
    definition: feed_pb2.DataStoreDefinition,
    more_hosts: Iterable[str] = (),
    first_number: int = ROOT_NUMBER + 1,
) -> DataStore:
    """Make a DataStore as defined, with an id, a key, hosts and inode numbers of its own; inside a change.

    `more_hosts`: hosts besides the chosen ones. `first_number`: the first inode number that this home uses. Raises:
    Refused.
    """
    withdraw_orphaned_grants(writer)
    salt, key = os.urandom(ID_SALT_BYTES), os.urandom(KEY_BYTES)
    feed_id = store_feed_id(writer.own_member_feed(), salt)
    definition.feed_id, definition.id_salt, definition.key_name = feed_id, salt, key_name_of(key)
    definition.inode_prefix = free_prefix(
        int.from_bytes(key_name_of(feed_id)[:3], "big"), {store.inode_prefix for store in writer.reader.datastores()}
    )
    definition.hosts[:] = sorted({*hosts_for(writer, feed_id, definition.replicas), *more_hosts})
    check_definition(definition)
    wrapping_key = writer.own.wrapping_key.public_key().public_bytes_raw()
    wrap = store_keys.wrap_for(feed_id, key, writer.own_domain, wrapping_key)
    writer.publish(definition, wrap)
    store_keys.keep_key(writer, feed_id, key)
    block = feed_pb2.NumberLease(member_domain=writer.own_domain, first=first_number, count=BLOCK_COUNT)
    writer.append_store(feed_id, feed_pb2.StorePublic(start=writer.store_start()), leases=[block])
    add_numbers(writer, feed_id, range(first_number, first_number + BLOCK_COUNT))
    return writer.reader.store(feed_id)


def own_datastore_at(writer: FeedWriter, path: bytes) -> DataStore:
    """Raises: NotFound."""
    for store in writer.reader.own_datastores():
        if store.path == path:
            return store
    raise NotFound(f"there is no DataStore of yours at {path_text(path)}")


def rename_datastore(writer: FeedWriter, path: bytes, new_path: bytes, *, may_move: bool = False) -> DataStore:
    """Move an own DataStore to another path, with its grants. `may_move` as in `check_free`.

    Raises: NotFound, Refused, Conflict (the path is taken, or the grants would also apply to a DataStore below it).
    """
    check_datastore_path(new_path)
    with writer.database.change():
        store = own_datastore_at(writer, path)
        own = [other for other in writer.reader.own_datastores() if other.feed_id != store.feed_id]
        if any(other.path == new_path for other in own):
            raise Conflict(
                f"{path_text(new_path)} is a DataStore of yours already",
                f"give that one another path first: collective datastore rename {quote(new_path)} NEW_PATH",
            )
        check_free(writer, new_path, may_move=may_move)
        definition = definition_of(writer, store.feed_id)
        definition.path = new_path
        if MADE_AT not in definition.metadata:
            definition.metadata[MADE_AT] = path_text(path)
        elif not store.is_deleted and path_text(path) not in (former := former_paths(store)):
            definition.metadata[WAS_AT] = "\n".join([*former[1:], path_text(path)][-MOST_FORMER_PATHS:])
        moved = replace(store, path=new_path)
        _check_no_invite_leaks(writer, store, new_path)
        withdraw_orphaned_grants(writer)  # stale grants at the new path
        writer.publish(*grants_following(writer, store, moved), definition)
        withdraw_orphaned_grants(writer, were_moved=True)  # grants above the old path that covered no other DataStore
        return writer.reader.store(store.feed_id)


def former_paths(store: DataStore) -> list[str]:
    """Where it stood before it was renamed or deleted, the first path first."""
    return [*filter(None, [store.metadata.get(MADE_AT, ""), *store.metadata.get(WAS_AT, "").split("\n")])]


def _check_no_invite_leaks(writer: FeedWriter, store: DataStore, new_path: bytes) -> None:
    """An invite's grants are written at the path that the DataStore has by then, and would also apply to the DataStores
    below it. Raises: Conflict."""
    below = [one.path for one in live_datastores(writer) if path_covers(new_path, one.path)]
    opened = [path for path in below if not path_covers(store.path_before, path)]
    if opened and is_promised(writer, store):
        raise Conflict(
            f"who joins with an invite to {path_text(store.path)} would get rights in {path_text(opened[0])} too",
            "wait until it is used and confirmed, or revoke it: collective federation invite list",
        )


def check_free(writer: FeedWriter, path: bytes, *, may_move: bool) -> None:
    """Check that a new DataStore at this path would hide nothing.

    Raises: Conflict; without `may_move` also if this home would have to show others' DataStores at another path.
    """
    moved = moved_aside(writer, path)
    if moved and not may_move:
        places = ", ".join(
            f"{path_text(old)} of {member_identity(owner)} as {path_text(new)}" for owner, old, new in moved
        )
        raise Conflict(
            f"{path_text(path)} is in use: this home would from then on show {places}",
            "to have both, add --yes; at other homes nothing moves",
        )
    existing = None
    with suppress(Refused):  # hiding a path that this home cannot read does no harm
        existing, above = writer.reader.tree.find(path), path
        while existing is None and (above := above.rpartition(b"/")[0]):
            if (node := writer.reader.tree.find(above)) is not None and not node.is_directory:
                raise Conflict(f"{path_text(above)} is a file", "choose another path")
    if existing is None or existing.store_id is None or (moved and existing.number == ROOT_NUMBER):
        return
    store = writer.reader.store(existing.store_id)
    if existing.number == ROOT_NUMBER:
        raise Conflict(f"{path_text(path)} is a DataStore of {member_identity(store.owner)}", "choose another path")
    hint = "choose another path"
    if store.owner == writer.own_domain:
        hint = "move it away first"
        if existing.is_directory:
            command = f"collective datastore create {quote(path)} --from-folder"
            hint = f"move it away, or choose another path; to make that folder itself a DataStore: {command}"
    what = "a folder" if existing.is_directory else "a file"
    raise Conflict(f"{path_text(path)} is {what} of {path_text(writer.reader.tree.shown_path(store))} already", hint)


def moved_aside(writer: FeedWriter, path: bytes) -> list[tuple[str, bytes, bytes]]:
    """(owner, path, new path) of others' DataStores that give way at this home when an own one stands at a path."""
    return [
        (store.owner, store.path, marked(store.path, b"@" + store.owner.encode()))
        for store in writer.reader.datastores()
        if store.owner != writer.own_domain
        and not store.is_hidden
        and path_covers(path, store.path)
        and writer.reader.tree.shown_path(store) == store.path
    ]


def hosts_for(writer: FeedWriter, feed_id: bytes, replicas: int) -> list[str]:
    """The hosts of a DataStore. Only hosts get copies, so members with free space come first; the others can still
    relay the feed.

    A host that is gone stays one, since it may return, and the next member is added.
    """
    left_out = {writer.own_domain, *awaiting_confirmation(writer.reader)}
    hosts = _best_hosts(writer, feed_id, replicas, left_out)
    if hosts & writer.gone_members:
        hosts |= _best_hosts(writer, feed_id, replicas, left_out | writer.gone_members)
    return sorted(hosts)


def _best_hosts(writer: FeedWriter, feed_id: bytes, replicas: int, left_out: set[str]) -> set[str]:
    others = [member for member in writer.reader.active_members().values() if member.domain not in left_out]
    wanted = len(writer.choose_hosts(feed_id, replicas, [member.domain for member in others]))
    use = {member.domain: _host_score(writer, member) for member in others}
    hosts: list[str] = []
    for best in sorted(set(use.values()), reverse=True):
        alike = [domain for domain, found in use.items() if found == best]
        most = min(wanted, max(MIN_HOSTS, replicas)) if hosts else wanted
        hosts += writer.choose_hosts(feed_id, replicas, alike)[: max(0, most - len(hosts))]
    return set(hosts)


def _host_score(writer: FeedWriter, member: Member) -> int:
    """3: has free space for copies; 2: is full; 1: has no storage for others; 0: has never connected."""
    if member.record is None:
        return 0
    offered = min(member.record.pledge_bytes, sum(node.capacity_bytes for node in member.record.nodes))
    if not offered:
        return 1
    return 3 if offered_by(writer.reader, member) > offered * (1 - FULL_SHARE) else 2


def definition_of(writer: FeedWriter, store_id: bytes) -> feed_pb2.DataStoreDefinition:
    """The latest definition that the owner signed."""
    raw = writer.database.value("SELECT definition FROM datastores WHERE feed_id = ?", store_id)
    return writer.database.decode(feed_pb2.DataStoreDefinition, raw)


def limits_with(
    writer: FeedWriter, store: DataStore, settings: control_pb2.CreateDataStoreRequest
) -> control_pb2.DataStoreLimits:
    """The limits that would count with these settings: their defaults depend on the strategy."""
    definition = definition_of(writer, store.feed_id)
    _apply_settings(definition, settings)
    return limits_of(definition)


def _apply_settings(definition: feed_pb2.DataStoreDefinition, settings: control_pb2.CreateDataStoreRequest) -> None:
    """Set what is given; the rest stays. An empty value removes a key of the metadata."""
    keep_seconds = limits_of(definition).keep_seconds
    definition.strategy = settings.strategy or definition.strategy
    if limits_of(definition).keep_seconds < keep_seconds:  # the new strategy's default
        definition.keep_seconds = keep_seconds
    definition.replicas = settings.replicas or definition.replicas
    definition.metadata.update(settings.metadata)
    for key in [key for key, value in definition.metadata.items() if not value]:
        del definition.metadata[key]
    change_limits(definition, settings.limits)


def grant(
    writer: FeedWriter, path: bytes, rights: list[int], subject: str, *, valid_until: int = 0, granted_by: str = ""
) -> feed_pb2.Grant:
    """Give rights in an own DataStore, in a folder of one, or at a path above several.

    READ is given per DataStore, the others on folders too (named encrypted). `valid_until` in milliseconds, 0: no end.
    May be repeated: the same grant by the same giver is made once.

    Raises: Refused (also for a folder with a DataStore in it), NotFound.
    """
    pattern = parse_pattern(subject)
    covered = [store for store in live_datastores(writer) if path_covers(path, store.path)]
    if not rights:
        raise Refused("a grant gives at least one right")
    named, encrypted_folder = path, b""
    if not covered:
        store, encrypted_folder = _encrypted_folder(writer, path, rights)
        covered, path = [store], store.path
    elif (node := writer.reader.tree.find(path, writer.own_domain)) and node.store_id and node.number != ROOT_NUMBER:
        raise Refused(
            f"{path_text(path)} is a folder with the DataStore {path_text(covered[0].path)} in it:"
            " no grant counts in both",
            f"grant in {path_text(covered[0].path)} alone, or first make the folder a DataStore:"
            f" collective datastore create {quote(path)} --from-folder",
        )
    made = feed_pb2.Grant(
        id=os.urandom(ID_BYTES),
        subject=str(pattern),
        feed_id=next((store.feed_id for store in covered if store.path == path), b""),
        path=path,
        sealed_sub_path=encrypted_folder,
        rights=rights,  # type: ignore[arg-type]  # ints of the enum
        valid_until_milliseconds=valid_until,
        granted_by=granted_by,
    )
    check_grant(made)
    asked = made.subject, made.feed_id, named, {*rights}, valid_until, granted_by
    for one in writer.reader.grants(covered[0].feed_id):
        if (one.subject, one.feed_id, one.path, {*one.rights}, one.valid_until_milliseconds, one.granted_by) == asked:
            return one
    writer.publish(made)
    return next(grant for grant in writer.reader.grants(covered[0].feed_id) if grant.id == made.id)


def grant_again(writer: FeedWriter, given: Iterable[feed_pb2.Grant], source: bytes, store: DataStore) -> None:
    """Give a new DataStore the rights of the DataStore or folder at `source`, whose files it took.

    `given`: the grants at, above and below that path, as `Reader.grants` shows them. Raises: as `check_no_rights_leak`.
    """
    key = writer.reader.current_key(store)
    grants = [
        feed_pb2.Grant(
            id=os.urandom(ID_BYTES),
            subject=one.subject,
            feed_id=store.feed_id,
            path=store.path,
            sealed_sub_path=encrypt_sub_path(key, store.feed_id, folder) if folder else b"",
            rights=one.rights,
            valid_until_milliseconds=one.valid_until_milliseconds,
            granted_by=one.granted_by,
        )
        for one in given
        for folder in [one.path[len(source) + 1 :]]
    ]
    check_no_rights_leak(writer, grants, store.path, store.feed_id)
    if grants:
        writer.publish(*grants)


def _encrypted_folder(writer: FeedWriter, path: bytes, rights: list[int]) -> tuple[DataStore, bytes]:
    """The DataStore that a folder lies in, and the folder as a grant names it."""
    inside = [store for store in live_datastores(writer) if path_covers(store.path, path)]
    if not inside:
        raise NotFound(f"there is no DataStore of yours at or below {path_text(path)}")
    store = max(inside, key=lambda one: len(one.path))
    if not writer.reader.tree.resolve(path, writer.own_domain).is_directory:
        raise Refused(f"{path_text(path)} is no folder")
    if feed_pb2.READ in rights:
        raise Refused(
            f"{path_text(path)} is a folder inside {path_text(store.path)}",
            "READ is given per DataStore; make a DataStore of the folder, or grant the whole",
        )
    return store, encrypt_sub_path(writer.reader.current_key(store), store.feed_id, path[len(store.path) :].strip(b"/"))


def maintain(writer: FeedWriter, now: float) -> bool:
    """Background maintenance; whether anything was appended or opened. `now` in seconds since 1970.

    Keys for us are opened; own DataStores get their hosts, a new key when a member lost READ, and missing wraps.
    """
    with writer.database.change():
        now = store_keys.time_for_keys(writer, now)
        changed = store_keys.open_wraps(writer) > 0
        for store_id in writer.applier.unopened_stores():
            changed = writer.applier.open_waiting(store_id) > 0 or changed
        for store in writer.reader.own_datastores():
            if not writer.is_unverified(store.feed_id):
                changed = _maintain_own(writer, store, now) or changed
        may_wrap = writer.may_publish() and rights_refusal(writer) is None
        if may_wrap and (wraps := store_keys.missing_wraps(writer, now)):
            writer.publish(*wraps)
            changed = True
    return changed


def _maintain_own(writer: FeedWriter, store: DataStore, now: float) -> bool:
    if writer.own_feed_is_unverified() or store.is_being_adopted:
        return False
    hosts = hosts_for(writer, store.feed_id, store.replicas)
    hosts = sorted([*hosts, *_hosts_for_deletion(writer, store, hosts)])
    rotate = store_keys.has_lost_a_reader(writer, store, now)
    if list(store.hosts) == hosts and not rotate:
        return False
    definition = definition_of(writer, store.feed_id)
    definition.hosts[:] = hosts
    wraps = []
    if rotate:
        store_keys.note_rotation(writer, now)
        key = os.urandom(KEY_BYTES)
        definition.key_name = store_keys.keep_key(writer, store.feed_id, key)
        for domain, wrapping_key in store_keys.readers_of(writer, store, now):
            wraps.append(store_keys.wrap_for(store.feed_id, key, domain, wrapping_key))
    writer.publish(*wraps, definition)
    return True


def _hosts_for_deletion(writer: FeedWriter, store: DataStore, chosen: list[str]) -> set[str]:
    """Former hosts that have to stay, since only the feed tells them when to delete: they hold or await copies, or may
    have missed the release of their last. Never adds a member, because a host also gets new copies."""
    reader, feed_id = writer.reader, store.feed_id
    others = {*store.hosts}.difference(chosen).intersection(reader.active_domains())
    if not others or not has_versions(writer, feed_id):
        return set()
    placed = copy_totals(reader, "domain", store_id=feed_id)
    current = reader.holders_of_entry(feed_id, reader.head(feed_id).position())
    return {
        one
        for one in others
        if one in placed or (holds_copies if one in current else has_stated_copies)(writer, feed_id, one)
    }
