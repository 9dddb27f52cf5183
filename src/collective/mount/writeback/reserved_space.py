"""Space at the nodes that programs reserved for files (fallocate) and have not filled yet. Pure.

Theory: a reservation never exceeds the file's holes plus the reserved range behind its end. Each write reduces it.
Since a chunk may be stored several times while it is being filled, the reservation is recomputed from the holes
whenever the library has the whole file. Reservations are not journalled: they last as long as the mount.
"""

from dataclasses import dataclass

from collective.core.layout import INLINE_LIMIT_BYTES, encrypted_size


@dataclass(slots=True)
class _Reservation:
    """`promised_bytes` at first, of which `left_bytes` are not taken; `end`: of the reserved part of the file."""

    promised_bytes: int = 0
    left_bytes: int = 0
    end: int = 0
    has_gaps: bool = False  # the file is filled in no order

    @property
    def at_stake_bytes(self) -> int:
        return self.promised_bytes - self.left_bytes if self.has_gaps else 0


class ReservedSpace:
    """The reservations of one mount, by ino."""

    def __init__(self) -> None:
        self._files: dict[int, _Reservation] = {}
        self.left_bytes = 0
        """Of all files."""
        self.at_stake_bytes = 0
        """What files with gaps have taken: their chunks may all have to be stored again."""

    def has_gaps(self, ino: int, shows_gaps: bool) -> bool:
        """Whether a file with a reservation shows gaps now, or did at an earlier call."""
        found = self._files.get(ino)
        if found is not None and shows_gaps and not found.has_gaps:
            found.has_gaps = True
            self.at_stake_bytes += found.at_stake_bytes
        return found is not None and found.has_gaps

    def left_of(self, ino: int) -> int:
        found = self._files.get(ino)
        return found.left_bytes if found is not None else 0

    def more_for(self, ino: int, start: int, end: int, size_bytes: int, hole_bytes: int) -> int:
        """How much more has to be kept when [start, end) of a file of this size is reserved."""
        found = self._files.get(ino, _Reservation())
        asked = min(hole_bytes, max(0, min(end, size_bytes) - start)) + max(0, end - max(start, size_bytes))
        most = hole_bytes + max(0, max(end, found.end) - size_bytes)
        return max(0, min(_stored_size(most), found.left_bytes + _stored_size(asked)) - found.left_bytes)

    def reserve(self, ino: int, end: int, more_bytes: int) -> None:
        """Keep so much more, for a part of the file up to `end`."""
        found = self._files.setdefault(ino, _Reservation())
        found.end = max(found.end, end)
        self._keep(found, found.left_bytes + more_bytes)

    def take(self, ino: int, size_bytes: int) -> None:
        """The file's new data will take so much."""
        found = self._files.get(ino)
        if found is not None:
            self._keep(found, max(0, found.left_bytes - size_bytes))

    def update(
        self, ino: int, size_bytes: int, hole_bytes: int, *, is_stored: bool, is_unfinished: bool = False
    ) -> None:
        """Fit the reservation to the file's present size and holes. `is_stored`: the library has this state too.
        `is_unfinished`: it has holes within its chunks, which `hole_bytes` omits."""
        found = self._files.get(ino)
        if found is None:
            return
        most = _stored_size(hole_bytes + max(0, found.end - size_bytes))
        self._keep(found, min(found.promised_bytes if is_stored else found.left_bytes, most))
        if is_stored and not (most or is_unfinished):
            self.release(ino)

    def cut(self, ino: int, size_bytes: int) -> None:
        """The file was truncated: nothing stays reserved behind its new end."""
        found = self._files.get(ino)
        if found is not None:
            found.end = min(found.end, size_bytes)

    def release(self, ino: int) -> None:
        """The file is gone."""
        found = self._files.pop(ino, None)
        if found is not None:
            self._keep(found, 0)
            self.at_stake_bytes -= found.at_stake_bytes

    def next(self) -> int | None:
        """The ino of a file with a reservation, round-robin."""
        ino = next(iter(self._files), None)
        if ino is not None:
            self._files[ino] = self._files.pop(ino)
        return ino

    def _keep(self, reservation: _Reservation, size_bytes: int) -> None:
        self.left_bytes += size_bytes - reservation.left_bytes
        self.at_stake_bytes -= reservation.at_stake_bytes
        reservation.left_bytes, reservation.promised_bytes = size_bytes, max(size_bytes, reservation.promised_bytes)
        self.at_stake_bytes += reservation.at_stake_bytes


def _stored_size(size_bytes: int) -> int:
    """What a content of this size takes at a node."""
    return encrypted_size(size_bytes) if size_bytes > INLINE_LIMIT_BYTES else 0
