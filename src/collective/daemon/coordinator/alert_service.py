"""Sends alerts to the owner by every configured way, and remembers for each way what was sent."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from collective.core.errors import CollectiveError
from collective.core.observe import Observer
from collective.daemon.config_notify import AlertsSection
from collective.health import Finding
from collective.health.alert_messages import write_alert
from collective.health.alerts import AlertBook

if TYPE_CHECKING:
    from collective.daemon.alert_senders import AlertSender


def configured_senders(config: AlertsSection) -> list[AlertSender]:
    """The configured ways of sending. Their modules are loaded only when needed: that takes a tenth of a second."""
    if config.email is None and not config.webhooks:
        return []
    from collective.daemon.alert_senders import alert_senders

    return list(alert_senders(config))


@dataclass
class AlertService:
    """`books` by the name of a sender; they are stored by the caller."""

    home: str
    senders: Sequence[AlertSender]
    books: dict[str, AlertBook]
    after_seconds: float
    observer: Observer
    _failed: dict[str, str] = field(default_factory=dict)
    _missed: dict[str, str] = field(default_factory=dict)  # whom the last accepted message did not reach

    def __post_init__(self) -> None:
        for gone in self.books.keys() - {sender.name for sender in self.senders}:
            del self.books[gone]

    async def look(self, findings: Sequence[Finding], elapsed_seconds: float) -> bool:
        """Take the findings of now, so long after the last look, and send what is due. Whether a message was
        accepted."""
        return any([await self._send_alerts(sender, findings, elapsed_seconds) for sender in self.senders])

    async def _send_alerts(self, sender: AlertSender, findings: Sequence[Finding], elapsed_seconds: float) -> bool:
        book = self.books.setdefault(sender.name, AlertBook())
        # that this very way is closed can be reported by the others alone
        due = book.look([one for one in findings if one.subject != sender.name], elapsed_seconds, self.after_seconds)
        if not due:
            return False
        try:
            missed = await asyncio.to_thread(sender.send, write_alert(self.home, due))
        except CollectiveError as error:
            book.failed()
            self._failed[sender.name] = error.message
            self.observer.event("alerts.failed", to=sender.name, reason=error.message)
            return False
        book.accepted(due)
        self._failed.pop(sender.name, None)
        self._missed[sender.name] = missed
        self.observer.event("alerts.sent", to=sender.name, new=len(due.new), over=len(due.over), missed=missed)
        return True

    def findings(self) -> Iterator[Finding]:
        """Ways of sending that fail."""
        for name, reason in self._failed.items():
            yield Finding(
                "warning",
                f"alerts do not arrive ({name}): {reason}",
                "collective alerts test tries it; they are sent again",
                "alerts-failed",
                name,
            )
        for name, reason in self._missed.items():
            if reason and name not in self._failed:
                yield Finding(
                    "warning",
                    f"alerts do not reach everybody ({name}): {reason}",
                    "correct the addresses; collective alerts test tries them",
                    "alerts-missed",
                    name,
                )
