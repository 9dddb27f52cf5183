"""One home's catalogue, open for writing."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Concatenate, Protocol

from cryptography import x509

from collective.catalog.change_notifier import ChangeNotifier
from collective.catalog.database.connection import Database
from collective.catalog.entries.head_files import FolderHeadKeeper
from collective.catalog.feeds.applier import EntryApplier
from collective.catalog.feeds.receiver import FeedReceiver
from collective.catalog.feeds.writer import ChooseHosts, FeedWriter, OwnKeys
from collective.catalog.file_counts import FileCounts
from collective.catalog.queries.reader import Reader
from collective.core.clock import Clock
from collective.core.observe import SILENT, Observer


class Write(Protocol):
    """Runs a change of the catalogue on its one writer thread, and gives its result."""

    def __call__[Result](self, change: Callable[[], Result], /) -> Awaitable[Result]: ...


async def in_place[Result](change: Callable[[], Result]) -> Result:
    """A `Write` for a process that does nothing else meanwhile."""
    return change()


class Catalog:
    """Holds the parts that functions take: `reader` answers queries, `writer` appends to this home's feeds, `receiver`
    takes the entries of others. One process at a time; thread-safe.

    Services of a coordinator take it whole: they `change` it, and wait by `notifier` for what others change.
    """

    def __init__(
        self,
        path: Path,
        *,
        federation_domain: str,
        root_certificate: x509.Certificate,
        own: OwnKeys,
        heads: FolderHeadKeeper,
        clock: Clock,
        observer: Observer = SILENT,
        choose_hosts: ChooseHosts = lambda feed, replicas, others: list(others),
    ) -> None:
        """Raises: Misconfigured, Full, Unreachable (another program locks the file)."""
        self.own_domain = own.member_domain
        self.clock = clock
        self.observer = observer
        self.write: Write = in_place
        self.database = Database(path, writable=True)
        self.reader = Reader(self.database, own.member_domain)
        applier = EntryApplier(self.reader, federation_domain, root_certificate)
        self.writer = FeedWriter(
            applier, own=own, heads=heads, clock=clock, observer=observer, choose_hosts=choose_hosts
        )
        self.receiver = FeedReceiver(self.writer)
        self.file_counts = FileCounts(self.database, clock)
        self.notifier = ChangeNotifier(self.reader.change_counter)

    async def change[**P, Result](
        self, change: Callable[Concatenate[FeedWriter, P], Result], /, *args: P.args, **kwargs: P.kwargs
    ) -> Result:
        """Make a change on the one writer thread, then wake the waiters."""
        try:
            return await self.write(partial(change, self.writer, *args, **kwargs))
        finally:
            self.notifier.notify()

    async def unsent_rights_notes(self) -> list[str]:
        """Sync this home's heads. Returns a note for the command that has changed rights, if the disk refuses them or
        all other homes are known to be away."""
        await self.write(self.writer.keep_heads)
        if self.writer.head_failure is not None:
            return [f"other homes go by the old rights while the disk of {self.own_domain} is full or fails"]
        others = self.reader.active_members().keys() - {self.own_domain}
        if others and others.isdisjoint(self.writer.member_responses.present_heads()):
            return [f"no other home is connected to {self.own_domain}: they go by the old rights until one is"]
        return []

    def close(self) -> None:
        """Close the database; later queries fail."""
        self.database.close()
