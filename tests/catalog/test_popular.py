"""Which files count as popular, and which of them go when room is needed."""

import time

from hypothesis import given
from hypothesis import strategies as st
from support.catalogs import TestFederation, put_versions

from collective.catalog import datastores, holdings
from collective.catalog.retention import popular
from collective.catalog.retention.popular import (
    PopularFile,
    has_space,
    is_later_day,
    longest_unread,
    missing_space_bytes,
)
from collective.catalog.retention.surplus_copies import is_surplus_here
from collective.wire import feed_pb2

HOUR, DAY = 3600, 86_400
NOON = int(time.mktime((2026, 3, 10, 12, 0, 0, 0, 0, -1)))  # as clocks here say

bytes_ = st.integers(0, 1 << 45)
files = st.lists(
    st.builds(
        PopularFile,
        read_at=st.integers(0, 1000),
        key=st.uuids().map(str),
        store=st.none(),
        version_id=st.binary(max_size=2),
        size_bytes=st.integers(0, 1000),
        is_here=st.booleans(),
        is_placed=st.booleans(),
    )
)


@given(st.integers(0, 12 * HOUR - 1), st.integers(1, 29))
def test_two_days_are_two_days(later: int, days: int) -> None:
    """Not the same day, nor a film that ends after midnight; but the same hour of any later day of a month."""
    assert not is_later_day(NOON, NOON + later)
    assert not is_later_day(NOON + 11 * HOUR, NOON + 11 * HOUR + later % (6 * HOUR))
    assert is_later_day(NOON + later, NOON + later + days * DAY)
    assert not is_later_day(NOON + later + days * DAY, NOON + later), "a clock that was set back"
    assert not is_later_day(NOON, NOON + later + 31 * DAY)


@given(bytes_, bytes_, bytes_)
def test_a_fifth_stays_free(size: int, free: int, total: int) -> None:
    assert has_space(size, free, total) == (total > 0 and (free - size) * 5 >= total)


@given(files, st.integers(-10, 5000))
def test_those_read_longest_ago_go_and_no_more_than_needed(found: list[PopularFile], wanted: int) -> None:
    going = longest_unread(found, wanted)
    able = [file for file in found if file.is_here and not file.is_placed]
    staying = [file for file in able if file not in going]
    assert all(file in able for file in going)
    assert not staying or sum(file.size_bytes for file in going) >= wanted
    assert all(gone.read_at <= left.read_at for gone in going for left in staying)
    assert not going or sum(file.size_bytes for file in going[:-1]) < wanted


def test_a_friends_film_seen_on_two_days_is_no_surplus_until_room_is_needed(federation: TestFederation) -> None:
    federation.add("bob")
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    seen, once = put_versions(alice, store, 2, [alice.own_domain])
    federation.sync()
    stores = {one.store_number for one in bob.reader.datastores()}
    popular.note_read(bob.writer, dict.fromkeys([seen, once, b"unknown"], NOON), stores)
    popular.note_read(bob.writer, dict.fromkeys([seen], NOON + HOUR), stores)
    assert not popular.popular_files(bob.writer)
    popular.note_read(bob.writer, dict.fromkeys([seen, once], NOON + DAY), ())
    assert not popular.popular_files(bob.writer), "not asked for in this DataStore"
    popular.note_read(bob.writer, dict.fromkeys([seen], NOON + DAY), stores)
    (file,) = popular.popular_files(bob.writer)
    assert (file.version_id, file.read_at, file.is_here, file.is_placed) == (seen, NOON + DAY, False, False)
    holdings.hold(bob.writer, store, [seen, once])
    federation.sync()
    in_step = {alice.own_domain}
    assert alice.reader.holders(store, seen) == [alice.own_domain], "the owner counts on the copies that it asked for"
    assert [is_surplus_here(bob.writer, (store, one), in_step) for one in (seen, once)] == [False, True]
    assert popular.forget_longest_unread(bob.writer, missing_space_bytes(30, 100)) == set()
    assert popular.forget_longest_unread(bob.writer, missing_space_bytes(10, 100)) == {(store, seen)}
    assert is_surplus_here(bob.writer, (store, seen), in_step)


def test_the_number_of_files_is_limited(federation: TestFederation) -> None:
    """Those read last count; and none is left when the configuration asks for no more."""
    alice = federation.catalogs["alice"]
    store_id = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    versions = put_versions(alice, store_id, 5, [alice.own_domain])
    stores = {store.store_number for store in alice.reader.datastores()}
    limit, popular.MOST_FILES = popular.MOST_FILES, 3
    try:
        for day in range(2):
            for number, version in enumerate(reversed(versions) if day else versions):
                popular.note_read(alice.writer, dict.fromkeys([version], NOON + day * DAY + number), stores)
    finally:
        popular.MOST_FILES = limit
    assert [file.version_id for file in popular.popular_files(alice.writer)] == versions[2:]
    popular.forget_other_stores(alice.writer, ())
    assert not popular.popular_files(alice.writer)


def test_a_film_that_was_seen_long_ago_is_popular_after_two_more_days(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
    (film,) = put_versions(alice, store.feed_id, 1, [alice.own_domain])
    for day, count in ((0, 0), (40, 0), (41, 1)):
        popular.note_read(alice.writer, {film: NOON + day * DAY}, {store.store_number})
        assert len(popular.popular_files(alice.writer)) == count
