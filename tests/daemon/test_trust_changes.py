"""What a coordinator does with revoked machines and removed members."""

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import TestFederation
from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.core.address import FederatedAddress
from collective.core.errors import Refused
from collective.core.observe import SILENT
from collective.daemon.coordinator.context import open_context
from collective.daemon.coordinator.maintenance import Maintenance
from collective.daemon.coordinator.process import _sources
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.founding import Reachability, found_home
from collective.daemon.home import Home
from collective.identity import ComponentKind, generate_leaf_key
from collective.identity.renewal import member_authority
from collective.identity.trust import certified_key_hash
from collective.wire import feed_pb2


@pytest.fixture
async def parts(tmp_path: Path) -> AsyncIterator[CoordinatorServices]:
    """Of a home that does not listen."""
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        made = CoordinatorServices(open_context(home, clock, SILENT))
        yield made
        await made.close()


async def test_a_recovered_home_refuses_the_lost_machine_at_once(parts: CoordinatorServices) -> None:
    """Not only when the next entry of another member arrives."""
    context, now = parts.context, parts.context.clock.wall()
    authority = member_authority(context.home.identity)
    lost = authority.issue(ComponentKind.CLIENT, "client", generate_leaf_key().public_key(), now)
    context.home.note_lost_machine([certified_key_hash(lost)])
    await Maintenance(context, Mock(), AsyncMock())._update_keys()
    with pytest.raises(Refused, match="revoked"):
        context.trust.verify(lost, now=now)


async def test_the_paths_to_a_removed_member_leave_the_metrics(parts: CoordinatorServices) -> None:
    bob, sources = "bob.media.collective", _sources(parts, Mock())
    parts.context.paths.to(FederatedAddress("coord", bob)).order(["192.0.2.1:8001"])
    assert [member for member, _ in sources.paths()] == [bob]
    parts.context.trust.remove_member(bob)
    assert not sources.paths()


async def test_the_key_is_rotated_in_the_first_round_after_a_grant_expires(tmp_path: Path) -> None:
    """What is written until then is encrypted with a key that the former reader has."""
    with closing(TestFederation(tmp_path)) as federation:
        alice, clock = federation.add("alice"), federation.clock
        federation.add("bob")
        store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
        end = int(clock.wall() + 1) * 1000
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective", valid_until=end)
        federation.sync()
        maintenance = Maintenance(Mock(catalog=alice, clock=clock), Mock(), AsyncMock(gone=frozenset))
        maintenance._check_replaced = Mock()
        await maintenance._tend()
        assert alice.reader.store(store.feed_id).key_name == store.key_name
        clock.advance(1.5)
        await maintenance._tend()
        assert alice.reader.store(store.feed_id).key_name != store.key_name
