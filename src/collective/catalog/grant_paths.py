"""Keeps grants at the paths of their DataStores.

Every release evaluates a grant by its path alone, so a grant that is left behind applies to the next DataStore at that
path. The owner therefore moves grants with ordinary operations, in the transaction that moves their DataStore; a
deletion is a move to a hidden path. DataStores below the old path keep their rights, by grants of their own.
"""

import os
from collections.abc import Iterator, Sequence
from copy import deepcopy
from itertools import product

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, path_text
from collective.catalog.permissions import counts_in, path_covers, rights_text
from collective.catalog.state.validation import ID_BYTES
from collective.core.errors import Conflict
from collective.wire import feed_pb2

GrantChange = feed_pb2.Grant | feed_pb2.GrantWithdrawal


def live_datastores(writer: FeedWriter) -> list[DataStore]:
    """This home's own that are not deleted."""
    return [store for store in writer.reader.own_datastores() if not store.is_deleted]


def grants_following(writer: FeedWriter, store: DataStore, moved: DataStore) -> list[GrantChange]:
    """What to publish when `store` becomes `moved`: the same rights at the new path.

    Raises: as `check_no_rights_leak`.
    """
    others = [one for one in live_datastores(writer) if one.feed_id != store.feed_id]
    changes: list[GrantChange] = []
    following = []
    existing = writer.reader.grants_of(writer.own_domain)
    above = [_terms(one) for one in existing if one.path != moved.path and path_covers(one.path, moved.path)]
    for grant in existing:
        if not counts_in(grant, store.path, store.feed_id):
            continue
        if store.is_deleted and grant.path == store.path and _terms(grant) in above:
            changes.append(feed_pb2.GrantWithdrawal(grant_id=grant.id))  # it would outlast a revocation above
        elif grant.path == store.path:
            changes += _copies_below(grant, others)
            following.append(_copy_for(grant, moved, grant.id))  # same id: a replayed withdrawal still applies
        elif not path_covers(grant.path, moved.path):
            following.append(_copy_for(grant, moved))
    check_no_rights_leak(writer, following, moved.path, store.feed_id)
    return [*changes, *following]


def withdraw_orphaned_grants(writer: FeedWriter, *, were_moved: bool = False) -> bool:
    """Withdraw grants whose DataStore is not at their path, and those above no DataStore; whether there were any.

    Earlier versions left such grants behind, and one can return after a loss. They are not moved to their DataStore:
    the right may have been revoked there. Logs a warning for each, except after a rename (`were_moved`).
    """
    own = writer.reader.own_datastores()
    paths = {store.feed_id: store.path for store in own}
    changes: list[GrantChange] = []
    for grant in writer.reader.grants_of(writer.own_domain):
        has_left = bool(grant.feed_id) and paths.get(grant.feed_id) != grant.path
        if has_left or not any(counts_in(grant, store.path, store.feed_id) for store in own):
            changes += [*_copies_below(grant, own), feed_pb2.GrantWithdrawal(grant_id=grant.id)]
            if not were_moved:
                writer.observer.warning(
                    "grant.withdrawn",
                    subject=grant.subject,
                    rights=rights_text(grant),
                    path=path_text(grant.path),
                    reason="its DataStore was renamed or deleted; grant it anew where it is meant",
                )
    if changes:
        writer.publish(*changes)
    return bool(changes)


def check_no_rights_leak(writer: FeedWriter, arriving: Sequence[feed_pb2.Grant], path: bytes, store_id: bytes) -> None:
    """Grants that move to `path` with a DataStore also apply to all DataStores below that path.

    Raises: Conflict if a subject would gain a right there.
    """
    below = [one for one in live_datastores(writer) if one.feed_id != store_id and path_covers(path, one.path)]
    existing = writer.reader.grants_of(writer.own_domain)
    for grant, store in product(arriving, below):
        held = {
            right
            for one in existing
            if one.subject == grant.subject
            and one.valid_until_milliseconds in (0, grant.valid_until_milliseconds)
            and not one.sealed_sub_path
            and path_covers(one.path, store.path)
            for right in one.rights
        }
        if not grant.sealed_sub_path and not set(grant.rights) <= held:
            inner, outer = path_text(store.path), path_text(path)
            raise Conflict(
                f"{grant.subject} would get rights in {inner} too, which lies below {outer}",
                f"grant them in {inner} first if that is meant; else give that DataStore another path",
            )


def _terms(grant: feed_pb2.Grant) -> tuple[object, ...]:
    return grant.subject, set(grant.rights), grant.valid_until_milliseconds, grant.granted_by, grant.sealed_sub_path


def _copies_below(grant: feed_pb2.Grant, stores: Sequence[DataStore]) -> Iterator[feed_pb2.Grant]:
    """The grant for each outermost DataStore below its path."""
    below = [store for store in stores if store.path != grant.path and counts_in(grant, store.path, store.feed_id)]
    for store in below:
        if not any(outer is not store and path_covers(outer.path, store.path) for outer in below):
            yield _copy_for(grant, store)


def _copy_for(grant: feed_pb2.Grant, store: DataStore, id_: bytes = b"") -> feed_pb2.Grant:
    copy = deepcopy(grant)
    copy.id, copy.path, copy.feed_id = id_ or os.urandom(ID_BYTES), store.path, store.feed_id
    return copy
