"""The handlers of a coordinator in a command's own process, over the locked home, while no coordinator runs."""

import contextlib
import sys
from collections.abc import AsyncIterator
from typing import Any

from google.protobuf.message import Message

from collective.core.clock import Clock
from collective.core.observe import Field, Observer, Severity
from collective.daemon.coordinator.context import open_context
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.home import Home
from collective.daemon.home_folder import HomeFolder
from collective.net.methods import Caller


class UpgradeNotes(Observer):
    """Tells the person at the terminal that the command upgraded the home's database or grants, and nothing else."""

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if name == "database.upgraded":
            print(
                f"note: this home's database was upgraded; as it was before: {fields['kept_before']}", file=sys.stderr
            )
        elif name == "grant.withdrawn":
            said = "the grant of {rights} in {path} to {subject} was withdrawn: {reason}".format_map(fields)
            print(f"note: {said}", file=sys.stderr)


@contextlib.asynccontextmanager
async def open_own_handlers(home: HomeFolder, clock: Clock) -> AsyncIterator[CoordinatorCalls]:
    """The home's lock must be held."""
    context = open_context(home if isinstance(home, Home) else Home(home.path), clock, UpgradeNotes())
    parts = CoordinatorServices(context)
    try:
        await context.ask_separate_nodes()
        handlers = parts.handlers()

        def handle(method: str, request: Message, *unused: object) -> Any:
            return handlers[method.rpartition("/")[2]](Caller(identity=None), request)

        yield CoordinatorCalls(handle, handle, running=False)
    finally:
        await parts.close()
