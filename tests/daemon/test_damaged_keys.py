"""A damaged key is named with its remedy, and nothing is signed or published until it is back."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path

from collective.admission.key_backup import make_backup
from collective.catalog import datastores
from collective.core.errors import Misconfigured
from collective.core.observe import SILENT
from collective.daemon.coordinator.context import HomeContext, open_context
from collective.daemon.coordinator.maintenance import Maintenance
from collective.daemon.founding import Reachability, found_home
from collective.daemon.home import Home
from collective.daemon.machine_checks import check_machine
from collective.identity import generate_wrapping_key
from collective.transfer.writes.upload_service import UploadService
from collective.wire import feed_pb2

ALICE = "alice.media.collective"
CLOCK = ManualClock()


@pytest.fixture
def home(tmp_path: Path) -> Home:
    found_home(made := Home(tmp_path / "alice"), CLOCK, "media.collective", ALICE, Reachability([]), ())
    return made


@asynccontextmanager
async def opened(home: Home) -> AsyncIterator[HomeContext]:
    with home.locked():
        context = open_context(home, CLOCK, SILENT)
        try:
            yield context
        finally:
            await context.close()


def damage(path: Path) -> bytes:
    """Change one character, so that it holds another key; returns what it held."""
    good = path.read_bytes()
    path.write_bytes(good[:70] + (b"B" if good[70:71] == b"A" else b"A") + good[71:])
    return good


def create(context: HomeContext) -> None:
    datastores.create_datastore(context.catalog.writer, b"/new", feed_pb2.MEDIA, 1, {})


def some_public_key() -> bytes:
    return generate_wrapping_key().public_key().public_bytes_raw()


@pytest.mark.parametrize("name", ["signing.key", "card.key", "member-ca.key", "root-ca.key"])
async def test_nothing_is_signed_until_the_key_is_back(home: Home, name: str) -> None:
    good = damage(path := home.identity / name)
    (check,) = (one for one in check_machine(home, [], CLOCK.wall()) if one.subject == "certificates")
    assert (check.state, str(path) in check.message) == ("error", True)
    async with opened(home) as context:
        with pytest.raises(Misconfigured, match=f"(?s){name}.*collective recover"):
            create(context)
        with pytest.raises(Misconfigured, match=name):
            await UploadService(context.catalog, Mock(), Mock(), bytes).begin(Mock(), Mock())
    path.write_bytes(good)
    async with opened(home) as context:
        create(context)


async def test_the_keys_of_the_cas_may_be_kept_elsewhere(home: Home) -> None:
    for name in "member-ca.key", "root-ca.key":
        (home.identity / name).unlink()
    async with opened(home) as context:
        create(context)


async def test_a_key_that_is_damaged_after_the_start_does_not_replace_the_backup(home: Home) -> None:
    async with opened(home) as context:
        context.catalog.writer.publish(make_backup(b"keys", some_public_key(), ALICE))
        heads, maintenance = context.catalog.reader.heads(), Maintenance(context, Mock(), AsyncMock())
        good = damage(path := home.identity / "root-ca.key")
        await maintenance._update_keys()
        assert context.catalog.reader.heads() == heads
        path.write_bytes(good)  # it was only half written
        await maintenance._update_keys()
        assert context.catalog.reader.heads() != heads


async def test_a_member_record_that_arrives_after_the_start_counts(home: Home) -> None:
    """As after a lost database."""
    async with opened(home) as context:
        context.catalog.writer.publish(feed_pb2.Card(wrapping_key=some_public_key()))
        with pytest.raises(Misconfigured, match="damaged"):
            await Maintenance(context, Mock(), AsyncMock())._update_member_record()


async def test_the_good_key_counts_after_an_earlier_release_published_a_damaged_one(home: Home) -> None:
    async with opened(home) as context:
        create(context)
        context.catalog.writer.publish(feed_pb2.Card(wrapping_key=some_public_key()))
    async with opened(home) as context:
        await Maintenance(context, Mock(), AsyncMock())._update_member_record()
