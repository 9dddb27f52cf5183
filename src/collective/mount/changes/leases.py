"""The holder's side of leases: which directories and which files' contents this mount may change from memory.

Theory: while a mount holds the lease of a directory no other mount changes its names, so what the mount knows of them
is true and a change needs no call. A lease ends when it is recalled (the coordinator asks back; this side stops at
once, submits what it changed there, then answers), when the connection it was granted on is gone (`session` moves), or
when the renewals stop (`leases_valid_until` passes). A change needs all its directories at the same moment, checked
with no `await` before it is journalled; an operation that lost one meanwhile starts again.

    state      begins with                        ends with
    asked      no mount holds it here             granted; refused (asked again); recalled before the answer came
    held       the grant                          recalled; the session's end; the renewals' end
    given up   the recall                         what was changed there is submitted, the recall is answered

Negative lookups are cached for a leased directory: all its names are known if this mount made it (`made`), else the
names that were looked up and not found. The cache ends with the lease.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from math import inf

from collective.core.bounded_map import BoundedMap
from collective.core.errors import Unreachable
from collective.mount.coordinator_interface import Committer

DirectoryKey = tuple[bytes, int]  # store id, inode number within the store; of a file, for its content

RETRY_SECONDS = 0.02
"""Between two requests for a lease that was not granted: others hold it for 10 ms at least."""

PATIENCE_SECONDS = 5.0
"""After this long without a lease, the change is sent as a compare-and-set call. Longer than a lease's term, because a
coordinator grants nothing for that long after a crash."""

NOTICED_SECONDS = 2.5
"""By then a mount knows that its coordinator is away: renewals fail, or come too late."""

MAXIMUM_HELD = 65_536  # some 30 MB; beyond it the oldest are dropped, and requested again when needed
MAXIMUM_KNOWN_NAMES = 65_536  # names remembered as absent in one directory; beyond it the catalogue is asked again


class _HeldLease:
    __slots__ = ("absent", "certain_since", "names")

    def __init__(self, now: float, names: set[bytes] | None = None) -> None:
        self.certain_since = now  # what the catalogue said from then on is still true
        self.names = names  # all of them, where this mount made the directory
        self.absent: set[bytes] = set()


class Leases:
    """Requests leases and answers recalls. `settle(store_id, inode)` submits what was changed in a directory and
    returns when the coordinator has it. `now` is the clock of `leases_valid_until`."""

    def __init__(
        self,
        committer: Committer,
        settle: Callable[[bytes, int], Awaitable[None]],
        now: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._committer = committer
        self._settle = settle
        self._now = now
        self._sleep = sleep
        self._session = committer.session
        self._held = BoundedMap[DirectoryKey, _HeldLease](MAXIMUM_HELD)  # granted in that session
        self._asking: dict[DirectoryKey, asyncio.Future[None]] = {}
        self._recalled: set[DirectoryKey] = set()  # of those, before the answer came
        self.grant_count = 0
        self.released = BoundedMap[tuple[DirectoryKey, bytes], tuple[bytes, float]](MAXIMUM_HELD)
        """Removed names that may have been locks, with the `id_suffix` of their author (empty: another mount) and the
        number of the grant that reported them (infinite: none did)."""
        self.on_granted: Callable[[bytes, int], None] = lambda store_id, inode: None

    @property
    def are_available(self) -> bool:
        """Whether the coordinator answered lately."""
        return self._now() < self._committer.leases_valid_until()

    def holds(self, keys: Sequence[DirectoryKey]) -> bool:
        """Whether all of them are held at this moment; true until the caller's next `await`."""
        return all(map(self._valid, keys))

    def _valid(self, key: DirectoryKey) -> _HeldLease | None:
        """The lease, if it may be used at this moment."""
        self._follow_session()
        held = self._held.get(key)
        return held if held is not None and self.are_available else None

    def _follow_session(self) -> None:
        """A new session voids all older leases."""
        if self._committer.session != self._session:
            self._session = self._committer.session
            self._held.clear()

    async def acquire(self, keys: Sequence[DirectoryKey], patience_seconds: float = PATIENCE_SECONDS) -> bool:
        """Wait until all are held at one moment. False when they cannot be had now: have the coordinator make the
        change instead. Raises: Unreachable while the coordinator is away; the caller asks again until its deadline."""
        patience_until = self._now() + patience_seconds
        while not self.holds(keys):
            if self._now() >= patience_until:
                return False
            for key in keys:
                if not self._valid(key):
                    retry_at = self._now() + RETRY_SECONDS
                    await self._ask(key)
                    if not self._valid(key) and self._now() < retry_at:  # in a pause, others can reserve names there
                        await self._sleep(RETRY_SECONDS)
        return True

    async def _ask(self, key: DirectoryKey) -> None:
        """Request a lease. One request at a time for a directory; other callers wait for its answer. A grant does not
        count if it was recalled, or its session ended, meanwhile."""
        asking = self._asking.get(key)
        if asking is not None:
            await asyncio.wait([asking])
            return
        asking = self._asking[key] = asyncio.get_running_loop().create_future()
        session = self._committer.session
        try:
            grant = await self._committer.lease_directory(*key)
            self._follow_session()
            if grant is not None and key not in self._recalled and session == self._session:
                self._held.setdefault(key, _HeldLease(self._now()))
                self.grant_count += 1
                for name, author in grant.released:
                    self.released[key, name] = author, self.grant_count
                self.on_granted(*key)
        finally:
            self._recalled.discard(key)
            del self._asking[key]
            asking.set_result(None)

    async def give_up(self, store_id: bytes, inode: int) -> None:
        """Recalled: stop using the lease now; return when the coordinator has everything that was changed under it,
        except what waits for a stalled upload. May be repeated."""
        self.stop_using((store_id, inode))
        await self._settle(store_id, inode)

    def stop_using(self, key: DirectoryKey) -> None:
        """Drop the lease, and ignore a grant that is still in flight."""
        self._held.pop(key, None)
        if key in self._asking:
            self._recalled.add(key)

    async def retry_unreachable[T](self, ask: Callable[[], Awaitable[T]], *, may_be_elsewhere: bool = False) -> T:
        """Call `ask` until it does not raise Unreachable; the caller's deadline ends that. `may_be_elsewhere`: the call
        needs another home too, so Unreachable is raised once this home's coordinator is known to be up."""
        until = self._now() + NOTICED_SECONDS
        while True:
            try:
                return await ask()
            except Unreachable:
                if may_be_elsewhere and self.are_available and self._now() >= until:
                    raise
                await self._sleep(RETRY_SECONDS * 10)

    # ------------------------------------------------------------------ names in held directories

    def made(self, key: DirectoryKey, parent: DirectoryKey) -> None:
        """This mount made a directory. If it holds the parent's lease, it holds the new, empty directory's too."""
        if self._valid(parent):
            self._held[key] = _HeldLease(self._now(), set())

    def knows_absent(self, key: DirectoryKey, name: bytes) -> bool:
        """Whether it is certain, without a call, that the directory has no such name."""
        held = self._valid(key)
        if held is None:
            return False
        return name not in held.names if held.names is not None else name in held.absent

    def certain_since(self, key: DirectoryKey) -> float:
        """Since when no other mount can have changed the directory; infinite when they may have just now."""
        held = self._valid(key)
        return held.certain_since if held is not None else inf

    def invalidate_names(self) -> None:
        """Forget the cached names after a change that no lease covers. The leases stay."""
        now = self._now()
        for held in self._held.values():
            held.certain_since = now
            held.names = None
            held.absent.clear()

    def added(self, key: DirectoryKey, name: bytes) -> None:
        """This mount made a name."""
        held = self._held.get(key)
        if held is not None:
            held.absent.discard(name)
            if held.names is not None:
                held.names.add(name)

    def removed(self, key: DirectoryKey, name: bytes) -> None:
        """This mount took a name away. The catalogue may still have it: for a file that another mount made before
        this lease, while the removed one waited for its upload."""
        held = self._held.get(key)
        if held is not None and held.names is not None:
            held.names.discard(name)

    def found_absent(self, key: DirectoryKey, name: bytes) -> None:
        """Cache a negative lookup of the catalogue; it stays true while the lease is held."""
        held = self._held.get(key)
        if held is not None and held.names is None and len(held.absent) < MAXIMUM_KNOWN_NAMES:
            held.absent.add(name)
