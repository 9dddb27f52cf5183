"""A change that is not in the library, in people's words; for the commands that list them, which load no catalogue."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ChangeDescription:
    """One change as people read it. `number`: for `pending --discard`; 0 when it cannot be discarded."""

    change: str
    path: str
    owner: str
    size_bytes: int
    reason: str
    hint: str
    number: int = 0
