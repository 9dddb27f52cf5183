"""What depends on the dates of entries, after the owner's clock was wrong for a while."""

import pytest
from support.catalogs import TestFederation, put

from collective.catalog import Catalog, datastores
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.state.kept_files import KeptFiles

DAY = 86_400


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/m", 0, 0, {})
    return catalog


def save(alice: Catalog, content: bytes) -> float:
    """Returns a time at which the file has that content."""
    put(alice, b"/m/doc", content)
    alice.clock.advance(200)
    return alice.clock.wall() - 100


def with_wrong_clock(alice: Catalog, ahead_seconds: float) -> None:
    alice.clock.jump(ahead_seconds)
    for _ in range(6):
        save(alice, b"undated")
    put(alice, b"/m/undated")
    alice.clock.jump(-ahead_seconds)


def content_at(alice: Catalog, at: float) -> tuple[bytes, bool]:
    """And whether a note says that it is in doubt."""
    past = PastTree(alice.reader, int(at * 1e9), alice.clock.wall())
    return past.content(past.resolve(b"/m/doc")).to_content().inline, bool(past.notes)


@pytest.mark.parametrize("ahead_seconds", [3650 * DAY, 3 * DAY, -3 * DAY, -3650 * DAY])
@pytest.mark.parametrize("later_saves", [1, 20])
def test_times_of_a_right_clock_give_their_content(alice: Catalog, ahead_seconds: int, later_saves: int) -> None:
    first = save(alice, b"first")
    second = save(alice, b"second")
    with_wrong_clock(alice, ahead_seconds)
    third = save(alice, b"third")
    for _ in range(later_saves):
        save(alice, b"garbage")
    assert content_at(alice, first) == (b"first", ahead_seconds < 0)
    assert content_at(alice, second) == (b"second", True)
    assert content_at(alice, third) == (b"third", False)


def test_a_small_correction_causes_no_doubt(alice: Catalog) -> None:
    put(alice, b"/m/doc", b"first")
    alice.clock.jump(-2)
    assert content_at(alice, save(alice, b"second")) == (b"second", False)


@pytest.mark.parametrize("ahead_seconds", [3650 * DAY, -3 * DAY])
def test_only_a_file_of_the_last_minutes_may_be_renamed(alice: Catalog, ahead_seconds: int) -> None:
    with_wrong_clock(alice, ahead_seconds)
    put(alice, b"/m/old")
    alice.clock.advance(700)
    put(alice, b"/m/new")
    kept = KeptFiles(alice.reader, alice.reader.datastores()[0], alice.clock.wall())
    is_young = [kept.is_young(alice.reader.tree.resolve(b"/m/" + name).number) for name in (b"undated", b"old", b"new")]
    assert is_young == [False, False, True]
