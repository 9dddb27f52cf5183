"""Revokes rights, passes them on, and explains why a member has one.

A member with SHARE may pass on READ, WRITE and DELETE that it has itself, to single members. The owner records that as
its own grant, with the giver's name, and withdraws it when the giver has lost the right or SHARE. SHARE itself cannot
be passed on: two members could otherwise keep each other's access alive.
"""

import os
from collections.abc import Container, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from itertools import product

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.grant_paths import GrantChange, withdraw_orphaned_grants
from collective.catalog.invites import give_promised, invites_of
from collective.catalog.models import DataStore, path_text
from collective.catalog.permissions import has_expired, path_covers
from collective.catalog.queries.former_folders import FormerFolder, former_places
from collective.catalog.queries.reader import Reader
from collective.catalog.state.validation import ID_BYTES
from collective.core.address import FederatedAddress, member_domain, member_identity, parse_address, parse_pattern
from collective.core.errors import NotFound, Refused
from collective.core.printable import quote
from collective.wire import feed_pb2

SHARED = frozenset({feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE})
LIST_INVITES = "collective federation invite list"
Grants = Sequence[feed_pb2.Grant]


@dataclass(frozen=True)
class Revocation:
    """A request to revoke rights (none named: all) that were granted to exactly this subject at exactly this path.
    `giver` limits it to what that member passed on.

    It also covers deleted DataStores at or below the path, since an undelete would restore their grants. If the owner
    revokes one member's right in a whole DataStore, that member's grants in DataStores below the path go too.
    """

    owner: str
    path: bytes
    rights: Sequence[int]
    subject: str
    giver: str = ""

    def plan(self, reader: Reader, now: float) -> tuple[list[feed_pb2.Grant], list[GrantChange]]:
        """The grants with the rights that are taken, and what to publish. Raises: NotFound (nothing like that was
        granted), Refused (another grant gives the same right: it is named)."""
        pattern = str(parse_pattern(self.subject))
        stores = [store for store in reader.datastores() if store.owner == self.owner]
        paths_before = {store.path: store.path_before for store in stores if store.is_deleted}
        theirs = [
            (paths_before.get(grant.path) or _shown_path(reader, grant), grant)
            for grant in reader.grants_of(self.owner)
            if grant.subject == pattern
            and (not self.giver or (grant.granted_by and parse_address(grant.granted_by).domain == self.giver))
        ]
        asked = set(self.rights or feed_pb2.Right.values())
        is_checked = not self.giver and "*" not in pattern
        whole = [one for path, one in theirs if is_checked and path == self.path and not one.sealed_sub_path]
        below = asked & {right for one in whole for right in one.rights}
        withdrawn: list[feed_pb2.Grant] = []
        changes: list[GrantChange] = []
        for path, grant in theirs:
            if path == self.path or (grant.path in paths_before and path_covers(self.path, path)):
                taken = asked.intersection(grant.rights)
            elif path_covers(self.path, path) and not grant.sealed_sub_path:
                taken = below.intersection(grant.rights)
            else:
                continue
            if taken:
                withdrawn.append(_with_rights(grant, grant.id, grant.rights if path == self.path else taken))
                changes.append(feed_pb2.GrantWithdrawal(grant_id=grant.id))
                if kept := set(grant.rights) - taken:
                    changes.append(_with_rights(grant, os.urandom(ID_BYTES), kept))
        if not withdrawn:
            raise NotFound(
                f"{pattern} was granted nothing like that in {path_text(self.path)}",
                "`collective datastore show` lists the grants of a DataStore; one to `*` may still give the right",
            )
        if is_checked:
            for _, reason in self._kept(reader, withdrawn, self._left(reader, withdrawn, changes), now):
                raise Refused(
                    f"nothing was taken back, since {pattern} would keep that right: {reason}",
                    "take that grant back first, or name only the other rights, such as write,delete,share",
                )
        return withdrawn, changes

    def notes(self, reader: Reader, now: float) -> list[str]:
        """Who keeps access by another grant, also by one of a removed member whose DataStore was adopted. Call it
        before the revocation. Raises: as `plan`."""
        withdrawn, changes = self.plan(reader, now)
        left = self._left(reader, withdrawn, changes)
        lapsed = _lapsed_shares(reader, self.owner, left, now)
        kept = self._kept(reader, withdrawn, [grant for grant in left if grant not in lapsed], now)
        notes = [f"{member_identity(domain)} keeps a right by another grant: {reason}" for domain, reason in kept]
        notes += self._side_effects(reader, withdrawn, left, lapsed, now)
        is_read = not self.rights or feed_pb2.READ in self.rights
        paths = [grant.path for grant in withdrawn if is_read and feed_pb2.READ in grant.rights]
        if not self.giver:
            notes += self._former_folders(reader, paths, [grant for grant in left if grant not in lapsed], now)
        for old in (store for store in reader.datastores() if store.is_orphaned):
            deciding = reader.successors(old, feed_pb2.READ, feed_pb2.DELETE)
            outdated = sorted(reader.outdated_members())
            serving = ", ".join(member_identity(one) for one in outdated if _has_held(reader, old, one))
            for new in reader.successors(old, feed_pb2.READ):
                if new.owner != self.owner or not any(path_covers(at, new.path) for at in paths):
                    continue
                if new not in deciding or serving:
                    where = (
                        f"{serving}, until Collective is updated there"
                        if new in deciding
                        else "other homes that hold copies"
                    )
                    notes.append(
                        f"members with a read grant of {member_identity(old.owner)} can still fetch what"
                        f" {path_text(new.path)} had before its adoption, from {where}"
                    )
        return list(dict.fromkeys(notes))

    def _former_folders(self, reader: Reader, paths: Sequence[bytes], left: Grants, now: float) -> Iterator[str]:
        """Who loses READ at these paths, and still reads the trash of the DataStore that one was made from."""
        pattern = parse_pattern(self.subject)
        members = (FederatedAddress("coord", domain) for domain in sorted(reader.active_domains() - {self.owner}))
        subjects = [one for one in members if pattern.includes(one, reader.federation_domain())]
        for store in reader.datastores():
            if store.owner != self.owner or not any(path_covers(at, store.path) for at in paths):
                continue
            for old, path in former_places(reader, store, b""):
                may_read = partial(reader.judge, left, right=feed_pb2.READ, store=old.store, now=now)
                readers = [member_identity(one.domain) for one in subjects if may_read(one).allowed]
                if readers and not old.store.is_deleted and old.has_history(reader, path):
                    yield (
                        f"{', '.join(readers)} can still fetch the files that {path_text(store.path)} was made of, from"
                        f" the trash of {path_text(old.store.path)}. {_ending_remedy(reader, store, old, path)}"
                    )

    def _side_effects(
        self, reader: Reader, withdrawn: Grants, left: Grants, lapsed: Grants, now: float
    ) -> Iterator[str]:
        """Grants that stay below the path, grants that end with these, and invites that would give the rights anew."""
        if self.giver:  # the names of folders are for the DataStore's readers
            left, lapsed = ([one for one in grants if not one.sealed_sub_path] for grants in (left, lapsed))
        below = [one for one in left if one not in lapsed and _shown_path(reader, one).startswith(self.path + b"/")]
        for grant in withdrawn:
            taken = _with_rights(grant, grant.id, self.rights or grant.rights)
            yield from (f"another grant stays: {line}" for line in overlapping(reader, taken, below, now))
        before = _lapsed_shares(reader, self.owner, reader.grants_of(self.owner), now) if lapsed else []
        for grant in lapsed:
            if grant not in before:
                yield f"this ends too, since it was passed on: {_described(reader, grant)}"
        for found in invites_of(reader, self.owner) if "*" not in self.subject else ():
            if found.terms.for_domain == member_domain(self.subject) and found.state(now * 1000) == "open":
                for path in (one.path for one in found.terms.grants if _are_nested(one.path, self.path)):
                    yield f"an open invite gives that member rights in {path_text(path)}: {LIST_INVITES}"

    def _left(
        self, reader: Reader, withdrawn: Sequence[feed_pb2.Grant], changes: Sequence[GrantChange]
    ) -> list[feed_pb2.Grant]:
        """The owner's grants after the changes."""
        gone, grants = {grant.id for grant in withdrawn}, (*reader.grants_of(self.owner), *changes)
        return [one for one in grants if isinstance(one, feed_pb2.Grant) and one.id not in gone]

    def _kept(
        self, reader: Reader, withdrawn: Sequence[feed_pb2.Grant], left: Sequence[feed_pb2.Grant], now: float
    ) -> Iterator[tuple[str, str]]:
        """Each member that would keep a withdrawn right, with the grant among those `left` that gives it."""
        pattern, is_pattern = parse_pattern(self.subject), "*" in self.subject
        domains = sorted(reader.active_members().keys() - {self.owner}) if is_pattern else [member_domain(str(pattern))]
        for grant, store, domain in product(withdrawn, reader.datastores(), domains):
            if store.owner != self.owner or not path_covers(grant.path, store.path):
                continue
            encrypted, subject = grant.sealed_sub_path, FederatedAddress("coord", domain)
            folder = reader.decrypt_sub_path(store.feed_id, encrypted) if encrypted else b""
            if folder is None or (is_pattern and not pattern.includes(subject, reader.federation_domain())):
                continue
            for right in grant.rights:
                verdict = reader.judge(left, subject, right, store, folder, now=now)
                if verdict.allowed and (not self.rights or right in self.rights):
                    yield domain, verdict.reason


