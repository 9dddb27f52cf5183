"""Directory leases: which session may change which directory from memory. Pure; `lease_service` drives it.

A session is one connection of a mount. While it holds the lease on a directory, no other mount creates, renames or
removes names in it, so the mount may do so from memory and send the changes later, in batches. Before any other change
of the directory the lease is recalled: the holder sends what it has and answers.

    free --ask--> held --recall sent--> recalled --answered--> free
                    |                      |
                    +---- the session's term is over, or its connection ended ----> free

The term runs per session, from its last message, and only as long as its connection lives. The holder counts it from
when it *sent* that message, and stops at two thirds: even a mount that was suspended has stopped before the term is
over here. A recalled lease is not granted again to its holder before it was given up: the grant could not be
distinguished from the one that is being given up. A connection that the mount's own side closed frees its leases at
once; one that ended otherwise, perhaps unknown to the mount, frees them when the term is over. A session whose term was
over once is *lapsed* for good: the mount has to connect anew, so that it never takes old leases for valid ones. A
session that gave all its leases back *rests*: its term is longer until it asks for one.

While a mount changes a directory (`begin` .. `finish`) no lease on it is granted, so that the next holder always sees
the change. A coordinator that starts while leases of an earlier run may exist grants none for one term (`quiet_until`).
Directories in which a session has unsent changes (`claim`) are its own until they are recalled, like leases.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from collective.core.bounded_map import BoundedMap

TERM_SECONDS = 3.0  # docs/protocol/leases.md, what it costs
REST_TERM_SECONDS = 12.0  # of a session without leases: no other mount waits for its end
MINIMUM_HOLD_SECONDS = 0.010  # against two mounts that take a directory from each other at every file
BUSY_RETRY_SECONDS = 0.010
LEASES_PER_SESSION = 8192  # then the oldest are recalled; a mount rarely changes more directories at once
RECALLED_SHARE = 32  # at that limit, one in so many: a call for each lease would add a tenth to the cost of a file
RELEASED_SECONDS = 10.0  # by then the entry of a removal has reached the other homes
RELEASED_DIRECTORIES = 256
RELEASED_PER_DIRECTORY = 64  # a lock is removed after what its holder removed

Directory = tuple[bytes, int]
"""(store id, inode number within the store)"""


@dataclass(frozen=True)
class LeaseAnswer:
    """`granted`; else `recall` names the session that has to give the lease up first, and `retry_seconds` when to ask
    again. `lapsed`: the asking session's term was over once."""

    granted: bool
    recall: int | None = None
    retry_seconds: float = 0.0
    lapsed: bool = False


@dataclass
class _Session:
    """`held` maps each directory to when it was granted, the oldest first."""

    expires: float
    connected: bool = True
    held: dict[Directory, float] = field(default_factory=dict)


