"""The coordinator's background loops. A round that fails is logged, and the loop goes on."""

from asyncio import Event
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from collective.catalog import Catalog
from collective.core.errors import CollectiveError
from collective.core.full_seconds import up_to
from collective.core.observe import Observer
from collective.core.tasks import is_set_within

IDLE_SECONDS = 0.25  # rounds are made this often, and when something changed …
REST_SECONDS = 0.1  # … but at least this far apart, so that a stream of changes is handled in batches

Round = Callable[[float], Awaitable[object]]
"""Gets monotonic seconds."""


@contextmanager
def guarded(observer: Observer, what: str) -> Iterator[None]:
    """Log an error of the block instead of raising it."""
    try:
        yield
    except CollectiveError as error:
        observer.warning("background.failed", what=what, reason=error.message)
    except Exception as error:
        observer.error("background.unexpected", what=what, error=f"{type(error).__name__}: {error}")


async def at_changes(
    catalog: Catalog,
    what: str,
    work: Round,
    rest_seconds: float = REST_SECONDS,
    idle_seconds: float = IDLE_SECONDS,
    hurry: Event | None = None,
) -> None:
    """A round whenever the catalogue changed, and now and then; `hurry` shortens the rest. Ends by cancellation."""

    async def look() -> None:
        with guarded(catalog.observer, what):
            await work(catalog.clock.monotonic())

    await catalog.notifier.rounds(look, idle_seconds=idle_seconds, rest_seconds=rest_seconds, hurry=hurry)


async def periodically(catalog: Catalog, what: str, work: Round, seconds: float, due: Event | None = None) -> None:
    """A round after each pause of so many seconds, and as soon as `due` is set. Ends by cancellation."""
    due = due or Event()
    while True:
        await is_set_within(due, up_to(seconds))
        due.clear()
        with guarded(catalog.observer, what):
            await work(catalog.clock.monotonic())