def _ending_remedy(reader: Reader, store: DataStore, old: FormerFolder, inside: bytes) -> str:
    """How to delete what a former folder keeps of a DataStore's files, at the path `inside` it."""
    if old.store.limits.append_only:
        return "That one is append-only, so they stay until they expire"
    path, first = store.path, ""
    if store.limits.append_only:
        path = b"/".join(filter(None, [old.store.path, old.path(reader), inside]))
        if in_the_way := _datastores_in_the_way(reader, old.store, path):
            first = f"First rename {' and '.join(in_the_way)} to a path elsewhere, and afterwards back. "
    return (
        f"{first}This deletes them there, and all earlier versions and removed files of {path_text(path)}:"
        f" collective trash empty {quote(path)} --versions"
    )


def _datastores_in_the_way(reader: Reader, old: DataStore, path: bytes) -> list[str]:
    """The paths of the nested DataStores that keep `trash empty` from reaching a path of `old`, the innermost first."""
    nested = (one for one in reader.own_datastores() if one.path.startswith(old.path + b"/"))
    found = []
    for store in sorted((one for one in nested if path_covers(one.path, path)), key=lambda one: -len(one.path)):
        made_from = {folder.store.feed_id for folder, _ in former_places(reader, store, b"")}
        if old.feed_id in made_from and not store.limits.append_only:
            break
        found.append(path_text(store.path))
    return found


