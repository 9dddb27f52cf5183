"""Events for logs and metrics: a name and fields. Nothing happens unless an observer is given.

Names are `part.what_happened`; fields are plain values, never a key, an invite code, a ticket or plain content. An
event states its `severity` ("info", "warning", "error") where its name does not tell it (`daemon/log_files`).
"""

from __future__ import annotations

from typing import Protocol

Field = str | int | float | bool | None


class Observer(Protocol):
    """Takes events; must not raise and must not block."""

    def event(self, name: str, **fields: Field) -> None: ...


class SilentObserver:
    """Listens to nothing."""

    def event(self, name: str, **fields: Field) -> None:
        return None


SILENT: Observer = SilentObserver()
