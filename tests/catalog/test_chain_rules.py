"""The form of an entry and its place in a chain. Each refused case differs in one field from one that is accepted."""

from dataclasses import replace

import pytest

from collective.catalog.entries.chain_rules import EntryAction, FeedState, Fork, Gap, judge
from collective.catalog.entries.entry import MAX_ENTRY_BYTES, MAX_LAMPORT, MAX_SEQ, build_entry, parse_entry
from collective.core.errors import Corrupt, Misconfigured, Refused
from collective.identity import generate_signing_key
from collective.wire import feed_pb2

EPOCH, OTHER_EPOCH, HASH, OTHER_HASH = b"e" * 16, b"o" * 16, b"h" * 32, b"o" * 32
HEAD = FeedState(epoch_number=2, epoch_id=EPOCH, seq=5, hash=HASH, lamport=10)
NEW_EPOCH = {"epoch_number": 3, "epoch_id": OTHER_EPOCH}
FIRST = {"epoch_number": 1, "seq": 1, "previous_hash": b""}


def next_entry(public_part=b"body"):
    key = generate_signing_key()
    return build_entry(
        key, HEAD.position(), feed_id=bytes(32), lamport=11, wall_milliseconds=0, public_part=public_part
    )


def changed(message, **fields):
    return type(message)(**{field.name: value for field, value in message.ListFields()} | fields)


def judged(head, header, base=None, existing=None):
    """`header`: how the entry differs from the next after HEAD. `base`: how its epoch's base differs from HEAD."""
    entry = next_entry()
    start = None if base is None else feed_pb2.EpochStart(base=changed(HEAD.position(), **base))
    return judge(head, replace(entry, header=changed(entry.header, **header)), start, existing)


@pytest.mark.parametrize(
    ("header", "envelope", "reason"),
    [
        ({"feed_id": bytes(31)}, {}, "header is broken"),
        ({"epoch_id": bytes(17)}, {}, "header is broken"),
        ({"seq": 0}, {}, "header is broken"),
        ({"seq": MAX_SEQ + 1}, {}, "header is broken"),
        ({"epoch_number": 0}, {}, "header is broken"),
        ({"lamport": MAX_LAMPORT + 1}, {}, "header is broken"),
        ({"salt": b"s", "key_name": b"k"}, {}, "disagree"),
        ({"salt": b"s"}, {"sealed_part": b"secret"}, "disagree"),
        ({}, {"public_part": b"another"}, "not the one its header names"),
        ({}, {"signature": bytes(MAX_ENTRY_BYTES)}, "larger than any can be"),
    ],
)
def test_an_entry_of_a_wrong_form_is_refused(header, envelope, reason):
    entry = next_entry()
    header_bytes = changed(entry.header, **header).SerializeToString()
    raw = changed(feed_pb2.Entry.FromString(entry.raw), header=header_bytes, **envelope).SerializeToString()
    with pytest.raises(Corrupt, match=reason):
        parse_entry(raw)


def test_an_entry_has_one_encoding():
    """The signature does not cover the envelope, so whoever passes an entry on could pad it."""
    entry = next_entry()
    assert parse_entry(entry.raw) == entry
    with pytest.raises(Corrupt, match="more than an entry"):
        parse_entry(entry.raw + entry.raw)


def test_an_entry_of_a_later_format_asks_for_an_update():
    header = changed(next_entry().header, format=2)
    with pytest.raises(Misconfigured, match="has form 2"):
        parse_entry(feed_pb2.Entry(header=header.SerializeToString()).SerializeToString())


def test_no_entry_is_signed_that_others_would_refuse():
    with pytest.raises(Refused, match="too large"):
        next_entry(bytes(MAX_ENTRY_BYTES))


@pytest.mark.parametrize(
    ("head", "header", "base", "action"),
    [
        (HEAD, {}, None, EntryAction.NEXT),
        (HEAD, {"seq": 5}, None, EntryAction.KNOWN),
        (HEAD, {"epoch_number": 1}, None, EntryAction.LEFT),
        (HEAD, {"epoch_id": OTHER_EPOCH}, None, EntryAction.LEFT),
        (HEAD, NEW_EPOCH, {}, EntryAction.NEXT),
        (HEAD, NEW_EPOCH | {"seq": 4}, {"seq": 3}, EntryAction.ROLL_BACK),
        (HEAD, NEW_EPOCH, {"epoch_id": OTHER_EPOCH}, EntryAction.ROLL_BACK),
        (HEAD, NEW_EPOCH, {"epoch_number": 1}, EntryAction.ROLL_BACK),
        (FeedState(), FIRST, None, EntryAction.NEXT),
        (FeedState(), FIRST | NEW_EPOCH, {"seq": 0, "hash": b""}, EntryAction.NEXT),
    ],
)
def test_what_an_entry_is_to_the_chain(head, header, base, action):
    assert judged(head, header, base) is action


@pytest.mark.parametrize(
    ("head", "header", "base", "error", "reason"),
    [
        (HEAD, {"seq": 7}, None, Gap, "6 is next"),
        (HEAD, NEW_EPOCH, None, Gap, "6 is next"),
        (HEAD, {"epoch_number": 4, "seq": 9}, {"epoch_number": 3, "epoch_id": OTHER_EPOCH, "seq": 8}, Gap, "6 is next"),
        (HEAD, {"previous_hash": OTHER_HASH}, None, Fork, "follows another entry 5"),
        (HEAD, {"lamport": 10}, None, Corrupt, "does not grow"),
        (HEAD, {}, {}, Corrupt, "under the same number"),
        (HEAD, {"epoch_number": 4}, {"epoch_number": 3}, Corrupt, "not the head it follows"),
        (HEAD, NEW_EPOCH, {"seq": 3}, Corrupt, "does not follow"),
        (HEAD, NEW_EPOCH, {"hash": OTHER_HASH}, Corrupt, "does not follow"),
        (HEAD, NEW_EPOCH, {"epoch_number": 3}, Corrupt, "does not follow"),
        (HEAD, NEW_EPOCH | {"seq": 1}, {"seq": 0}, Corrupt, "does not follow"),
        (FeedState(), FIRST, {"seq": 0, "hash": b""}, Corrupt, "first epoch is not opened"),
    ],
)
def test_an_entry_that_does_not_follow_is_refused(head, header, base, error, reason):
    with pytest.raises(error, match=reason):
        judged(head, header, base)


def test_a_second_entry_for_one_place_is_a_fork():
    entry = next_entry()
    assert judge(FeedState.after(entry), entry, None, entry.hash) is EntryAction.KNOWN
    with pytest.raises(Fork, match="two different entries 6"):
        judge(FeedState.after(entry), entry, None, OTHER_HASH)