class LeaseTable:
    """Leases of all sessions. All times are monotonic seconds given by the caller."""

    def __init__(self, quiet_until: float = 0.0) -> None:
        self.quiet_until = quiet_until
        self._sessions: dict[int, _Session] = {}
        self._holders: dict[Directory, int] = {}
        self._recalled: set[Directory] = set()
        self._busy: Counter[Directory] = Counter()
        self._wanted: Counter[Directory] = Counter()
        self._removed = BoundedMap[Directory, deque[tuple[bytes, bytes, float]]](RELEASED_DIRECTORIES)

    # ------------------------------------------------------------ sessions

    def open(self, session: int, now: float) -> None:
        """Begin the session of a mount that has connected."""
        self._sessions[session] = _Session(expires=now + TERM_SECONDS)

    def renew(self, session: int, now: float) -> bool:
        """The session sent something: all of its leases hold for another term. False when it has lapsed."""
        state = self._sessions.get(session)
        if state is None or not state.connected:
            return False
        if state.expires <= now:
            self._lapse(session)
            return False
        state.expires = now + TERM_SECONDS
        return True

    def rest(self, session: int, now: float) -> bool:
        """The session gives all its leases back, and need not renew for longer, until it asks for one again. False when
        it has lapsed."""
        if not self.renew(session, now):
            return False
        state = self._sessions[session]
        self._drop_leases(state)
        state.expires = now + REST_TERM_SECONDS
        return True

    def end(self, session: int, now: float, *, closed_by_mount: bool) -> None:
        """The connection ended. If `closed_by_mount`, the mount relies on no lease, so they are free at once."""
        state = self._sessions.get(session)
        if state is None:
            return
        state.connected = False
        if closed_by_mount or state.expires <= now:
            self._lapse(session)

    # ------------------------------------------------------------ leases

    def ask(self, session: int, directory: Directory, now: float) -> LeaseAnswer:
        """Grant the lease, or say what prevents it. A lease that the session has already is granted again."""
        if not self.renew(session, now):
            return LeaseAnswer(False, lapsed=True)
        if now < self.quiet_until:
            return LeaseAnswer(False, retry_seconds=self.quiet_until - now)
        holder = self.holder(directory, now)
        if holder == session and directory not in self._recalled:
            return LeaseAnswer(True)
        if holder == session or directory in self._busy:
            return LeaseAnswer(False, retry_seconds=BUSY_RETRY_SECONDS)
        if holder is not None:
            return LeaseAnswer(False, recall=holder, retry_seconds=self.hold_left(directory, now))
        self._grant(session, directory, now)
        return LeaseAnswer(True)

    @contextmanager
    def wanting(self, directory: Directory) -> Iterator[None]:
        """Record, during the block, that a mount waits for the lease."""
        self._wanted[directory] += 1
        try:
            yield
        finally:
            self._wanted[directory] -= 1
            if not self._wanted[directory]:
                del self._wanted[directory]

    def is_wanted(self, directory: Directory) -> bool:
        """Whether a mount waits for its lease."""
        return directory in self._wanted

    def note_removal(self, directory: Directory, name: bytes, author: bytes, now: float) -> None:
        removed = self._removed[directory] = self._removed.get(directory) or deque(maxlen=RELEASED_PER_DIRECTORY)
        removed.append((name, author, now))

    def released(self, directory: Directory, now: float) -> dict[bytes, bytes]:
        """Names that have just been removed there, with the author. One may be a lock that the lease's holder takes."""
        return {name: author for name, author, at in self._removed.get(directory, ()) if now < at + RELEASED_SECONDS}

    def is_left_alone(self, directory: Directory, now: float) -> bool:
        """Whether no mount changes the directory from memory, or waits to do so."""
        return now >= self.quiet_until and directory not in self._wanted and self.holder(directory, now) is None

    def created(self, session: int, directory: Directory, now: float) -> None:
        """Lease a new directory or file to the session that creates it. Call it before the creation is committed: no
        other process can know the number yet."""
        if self.lapses_in(session, now) and self.holder(directory, now) in (None, session):
            self._grant(session, directory, now)

    def claim(self, session: int, directory: Directory, now: float) -> None:
        """The session has unsent changes of the directory, made before it connected. It gets the lease, unless another
        mount has it."""
        if self.renew(session, now) and self.holder(directory, now) is None:
            self._grant(session, directory, now)

    def recall(self, session: int, directory: Directory) -> None:
        """The session is being asked to give the lease up."""
        if self._holders.get(directory) == session:
            self._recalled.add(directory)

    def give_up(self, session: int, directory: Directory) -> None:
        """The session answered a recall: it no longer changes the directory from memory."""
        if self._holders.get(directory) == session:
            del self._holders[directory]
            del self._sessions[session].held[directory]
            self._recalled.discard(directory)

    def holder(self, directory: Directory, now: float) -> int | None:
        """The session that has the lease now."""
        session = self._holders.get(directory)
        if session is not None and self._sessions[session].expires <= now:
            self._lapse(session)
            return None
        return session

    def hold_left(self, directory: Directory, now: float) -> float:
        """Seconds until the holder has had the lease for `MINIMUM_HOLD_SECONDS`."""
        session = self._holders.get(directory)
        if session is None:
            return 0.0
        return max(0.0, self._sessions[session].held[directory] + MINIMUM_HOLD_SECONDS - now)

    def lapses_in(self, session: int, now: float) -> float:
        """Seconds until the session has lost its leases if it sends nothing more."""
        state = self._sessions.get(session)
        return max(0.0, state.expires - now) if state is not None else 0.0

    def over_limit(self, session: int) -> list[Directory]:
        """The oldest leases of a session that has too many; to be recalled."""
        state = self._sessions.get(session)
        if state is None or (excess := len(state.held) - LEASES_PER_SESSION) <= 0:
            return []
        return list(islice(state.held, excess + LEASES_PER_SESSION // RECALLED_SHARE))

    def all_held(self, now: float) -> list[tuple[int, Directory]]:
        """Every lease that is out: (session, directory)."""
        for session, state in list(self._sessions.items()):
            if state.expires <= now:
                self._lapse(session)
        return [(session, directory) for directory, session in self._holders.items()]

    # ------------------------------------------------------------ changes by others than the holder

    def begin(self, directories: Iterable[Directory]) -> None:
        """Grant no lease on these directories from now on; existing ones stay until recalled."""
        self._busy.update(directories)

    def finish(self, directories: Iterable[Directory]) -> None:
        """The change is committed, or was given up. One `finish` for each `begin`."""
        for directory in directories:
            self._busy[directory] -= 1
            if not self._busy[directory]:
                del self._busy[directory]

    def held_by_others(self, session: int | None, directories: Iterable[Directory], now: float) -> list[Directory]:
        """The leases of other sessions on these directories. `session` None: a command's or another member's change."""
        return [directory for directory in directories if self.holder(directory, now) not in (None, session)]

    # ------------------------------------------------------------ inside

    def _grant(self, session: int, directory: Directory, now: float) -> None:
        self._holders[directory] = session
        self._sessions[session].held[directory] = now

    def _lapse(self, session: int) -> None:
        state = self._sessions[session]
        state.expires = -inf
        self._drop_leases(state)
        if not state.connected:
            del self._sessions[session]

    def _drop_leases(self, state: _Session) -> None:
        for directory in state.held:
            del self._holders[directory]
            self._recalled.discard(directory)
        state.held.clear()
