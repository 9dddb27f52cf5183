"""What `status` says of wrong clocks, of homes that stop, and of the home that admits members."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from support.clocks import ManualClock

from collective.catalog.queries.root_feed import RootFeed
from collective.core.errors import Refused
from collective.daemon.coordinator.certificates import Certificates
from collective.health.member_findings import authority_findings
from collective.wire import feed_pb2

ALICE, BOB = "alice.media.collective", "bob.media.collective"
DAY = 86400.0


def reader(*deputies: str, signer: str = ALICE) -> Any:
    state = RootFeed(signer, b"", {domain: feed_pb2.Deputy(member_domain=domain) for domain in deputies})
    founder = SimpleNamespace(domain=ALICE, removed=False)
    return SimpleNamespace(root_state=lambda: state, members=lambda: [founder], own_domain="carol.media.collective")


def certificates(ahead_seconds: dict[str, float], left_seconds: float = 1000 * DAY) -> Certificates:
    """Of alice's home, which signs the root feed and has put the root's key away."""
    nothing, clock = cast(Any, None), ManualClock()
    writer = SimpleNamespace(writes=lambda kind, owner: False)
    catalog = cast(Any, SimpleNamespace(reader=reader(), own_domain=ALICE, writer=writer, clock=clock))
    credentials = cast(
        Any, SimpleNamespace(ends=lambda: {"root-ca": clock.wall() + left_seconds}, count=lambda now: True)
    )
    return Certificates(Path(), catalog, credentials, nothing, ahead_seconds)


def test_a_root_key_that_was_put_away_is_called_back() -> None:
    """A year before the root's certificate ends."""
    assert not list(certificates({}).findings())
    (found,) = certificates({}, 300 * DAY).findings()
    assert "ends in 300 days, and its key is not here" in found.message


def test_the_clock_is_named() -> None:
    """With how far it is off, and from whose."""
    ahead, behind = certificates({ALICE: 80 * DAY, BOB: -7200.0}).findings()
    assert ahead.kind == behind.kind == "clock"
    assert f"80 days ahead of that of {ALICE}" in ahead.message
    assert f"2 hours behind that of {BOB}" in behind.message


def test_a_clock_before_the_certificates_is_named_without_another_home() -> None:
    alone = certificates({})
    alone.credentials.count = lambda now: False
    (found,) = alone.findings()
    assert (found.kind, found.severity) == ("clock", "error")
    assert "2023-11-14" in found.message


def test_a_deputy_is_called_when_the_home_that_admits_members_is_gone() -> None:
    """After a month, by name; not while no other member answers either."""
    assert not list(authority_findings(reader(BOB), {ALICE: 29 * DAY}, {}, 0.0))
    (found,) = authority_findings(reader(BOB), {ALICE: 31 * DAY}, {}, 0.0)
    assert found.severity == "warning"
    assert "take-over, at the home of bob@media.collective" in found.mend


def test_the_end_of_the_root_is_announced_a_year_ahead_with_who_can_renew_it() -> None:
    assert not list(authority_findings(reader(), {}, {}, 0.0, 400 * DAY))
    (found,) = authority_findings(reader(), {}, {}, 0.0, 300 * DAY)
    assert "in 300 days all homes stop working" in found.message
    assert "no deputy is there" in found.mend
    (found,) = authority_findings(reader(BOB, signer=BOB), {}, {}, 0.0, 300 * DAY)
    assert "take-over, at the home of alice@media.collective" in found.mend, "the founder keeps the key"
    (found,) = authority_findings(reader(BOB, signer=BOB), {ALICE: 400 * DAY}, {}, 0.0, 300 * DAY)
    assert "no deputy is there" in found.mend


async def test_no_take_over_from_a_home_that_tells_another_time() -> None:
    own, peers = certificates({}), Mock()
    own._ask = AsyncMock()
    await own.check_clock(BOB, peers)
    own._ask.side_effect = lambda domain, _: own.compare_clocks(
        domain, int(own.catalog.clock.wall() - 900 * DAY) * 1000
    )
    own.catalog.observer = Mock()
    with pytest.raises(Refused, match="clock is 900 days ahead of its clock"):
        await own.check_clock(BOB, peers)
    own._ask.side_effect, own._ask.return_value = None, False  # a stranger at that address
    await own.check_clock(BOB, peers)


def test_who_must_update_and_until_when() -> None:
    """A note at first, and a warning in the last three months."""
    for now, severity in ((0.0, "note"), (650 * DAY, "warning")):
        (found,) = authority_findings(reader(), {}, {BOB: 730 * DAY}, now)
        assert found.severity == severity
        assert "1972-01-01" in found.message
