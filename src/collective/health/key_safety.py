"""Whether this home can be recovered after the loss of its machine, and which recoveries were requested."""

from collections.abc import Collection, Iterator

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.key_backups import Notice, key_backup, not_handed_over, recovery_notices
from collective.catalog.queries.reader import Reader
from collective.catalog.state.members import NOTICE_STAMP
from collective.core.address import member_identity
from collective.core.sizes import format_count
from collective.health.finding import Finding

SHOWN_SECONDS = 7 * 86_400.0  # how long a recovery notice is shown


def keys_document(writer: FeedWriter, homes: Collection[str], words_checked: float | None) -> dict[str, object]:
    """`homes`: other members that are known to have this home's key backup; times in seconds since 1970."""
    return {
        "set_up": key_backup(writer.reader, writer.own_domain) is not None,
        "homes": list(homes),
        "words_checked_at": words_checked,
    }


def key_notes(writer: FeedWriter, homes: Collection[str]) -> Iterator[Finding]:
    """Notes for a home that could not be recovered from the others. None in recovery mode, when that is unknown."""
    own = writer.own_domain
    if writer.unverified_feeds() or not writer.reader.own_datastores():
        return
    if key_backup(writer.reader, own) is None:
        has_friends = bool(writer.reader.active_members().keys() - {own})
        yield Finding(
            "note",
            "no DataStore survives the loss of its owner's home: its keys lie there alone",
            "`collective recovery setup` shows twelve words that bring it back from a friend's home"
            if has_friends
            else "keep a copy of this home's folder in a safe place (the manual: Backups on friends' disks)",
            "recovery",
        )
    elif not homes:
        yield Finding(
            "note",
            "no other home is known to have the backup of this home's keys yet",
            "it is sent as soon as a friend's home connects",
            "recovery-waits",
        )


def key_findings(reader: Reader, words_checked: float | None, now: float) -> Iterator[Finding]:
    """Friends' homes that were asked for this home's keys since its owner last typed the recovery words."""
    for one in _recent(reader, now):
        notice, asked = one.notice, member_identity(one.asked)
        if notice.member_domain != reader.own_domain or notice.successor:
            continue
        if notice.wall_milliseconds / 1000 <= (words_checked or 0.0):
            continue
        what = "refused, since this home answers" if notice.refused else "gave out a code for it"
        yield Finding(
            "warning",
            f"{asked} was asked to bring this home back on another machine, and {what}",
            f"if it was not you, ask {asked} who it was; new words make stolen ones useless: collective recovery setup."
            " `collective recovery check` ends this warning",
            "recovery-asked",
            one.asked,
        )


def stolen_homes(writer: FeedWriter) -> Iterator[Finding]:
    """Members that are to be removed, since a thief may have their keys. Only the old member can hand the keys
    of its DataStores over, so its removal has to wait for that."""
    there = writer.reader.active_members().keys()
    signs = writer.writes("root", "")
    for one in recovery_notices(writer.reader):
        old, new = member_identity(one.asked), one.notice.successor
        if one.asked != one.notice.member_domain or not {one.asked, new} <= there:  # a member may write any name
            continue
        lacking = not_handed_over(writer.reader, one.asked, new)
        if lacking and (signs or new == writer.own_domain):
            yield Finding(
                "warning",
                f"{member_identity(new)} goes on in place of {old}, and lacks the keys of"
                f" {format_count(lacking, 'DataStore')}",
                f"unless `collective recover --stolen` still runs at {member_identity(new)}, stop the coordinator there"
                f" and type it again. If {old} is removed before, files that only it may read are lost",
                "stolen",
                one.asked,
            )
        elif signs:
            what = f"the home of {old} was stolen, and {member_identity(new)} goes on in its place"
            mend = f"if that is so, shut the thief out: collective federation remove {one.asked}"
            yield Finding("warning", what, mend, "stolen", one.asked)
        elif new == writer.own_domain:
            signer = member_identity(writer.reader.root_state().signer or "")
            yield Finding(
                "note",
                f"the DataStores of {old} are yours when that member is removed",
                f"ask {signer or 'the admitting home'} for it: collective federation remove {one.asked}",
                "stolen",
                one.asked,
            )


def other_homes_notes(reader: Reader, now: float) -> Iterator[Finding]:
    """Other members' homes that are being brought back."""
    others = reader.active_members().keys() - {reader.own_domain}
    for one in _recent(reader, now):
        if one.notice.member_domain in others - {one.asked} and not one.notice.refused:
            lost = member_identity(one.notice.member_domain)
            yield Finding(
                "note",
                f"{member_identity(one.asked)} helps {lost} to bring a lost home back",
                f"if you can reach {lost}, ask whether that is so",
                "recovery-allowed",
                one.notice.member_domain,
            )


def reported_lost(reader: Reader, now: float) -> Iterator[str]:
    """Members that have signed nothing since a friend made a recovery code for them: the copies that they stated were
    on the lost disks."""
    query = "SELECT 1 FROM members JOIN feeds USING (feed_id) JOIN meta ON key = ? WHERE domain = ? AND lamport < value"
    for one in _recent(reader, now):
        member = one.notice.member_domain
        if not one.notice.refused and reader.database.has(query, NOTICE_STAMP.format(one.asked, member), member):
            yield member


def _recent(reader: Reader, now: float) -> Iterator[Notice]:
    for one in recovery_notices(reader):
        if now - one.notice.wall_milliseconds / 1000 < SHOWN_SECONDS:
            yield one
