"""Decides whether a subject has a right at a path, by the grants in the owner's feed.

A grant gives rights at its path and below. There are no deny rules; what no grant allows is refused. The owner's own
components hold all rights. Only grants in the owner's own feed count, and only until they end, by the clock of
the home that judges.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from collective.core.address import FederatedAddress, parse_pattern
from collective.core.errors import Refused
from collective.wire import feed_pb2


@dataclass(frozen=True)
class Verdict:
    """`allowed`, and why or why not, in words for people."""

    allowed: bool
    reason: str


def has_expired(grant: feed_pb2.Grant, now: float) -> bool:
    """`now` in seconds since 1970."""
    return 0 < grant.valid_until_milliseconds <= now * 1000


def path_covers(path: bytes, below: bytes) -> bool:
    """Whether `below` is the path or lies under it."""
    return below == path or below.startswith(path.rstrip(b"/") + b"/")


def counts_in(grant: feed_pb2.Grant, store_path: bytes, store_id: bytes) -> bool:
    """Whether a grant is for a DataStore or one of its folders. One on a folder is for no DataStore inside."""
    return path_covers(grant.path, store_path) and (not grant.sealed_sub_path or grant.feed_id == store_id)


def judge(
    grants: Iterable[feed_pb2.Grant],
    *,
    owner: str,
    store_path: bytes,
    subject: FederatedAddress,
    right: int,
    now: float,
    removed: bool = False,
    sub_path: bytes | None = b"",
    decrypt_sub_path: Callable[[bytes], bytes | None] = lambda encrypted: None,
    federation_domain: str = "",
) -> Verdict:
    """The verdict over the owner's grants for a path `sub_path` inside a DataStore; None: anywhere in it. `now` in
    seconds since 1970.

    `*@` and the federation's domain means every member, those with domains of their own included.

    A grant on a folder inside names it encrypted; `decrypt_sub_path` opens that where the DataStore's key is. Where it
    cannot be opened the grant gives nothing.
    """
    name = feed_pb2.Right.Name(right)  # type: ignore[arg-type]  # any int of the enum
    if removed:
        return Verdict(False, f"{subject.domain} was removed from the federation")
    if subject.domain == owner:
        return Verdict(True, "the owner holds all rights")
    ended = False
    for grant in grants:
        if right not in grant.rights or not path_covers(grant.path, store_path):
            continue
        where = grant.path
        if grant.sealed_sub_path:
            folder = decrypt_sub_path(grant.sealed_sub_path)
            if folder is None or not (sub_path is None or path_covers(folder, sub_path)):
                continue
            where += b"/" + folder
        try:
            matches = parse_pattern(grant.subject).includes(subject, federation_domain)
        except Refused:
            continue  # a pattern of a later version gives nothing
        if not matches:
            continue
        if has_expired(grant, now):
            ended = True
            continue
        return Verdict(True, f"{grant.subject} may {name} in {where.decode(errors='backslashreplace')}")
    if ended:
        return Verdict(False, f"the grant of {name} to {subject} has ended")
    return Verdict(False, f"{name} was not granted to {subject}")


def rights_text(grant: feed_pb2.Grant) -> str:
    """`read, write`."""
    return ", ".join(feed_pb2.Right.Name(right).lower() for right in grant.rights)