def revoke(
    writer: FeedWriter, path: bytes, rights: Sequence[int], subject: str, *, giver: str = "", now: float
) -> list[feed_pb2.Grant]:
    """Carry out a `Revocation` at this home; the grants that it withdrew. Raises: as its `plan`."""
    with writer.database.change():
        withdrawn, changes = Revocation(writer.own_domain, path, rights, subject, giver).plan(writer.reader, now)
        writer.publish(*changes)
        return withdrawn


def shorten_to(writer: FeedWriter, made: feed_pb2.Grant) -> bool:
    """Take a new grant's rights out of the longer grants that the same member gave to that subject at that path, so
    that they end with it. `made` as `Reader.grants` shows it. Returns whether there were any."""

    def key(grant: feed_pb2.Grant) -> tuple[str, bytes, str]:
        giver = parse_address(grant.granted_by).domain if grant.granted_by else writer.own_domain
        return grant.subject, _shown_path(writer.reader, grant), giver

    changes: list[GrantChange] = []
    for grant in writer.reader.grants_of(writer.own_domain) if made.valid_until_milliseconds else ():
        is_longer = not 0 < grant.valid_until_milliseconds <= made.valid_until_milliseconds
        if is_longer and key(grant) == key(made) and {*grant.rights} & {*made.rights}:
            changes.append(feed_pb2.GrantWithdrawal(grant_id=grant.id))
            if kept := {*grant.rights} - {*made.rights}:
                changes.append(_with_rights(grant, os.urandom(ID_BYTES), kept))
    if changes:
        writer.publish(*changes)
    return bool(changes)


def overlapping(reader: Reader, grant: feed_pb2.Grant, others: Grants, at: float) -> Iterator[str]:
    """Describe those of the `others` that give one of a grant's subjects one of its rights, above or below its path.
    `at` in seconds since 1970."""
    federation_domain, path = reader.federation_domain(), _shown_path(reader, grant)
    members = [FederatedAddress("coord", domain) for domain in reader.active_members()]
    subjects = [one for one in members if parse_pattern(grant.subject).includes(one, federation_domain)]
    for other in others:
        common, pattern = _with_rights(other, other.id, grant.rights), parse_pattern(other.subject)
        is_theirs = other.subject == grant.subject or any(pattern.includes(one, federation_domain) for one in subjects)
        if common.rights and is_theirs and not has_expired(other, at) and _are_nested(path, _shown_path(reader, other)):
            yield _described(reader, common)


def _are_nested(one: bytes, other: bytes) -> bool:
    return bool(one and other) and (path_covers(one, other) or path_covers(other, one))


def _described(reader: Reader, grant: feed_pb2.Grant) -> str:
    rights = ", ".join(map(feed_pb2.Right.Name, grant.rights))
    path, store = _shown_path(reader, grant), reader.find_store(grant.feed_id)
    if store and path_covers(store.path, path):  # a deleted one stands at a hidden path
        path = store.path_before + path[len(store.path) :]
    return f"{grant.subject} may {rights} in {path_text(path)}"


def _has_held(reader: Reader, store: DataStore, member: str) -> bool:
    """Whether a member was ever to hold a version of a DataStore. Version 0.1.0 keeps what an adoption released."""
    query = "SELECT 1 FROM placements WHERE feed_id = ? AND domain = ? LIMIT 1"
    return reader.database.has(query, store.feed_id, member)


