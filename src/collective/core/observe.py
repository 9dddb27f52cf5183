"""Events for logs and metrics: a name and fields. Nothing happens unless an observer is given.

Names are `part.what_happened`; fields are plain values, never a key, an invite code, a ticket or plain content.
"""

from typing import Literal

Field = str | int | float | bool | None
Severity = Literal["debug", "info", "warning", "error"]


class Observer:
    """Listens to nothing. One that does overrides `event`, which must not raise and must not block."""

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        """Take an event."""

    def debug(self, name: str, **fields: Field) -> None:
        """A step of the work, logged with `--debug` as `debug.NAME`."""
        self.event(f"debug.{name}", "debug", **fields)

    def info(self, name: str, **fields: Field) -> None:
        """Something happened as it should."""
        self.event(name, "info", **fields)

    def warning(self, name: str, **fields: Field) -> None:
        """Something was refused, waits, or is tried again."""
        self.event(name, "warning", **fields)

    def error(self, name: str, **fields: Field) -> None:
        """Something failed for a program, was lost, or needs a person."""
        self.event(name, "error", **fields)


SILENT = Observer()
