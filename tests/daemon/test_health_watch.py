"""A home that looks at its health by itself, in simulated time: weeks pass in a moment."""

import asyncio
from collections.abc import Mapping
from typing import Any

from simulation.loop import VirtualLoop

from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.daemon.config_notify import AlertsSection
from collective.daemon.coordinator.health_watch import AlertService, HealthWatch, configured_senders
from collective.health.alert_messages import Alert
from collective.health.alerts import AlertState
from collective.health.history import HealthHistory

BOB = "bob.media.collective"
DAY, MINUTE = 86400.0, 60.0


class World:
    """Bob's home, on whose disk alice's films lie; a phone that takes alerts, and is off now and then."""

    name = "a phone"

    def __init__(self, loop: VirtualLoop) -> None:
        self.monotonic = loop.time
        self.burnt = False
        self.looks = 0
        self.got: list[str] = []

    def wall(self) -> float:
        return 1.7e9 + self.monotonic()

    def is_away(self) -> bool:
        """Its router reconnects every night."""
        return self.burnt or self.monotonic() % DAY < 4 * MINUTE

    async def report(self) -> Mapping[str, Any]:
        self.looks += 1
        if self.looks % 1000 == 0:
            raise Unreachable("the database is busy")
        finding = {"severity": "warning", "message": f"{BOB} cannot be reached", "mend": "", "kind": "member-down"}
        return {
            "health": "HEALTH_WARN" if self.is_away() else "HEALTH_OK",
            "available": not self.is_away(),
            "findings": [{**finding, "subject": BOB}] if self.is_away() else [],
            "peers": [{"member": BOB, "state": "alive", "connected": not self.is_away()}],
            "datastores": [{"id": "films", "readable": True, "available": not self.is_away(), "unreadable_at_most": 0}],
        }

    def send(self, alert: Alert) -> None:
        if len(self.got) < 3:
            self.got.append("missed")
            raise Unreachable("the phone is off")
        self.got.append(alert.title)


def test_a_week_of_reconnecting_routers_is_silent_and_a_burnt_home_is_told() -> None:
    """Once, when the phone is on; and the availability of the week is what it was."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, VirtualLoop)
        world, history = World(loop), HealthHistory()
        alerts = AlertService("alice.media.collective", [world], history.alerts, 600, SILENT)
        watch = HealthWatch(world.report, history, lambda history: None, alerts, world, SILENT)

        async def live() -> None:
            running = asyncio.create_task(watch.run())
            await asyncio.sleep(7 * DAY)
            assert world.got == []
            share = history.availability("films")
            assert share is not None
            assert abs(share - (1 - 4 * MINUTE / DAY)) < 0.0005
            world.burnt = True
            await asyncio.sleep(DAY + 10 * MINUTE)
            assert world.got == ["missed", "missed", "missed", f"{BOB} cannot be reached"]
            assert list(history.long_silent()) == [BOB]
            running.cancel()

        runner.run(live())


def test_what_was_sent_is_remembered_from_a_name_with_the_topic() -> None:
    """Else an upgrade would repeat each alert, and never report the end of one that is over."""
    config = AlertsSection.model_validate({"webhooks": [{"type": "ntfy", "url": "https://ntfy.example.org/alarms"}]})
    states = {"ntfy at https://ntfy.example.org/alarms": AlertState(), "a phone": AlertState()}
    AlertService("alice.media.collective", configured_senders(config), states, 600, SILENT)
    assert list(states) == ["ntfy at https://ntfy.example.org"]