def _with_rights(grant: feed_pb2.Grant, id_: bytes, rights: Container[int]) -> feed_pb2.Grant:
    copy = deepcopy(grant)
    copy.id, copy.rights[:] = id_, [right for right in grant.rights if right in rights]
    return copy


def check_may_share(
    writer: FeedWriter, path: bytes, rights: Sequence[int], subject: str, giver: FederatedAddress, now: float
) -> None:
    """Whether a member may pass rights on in an own DataStore. Raises: Refused."""
    store, inside = writer.reader.tree.datastore_at(path, writer.own_domain)
    if not writer.reader.may(giver, feed_pb2.SHARE, store.feed_id, inside, now=now).allowed:
        raise Refused("you may not pass on rights there", "its owner can grant SHARE")
    if inside and any(path_covers(path, one.path) for one in writer.reader.own_datastores()):
        raise Refused("rights are not passed on at a folder with DataStores in it", "name each of those DataStores")
    if "*" in subject:
        raise Refused("shared rights go to single members, not to patterns", "name the member: bob@media.collective")
    for right in rights:
        if right not in SHARED:
            raise Refused("SHARE cannot be passed on", "its owner can grant it")
        if not writer.reader.may(giver, right, store.feed_id, inside, now=now).allowed:
            name = feed_pb2.Right.Name(feed_pb2.Right.ValueType(right))
            raise Refused(f"you do not have {name} there yourself", "only what one has can be passed on")
    if member_domain(subject) not in writer.reader.active_members():
        raise Refused(f"{subject} is no member", "`collective federation members` lists them")


def maintain_grants(writer: FeedWriter, now: float) -> bool:
    """Give what invites promised, withdraw what lost its DataStore or its giver; whether there was anything."""
    if not writer.may_publish():
        return False
    return any([give_promised(writer), withdraw_orphaned_grants(writer), _withdraw_lapsed_shares(writer, now)])


def _withdraw_lapsed_shares(writer: FeedWriter, now: float) -> bool:
    """Withdraw what members passed on and may not any more; whether there was anything.

    Where a giver's own right had an end, what was passed on gets the same one instead: this clock may be wrong.
    """
    changes: list[GrantChange] = []
    grants = writer.reader.grants_of(writer.own_domain)
    ends = {grant.valid_until_milliseconds for grant in grants} - {0}
    lapsed = cache(lambda at: _lapsed_shares(writer.reader, writer.own_domain, grants, at))
    # all are judged before one is changed
    last_ends = [
        (grant, max((end for end in ends if grant not in lapsed(end / 1000 - 1)), default=0)) for grant in lapsed(now)
    ]
    for grant, end in last_ends:
        if not end:
            changes.append(feed_pb2.GrantWithdrawal(grant_id=grant.id))
        elif not 0 < grant.valid_until_milliseconds <= end:
            grant.valid_until_milliseconds = end
            changes.append(grant)
    if changes:
        writer.publish(*changes)
    return bool(changes)


def _lapsed_shares(reader: Reader, owner: str, grants: Sequence[feed_pb2.Grant], now: float) -> list[feed_pb2.Grant]:
    """Passed-on grants that no chain of givers connects with the owner's own grants, such as one that a member gave
    itself."""
    lapsed = {one.id: one for one in grants if one.granted_by and parse_address(one.granted_by).domain != owner}
    valid = [one for one in grants if one.id not in lapsed]
    while found := [one for one in lapsed.values() if _may_pass_on(reader, owner, valid, one, now)]:
        valid += [lapsed.pop(one.id) for one in found]
    return list(lapsed.values())


def _may_pass_on(
    reader: Reader, owner: str, valid: Sequence[feed_pb2.Grant], grant: feed_pb2.Grant, now: float
) -> bool:
    """Whether the giver of a grant has SHARE and its rights, where that counts, by the `valid` grants."""
    giver = parse_address(grant.granted_by)
    store = reader.find_store(grant.feed_id)
    if store is None or store.owner != owner or giver.domain in reader.removed_members():
        return False
    folder = reader.decrypt_sub_path(grant.feed_id, grant.sealed_sub_path) if grant.sealed_sub_path else b""
    return all(
        reader.judge(valid, giver, right, store, folder or b"", now=now).allowed
        for right in (feed_pb2.SHARE, *grant.rights)
    )


def _shown_path(reader: Reader, grant: feed_pb2.Grant) -> bytes:
    """The path as it was granted; of a folder inside a DataStore, where that stands now."""
    if not grant.sealed_sub_path:
        return grant.path
    folder = reader.decrypt_sub_path(grant.feed_id, grant.sealed_sub_path)
    return reader.store(grant.feed_id).path + b"/" + folder if folder else b""
