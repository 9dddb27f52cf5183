"""Errors are kinds of what the caller can do about them.

Every error that a package raises is one of these kinds. `ERROR_CODES` is the one table that says what a kind becomes
outside: the exit code of a command, the errno of a file system call, the gRPC status code of a call. Foreign exceptions
(OSError, sqlite3, grpc, ssl) become one of these at the adapter where they arise, nowhere else.
"""

import copy
import errno
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

FORWARDS_NOTHING = "this home forwards nothing"  # a refusal that other homes recognise by its text
INTERNAL_ERROR = "internal error at the other side"  # callers tell it from a shortage by its text
_QUOTED = re.compile(r"""(?<![\w\\])(['"])(?:(?!\1)[^\\]|\\.)*\1""")  # as `repr` writes a text
_MAY_BE_SECRET = re.compile(r"://|:[^:]*@")  # a URL, whose path may be a topic or key, or USER:PASSWORD@HOST
# the hint for a command whose DataStore was renamed under it; callers recognise that by it
MOVED = "what was done so far stays done; `collective datastore list` shows where that DataStore is now"


class CollectiveError(Exception):
    """What happened (`message`), and what to do next (`hint`, one line, may be empty)."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.is_local = False
        """It names files of this member's machines, which other members must not learn."""

    def __str__(self) -> str:
        return f"{self.message}\n  {self.hint}" if self.hint else self.message

    def bare(self) -> Self:
        """A copy without a traceback, to keep or raise again. A traceback keeps frames and their buffers alive, so the
        original loses its own too: a task may still refer to it."""
        self.__traceback__ = None
        return copy.copy(self)

    def local(self) -> Self:
        """The same error, from now on `is_local`."""
        self.is_local = True
        return self

    def for_others(self) -> Self:
        """The error as another member receives it."""
        if not self.is_local:
            return self
        redacted = copy.copy(self)
        redacted.message = (
            f"the other home has {'no room left on' if isinstance(self, Full) else 'trouble with'} a disk"
        )
        redacted.hint, redacted.is_local = "its owner sees the cause with `collective status`", False
        return redacted


class Refused(CollectiveError):
    """The caller may not: no right, no trust, wrong component, or the request makes no sense."""


class Unreachable(CollectiveError):
    """No home or process that could answer did. Trying again later may help. `away_seconds`: for how long, where
    known."""

    def __init__(self, message: str, hint: str = "", away_seconds: float = 0.0) -> None:
        super().__init__(message, hint)
        self.away_seconds = away_seconds


class NotFound(CollectiveError):
    """It is known not to be there; never said of what could not be asked.

    `was_refused`: it may be there, but the caller may not know that. The flag is not sent to the caller.
    """

    def __init__(self, message: str, hint: str = "", *, was_refused: bool = False) -> None:
        super().__init__(message, hint)
        self.was_refused = was_refused


class Conflict(CollectiveError):
    """Something else is there already, or changed meanwhile."""


class MissingChunks(Conflict):
    """Nothing was committed: the contents of the operations with these ids (random parts) must be uploaded again."""

    def __init__(self, message: str, hint: str = "", operation_ids: Iterable[bytes] = ()) -> None:
        super().__init__(message, hint)
        self.operation_ids = frozenset(operation_ids)


class Corrupt(CollectiveError):
    """Bytes are not what they were signed, encrypted or hashed as."""


class Full(CollectiveError):
    """A disk, pledge or limit is used up."""


class Misconfigured(CollectiveError):
    """A file, setting, key or mode is wrong here, at home; its owner can mend it.

    The message goes to logs, so it does not repeat a quoted value that may hold a secret.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(
            _QUOTED.sub(lambda one: "this URL" if _MAY_BE_SECRET.search(one[0]) else one[0], message), hint
        )


@dataclass(frozen=True)
class ErrorCodes:
    """What one kind is at each edge: `exit_code` of the command line, `errno` for FUSE, `grpc_status` as int."""

    exit_code: int
    errno: int
    grpc_status: int


ERROR_CODES: dict[type[CollectiveError], ErrorCodes] = {
    Refused: ErrorCodes(1, errno.EACCES, 7),  # PERMISSION_DENIED
    Unreachable: ErrorCodes(3, errno.EIO, 14),  # UNAVAILABLE
    NotFound: ErrorCodes(1, errno.ENOENT, 5),  # NOT_FOUND
    Conflict: ErrorCodes(1, errno.EEXIST, 6),  # ALREADY_EXISTS
    Corrupt: ErrorCodes(1, errno.EIO, 15),  # DATA_LOSS
    Full: ErrorCodes(1, errno.ENOSPC, 8),  # RESOURCE_EXHAUSTED
    Misconfigured: ErrorCodes(1, errno.EINVAL, 9),  # FAILED_PRECONDITION
}


def codes_of(error: CollectiveError) -> ErrorCodes:
    """The row of the error's kind (the nearest kind for a subclass)."""
    for kind in type(error).__mro__:
        if kind in ERROR_CODES:
            return ERROR_CODES[kind]
    return ErrorCodes(1, errno.EIO, 2)  # UNKNOWN


def names_removal(reason: str, domain: str) -> bool:
    """Whether a refusal says that this member was removed. Released versions send and store only the text."""
    return re.search(rf"(?<![\w.-]){re.escape(domain)} was removed", reason) is not None


def kind_name(error: CollectiveError) -> str:
    """The name to send to another process, which knows the kinds and not their subclasses."""
    return next((kind for kind in type(error).__mro__ if kind in ERROR_CODES), CollectiveError).__name__


def error_named(kind: str, message: str, hint: str = "") -> CollectiveError:
    """The error that another process sent; an unknown kind becomes the plain one."""
    for candidate in ERROR_CODES:
        if candidate.__name__ == kind:
            return candidate(message, hint)
    return CollectiveError(message, hint)


def moved_error() -> Conflict:
    """For a command whose path lies in another DataStore than when it began."""
    return Conflict("the path has left its DataStore: one was renamed, made or deleted meanwhile", MOVED)
