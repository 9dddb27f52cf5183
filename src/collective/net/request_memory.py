"""Memory quota for other members' unanswered requests: a reserve for each member, and a shared pool.

A connection asks for memory as soon as it knows a request's length, before it buffers any of it. Only the member that
exceeds its quota waits or is disconnected: each member always gets `own_bytes`.
"""

from collections import Counter
from collections.abc import Callable

from collective.core.sizes import MIB


class RequestMemory:
    """`own_bytes`: what each member gets at any time; `member_bytes`: one member at most; `shared_bytes`: all together,
    beyond their own. A member's only request is let in whatever its size. Belongs to one event loop."""

    def __init__(self, own_bytes: int = 16 * MIB, member_bytes: int = 64 * MIB, shared_bytes: int = 128 * MIB) -> None:
        self._own_bytes = own_bytes
        self._member_bytes = member_bytes
        self._shared_bytes = shared_bytes
        self._taken: Counter[str] = Counter()
        self.waiting: dict[ConnectionShare, tuple[int, Callable[[], None]]] = {}  # -> (size, callback)

    def share(self, member: str) -> ConnectionShare:
        """For one more connection of this member's."""
        return ConnectionShare(self, member)

    def try_take(self, member: str, size_bytes: int) -> bool:
        before = self._taken[member]
        after = before + size_bytes
        if before and after > max(before, self._own_bytes):
            others = sum(max(0, taken - self._own_bytes) for name, taken in self._taken.items() if name != member)
            if after > self._member_bytes or others + after - self._own_bytes > self._shared_bytes:
                return False
        self._taken[member] = after
        return True

    def give_back(self, member: str, size_bytes: int) -> None:
        self._taken[member] -= size_bytes
        if not self._taken[member]:
            del self._taken[member]
        for share, (wanted, taken) in list(self.waiting.items()):
            if share in self.waiting and share.try_take(wanted):
                del self.waiting[share]
                taken()


class ConnectionShare:
    """What the requests of one connection take."""

    def __init__(self, memory: RequestMemory, member: str) -> None:
        self._memory = memory
        self._member = member
        self._taken_bytes = 0

    @property
    def is_waiting(self) -> bool:
        return self in self._memory.waiting

    def try_take(self, size_bytes: int) -> bool:
        """Take this much memory if the quota allows it."""
        if not self._memory.try_take(self._member, size_bytes):
            return False
        self._taken_bytes += size_bytes
        return True

    def take_later(self, size_bytes: int, taken: Callable[[], None]) -> None:
        """Take this much memory as soon as the quota allows it, then call `taken`. One request may wait at a time."""
        self._memory.waiting[self] = size_bytes, taken

    def give_back(self, size_bytes: int) -> None:
        """The request is answered. After `close` nothing is left to give back."""
        given = min(size_bytes, self._taken_bytes)
        self._taken_bytes -= given
        if given:
            self._memory.give_back(self._member, given)

    def close(self) -> None:
        """The connection has ended: give all back, and wait for nothing."""
        self._memory.waiting.pop(self, None)
        self.give_back(self._taken_bytes)
