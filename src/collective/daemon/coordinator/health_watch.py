"""Checks the home's health periodically, records it, reports it to systemd, and sends alerts to the owner."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from collective.core.clock import Clock
from collective.core.disk_threads import DiskThreads
from collective.core.errors import CollectiveError, Unreachable
from collective.core.observe import Observer
from collective.daemon.config_notify import AlertsSection
from collective.daemon.coordinator.background import guarded
from collective.daemon.service_manager import notify_service_manager
from collective.health import Finding
from collective.health.alert_messages import write_alert
from collective.health.alerts import AlertState, DueAlerts
from collective.health.expected_absence import COPIES_AWAY
from collective.health.finding import headline
from collective.health.history import HealthHistory
lazy from collective.daemon.alert_senders import alert_senders

if TYPE_CHECKING:
    from collective.daemon.alert_senders import AlertSender

FIRST_SECONDS = 60.0  # other homes are being connected until then
CHECK_SECONDS = 30.0  # an outage of 43 minutes uses up a month's tolerance
REST_FACTOR = 200  # where counting millions of files takes a second, it is done every few minutes
MOST_SECONDS = 300.0
SAVE_SECONDS = 600.0
DEADLINE_SECONDS = 45.0  # for a whole message; a coordinator that stops waits 50


def configured_senders(config: AlertsSection) -> list[AlertSender]:
    """The configured ways of sending. Their modules are loaded only when needed: they take 10 ms and 1 MB."""
    if config.email is None and not config.webhooks:
        return []
    return list(alert_senders(config))


@dataclass
class AlertService:
    """Remembers for each sender what was sent: `states`, by its name. The caller stores them."""

    home: str
    senders: Sequence[AlertSender]
    states: dict[str, AlertState]
    after_seconds: float
    observer: Observer
    _problems: dict[str, Finding] = field(default_factory=dict)  # by sender: what went wrong with its last message
    _overdue: dict[str, tuple[DueAlerts, Future[str]]] = field(default_factory=dict)  # by sender: still being sent

    def __post_init__(self) -> None:
        names = {sender.name for sender in self.senders}
        for gone in self.states.keys() - names:
            state = self.states.pop(gone)
            if (name := "/".join(gone.split("/")[:3])) in names:  # earlier releases stored the path of a URL too
                self.states.setdefault(name, state)

    async def look(self, findings: Sequence[Finding], elapsed_seconds: float, unknown: Container[str] = ()) -> bool:
        """Take the current findings, `elapsed_seconds` after the last ones, and send the alerts that are due. Returns
        whether a message was accepted. `unknown`: as `AlertState.look` takes it."""
        sending = (self._send_alerts(one, findings, elapsed_seconds, unknown) for one in self.senders)
        return any(await asyncio.gather(*sending))

    async def _send_alerts(
        self, sender: AlertSender, findings: Sequence[Finding], elapsed_seconds: float, unknown: Container[str]
    ) -> bool:
        state = self.states.setdefault(sender.name, AlertState())
        if late := self._overdue.get(sender.name):  # it may yet be accepted, and must not be repeated then
            due, call = late
            if not call.done():
                return False
            del self._overdue[sender.name]
        else:
            others = [one for one in findings if one.subject != sender.name]  # it cannot report its own failure
            if not (due := state.look(others, elapsed_seconds, self.after_seconds, unknown)):
                return False
        try:
            missed = call.result() if late else await self._send(sender, due)
        except CollectiveError as error:
            state.failed()
            what = f"alerts do not arrive ({sender.name}): {error.message}"
            mend = "collective alerts test tries it; they are sent again"
            self._problems[sender.name] = Finding("warning", what, mend, "alerts-failed", sender.name)
            self.observer.error("alerts.failed", to=sender.name, reason=error.message)
            return False
        state.accepted(due)
        self._problems.pop(sender.name, None)
        if missed:
            what = f"alerts do not reach everybody ({sender.name}): {missed}"
            mend = "correct the addresses; if the code is 4xx, as with greylisting, use a mail server that tries again"
            mend += " itself, such as your provider's; collective alerts test tries them"
            self._problems[sender.name] = Finding("warning", what, mend, "alerts-missed", sender.name)
        self.observer.info("alerts.sent", to=sender.name, new=len(due.new), over=len(due.over), missed=missed)
        return True

    async def _send(self, sender: AlertSender, due: DueAlerts) -> str:
        """Send with an overall deadline, since a socket's timeout restarts with each byte. Raises: as `sender.send`;
        Unreachable after the deadline."""
        send = partial(sender.send, write_alert(self.home, due))
        try:
            with contextlib.closing(DiskThreads(1)) as thread:
                call = thread.submit(send)
        except RuntimeError:  # at the machine's thread limit
            return await asyncio.to_thread(send)
        try:
            return await asyncio.to_thread(call.result, DEADLINE_SECONDS)
        except TimeoutError:
            if not call.cancel():
                self._overdue[sender.name] = due, call
            raise Unreachable(f"it did not accept the message within {DEADLINE_SECONDS:.0f} s") from None

    def findings(self) -> list[Finding]:
        """Ways of sending that failed, or would for lack of their secret. Blocks."""
        problems = dict(self._problems)
        for sender in self.senders:
            try:
                sender.check()
            except CollectiveError as error:
                what = f"alerts cannot be sent ({sender.name}): {error.message}"
                problems[sender.name] = Finding("warning", what, error.hint, "alerts-failed", sender.name)
        return list(problems.values())


@dataclass(frozen=True)
class HealthWatch:
    """The periodic health check. `report` makes a status report without asking other homes."""

    report: Callable[[], Awaitable[Mapping[str, Any]]]
    history: HealthHistory
    save: Callable[[HealthHistory], None]
    alerts: AlertService
    clock: Clock
    observer: Observer

    async def run(self) -> None:
        """Check until cancelled, then save the history. Neither a failed check nor a full disk ends it."""
        try:
            await self._watch()
        finally:
            with contextlib.suppress(OSError):
                self.save(self.history)

    async def _watch(self) -> None:
        least = min(CHECK_SECONDS, max(1.0, self.alerts.after_seconds / 10))
        with guarded(self.observer, "health"):
            await self.report()  # counts all files: the first `status` need not wait
        await asyncio.sleep(min(FIRST_SECONDS, 2 * self.alerts.after_seconds))
        looked = saved = self.clock.monotonic()
        rest = least
        while True:
            await asyncio.sleep(rest)
            with guarded(self.observer, "health"):
                began = self.clock.monotonic()
                report = await self.report()
                now = self.clock.monotonic()
                notify_service_manager("", headline(report))
                elapsed, looked = min(began - looked, 2 * rest), began  # after a pause of the process it is not known
                rest = min(MOST_SECONDS, max(least, REST_FACTOR * (now - began)))
                if await self.note(report, elapsed) or now - saved >= SAVE_SECONDS:
                    saved = now
                    self.save(self.history)

    async def note(self, report: Mapping[str, Any], elapsed_seconds: float) -> bool:
        """Record one report, `elapsed_seconds` after the last one. Returns whether an alert was sent."""
        stores = {
            store["id"]: store["available"] and not store["unreadable_at_most"]
            for store in report["datastores"]
            if store["readable"]
        }
        members = {peer["member"]: peer["connected"] for peer in report["peers"] if peer["state"] != "invited"}
        self.history.note(self.clock.wall(), elapsed_seconds, stores, members)
        findings = [Finding.read(row) for row in report["findings"]]
        unknown = COPIES_AWAY if report["available"] is None else ()  # a home without storage reaches no other
        return await self.alerts.look(findings, elapsed_seconds, unknown)
