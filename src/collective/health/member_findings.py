"""Members that need something of this home's owner, and the home that admits members."""

import datetime
import math
from collections.abc import Iterable, Mapping

from collective.catalog import Reader
from collective.catalog.feeds.store_keys import members_without_key
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.invites import unconfirmed_members
from collective.core.address import member_identity
from collective.core.sizes import format_span
from collective.health.finding import Finding

ROOT_SILENT_SECONDS = 30 * 86400.0
ROOT_ENDS_SECONDS = 365 * 86400.0  # it should have been renewed when 30 months were left
UPDATE_SECONDS = 90 * 86400.0  # before a home of an earlier version stops


def removal_words(reader: Reader, domain: str) -> str:
    """The command that removes a member, with where to type it unless that is here."""
    signer = reader.root_state().signer
    where = "" if signer == reader.own_domain else " at the home that admits members"
    if where and signer and signer != domain:
        where += f" ({member_identity(signer)})"
    return f"collective federation remove {domain}{where}"


def access_findings(writer: FeedWriter) -> Iterable[Finding]:
    """Members that can read nothing here: without a usable key on their member record, or not confirmed after an
    invite."""
    for domain in members_without_key(writer):
        yield Finding(
            "warning",
            f"{member_identity(domain)} has no usable key in its member record, and can read no DataStore of yours",
            "tell its owner: its program is broken, or not the one it should be",
            "member-without-key",
            domain,
        )
    for domain in dict.fromkeys(domain for _, domain in unconfirmed_members(writer.reader)):
        yield Finding(
            "warning",
            f"{member_identity(domain)} joined and waits for access to your files",
            f"is it who you invited? collective federation invite confirm {domain};"
            f" if not: {removal_words(writer.reader, domain)}",
            "member-unconfirmed",
            domain,
        )


def may_take_over(reader: Reader) -> list[str]:
    """The members that have the root key and do not admit members now: the deputies, and the founder."""
    state = reader.root_state()
    founder = [member.domain for member in reader.members()[:1] if not member.removed]
    return sorted({*state.deputies, *founder} - {state.signer})


def authority_findings(
    reader: Reader,
    missed_seconds: Mapping[str, float],
    outdated: Mapping[str, float],
    now: float,
    root_ends: float = math.inf,
) -> Iterable[Finding]:
    """`missed_seconds`: how long members did not answer while others did; `outdated`: when the CA of members ends whose
    version does not renew it, in seconds since 1970 like `now` and `root_ends`."""
    signer, what = reader.root_state().signer, ""
    if signer != reader.own_domain and 0 < root_ends - now < ROOT_ENDS_SECONDS:
        what = f"has not renewed the root certificate: in {format_span(root_ends - now)} all homes stop working"
    elif missed_seconds.get(signer, 0.0) >= ROOT_SILENT_SECONDS:
        what = "was silent for a month"
    if what:
        mend = "no deputy is there; its owner runs collective recover, or you move the files to a new federation"
        present = (one for one in may_take_over(reader) if missed_seconds.get(one, 0.0) < ROOT_SILENT_SECONDS)
        if deputies := " or ".join(map(member_identity, present)):
            mend = f"collective federation take-over, at the home of {deputies}"
        yield Finding(
            "warning",
            f"{member_identity(signer)}'s home, which admits members, {what}",
            f"have it started and updated; if it is gone for good: {mend}",
            "root-home-silent",
            signer,
        )
    for domain, ends in outdated.items():
        day = datetime.datetime.fromtimestamp(ends, datetime.UTC).date()
        yield Finding(
            "warning" if ends - now < UPDATE_SECONDS else "note",
            f"{domain} stops working on {day}: its version does not renew its certificates",
            "update Collective there",
            "member-outdated",
            domain,
        )
