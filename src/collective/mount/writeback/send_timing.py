"""Decides when the content of a changed file is worth sending.

Theory: nodes store whole chunks of 8 MiB and keep those that are replaced, since every version is kept. A program that
changes a few bytes again and again (a virtual machine's disk, a database, a log) would fill them with thousands of
times what it changed. Its changes are safe in the journal. So a content of which little is new is *wasteful*, and
waits there:

    much of what it stores is new       sent when the file is closed, synced or left alone
    wasteful                            sent too, unless this file wasted BURST_BYTES lately

What was wasted is forgiven at WASTE_BYTES_PER_SECOND, which bounds how fast one file can fill the nodes. So others see
what changes now and then at once, and what changes all the time rarely.

A *stream* (a recording, a long log) is appended to an open file. It is sent as its chunks fill, so that each is stored
and copied once. For readers that follow it elsewhere, a part of a chunk goes at its beginning and where it is slow.

A *download* is a sparse file that is being written, as when a torrent client fills its holes in no order. It is
wasteful until its end, and must not wait then. So new bytes earn *credit*, which pays for a content once programs have
left the file; until it is complete, half of that is kept for the end. From MANY_DOWNLOADS on, all together may waste
only as much as one file.

Reserved space (fallocate) pays for one content. So where the nodes have no space for a second, a file with gaps waits
until it is filled.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from collective.core.bounded_map import BoundedMap
from collective.core.layout import MAX_CHUNK_SIZE_BYTES
from collective.core.sizes import KIB, MIB
from collective.mount.writeback.dirty_files import DirtyFile

IDLE_SECONDS = 0.5  # after so long no program is in the middle of a change of a file that is open
LEFT_SECONDS = 5.0  # … nor will go on with a database whose journal it closed
IDLE_SECONDS_PER_FILE = 0.01  # with many open files: one that only waits for its turn is not idle
STEP_SECONDS = 1.0  # between two contents of a file that stays open: each is an entry that every home keeps
FOLLOWED_SECONDS = 5.0  # between two contents of a stream
FOLLOWED_BYTES_PER_SECOND = 64 * KIB  # what the parts of its chunks may cost
STREAM_IDLE_SECONDS = 10.0  # what comes from a network arrives in bursts
STREAM_BYTES = MIB  # a smaller file costs little to store again
WORTH = 8  # what is new is at least this part of what is stored
WORTH_IN_PLACE = 2  # … of a download, or a large open file that is overwritten: readers follow only appends
CREDIT_PER_BYTE = 2
COMPLETE_SHARE = 63 / 64  # of a download: a client may leave out what it was not asked for
MANY_DOWNLOADS = 6  # fewer may be some disk images, which should not wait for each other
MOST_ACCOUNTS = 20_000  # 4 MB
LEFT_OPEN_SECONDS = 300.0  # longer than a download stalls
WASTE_BYTES_PER_SECOND = 16 * KIB
BURST_BYTES = 64 * MIB
LEAST_BYTES = 64 * KIB  # what a content costs, however small: an entry that every home keeps
MOST_RECORDS = 100_000  # of one file: each takes some hundred bytes of memory, and time when the journal is read back
BURST_SECONDS = BURST_BYTES / WASTE_BYTES_PER_SECOND
LONGEST_SECONDS = 86400.0  # the changes of a day are in the library, whatever that takes


@dataclass(slots=True)
class _Account:
    """The waste and credit of a file that was sent with waste or holes."""

    filled_bytes: int  # its initial data, plus the new bytes of each flush
    credit_bytes: int = 0
    forgiven_at: float = -math.inf  # when all its waste is forgiven
    ends_at: float = math.inf
    keeps_again_at: float = -math.inf  # from then on `allow_before_loss` allows one more before a rewrite
    was_closed: bool = False
    is_complete: bool = False  # it stays so when others make it longer


class SendTiming:
    """For the files of one mount. `may_defer`: whether a DataStore's changes may stay in the journal for long.
    `needs_reservation`: as in `StorageNeed`."""

    def __init__(self, may_defer: Callable[[bytes], bool], needs_reservation: Callable[[int, bool], bool]) -> None:
        self._may_defer = may_defer
        self._needs_reservation = needs_reservation
        self._accounts = BoundedMap[int, _Account](MOST_ACCOUNTS)  # by ino
        self._downloads = BoundedMap[int, float](MANY_DOWNLOADS)  # ino -> when its last content began
        self._downloads_forgiven_at = -math.inf
        self._began: dict[int, float] = {}  # ino -> when its last content did, if that was lately

    def is_due(self, file: DirtyFile, now: float, *, is_closed: bool = False) -> bool:
        """Whether the file's present content may be flushed now. `is_closed`: a program has just closed it."""
        if self.waits_until_filled(file, now, is_open=bool(file.writers) and not is_closed):
            return False
        account = self._account(file, now)
        is_download = _is_download(file, account, is_open=bool(file.writers) and not is_closed)
        if account.forgiven_at <= now and not is_download:
            return True  # it wasted nothing lately
        waste = _waste(file, now, file.chunks.changed_bytes, file.extents.size_bytes, is_download=is_download)
        is_paid = waste <= _usable_credit(file, account, now, is_download=is_download)
        if is_paid or not 0 < len(file.records) < MOST_RECORDS or not self._may_defer(file.store_id):
            return True  # without records the flush only makes the provisional content final
        forgiven_at = max(account.forgiven_at, self._downloads_forgiven_at if is_download else -math.inf)
        return now >= min(forgiven_at - BURST_SECONDS, file.unsent_since + LONGEST_SECONDS)

    def waits_until_filled(self, file: DirtyFile, now: float, *, is_open: bool) -> bool:
        """Whether a content now would take the space that is reserved for the complete one."""
        if file.size_bytes <= STREAM_BYTES or file.is_renamed or now >= file.unsent_since + LONGEST_SECONDS:
            return False
        account = self._account(file, now)
        if not (file.extents.end and _has_holes(file, account, 1.0 if is_open else COMPLETE_SHARE)):
            return False
        shows_gaps = file.extents.end > _filled_bytes(file, account)
        return self._needs_reservation(file.ino, shows_gaps) and self._may_defer(file.store_id)

    def is_unfinished(self, ino: int, now: float) -> bool:
        """Whether the file's last content was sent lately, with holes."""
        account = self._accounts.get(ino)
        return account is not None and now < account.ends_at and not account.is_complete

    def has_wasted_much(self, file: DirtyFile, now: float) -> bool:
        """Whether the rest of the file's burst should be left for its contents at a pause or close. Not so where
        it is appended to, as a mailbox."""
        return not file.only_grew and self._account(file, now).forgiven_at > now + BURST_SECONDS / 4

    def is_due_while_open(self, file: DirtyFile, now: float) -> bool:
        """As `is_due`, of a file whose writer will go on."""
        return now >= self._began.get(file.ino, -math.inf) + STEP_SECONDS and self.is_due(file, now)

    def allow_before_loss(self, file: DirtyFile, now: float, *, is_rewritten: bool) -> bool:
        """Whether a deferred content is worth keeping when its closed file is removed or emptied. An unfinished
        download is not. A file can be rewritten again and again: once it has wasted a second burst, each such content
        makes the next one wait."""
        account = self._account(file, now)
        if _is_download(file, account, is_open=False):
            return False
        allowed_at = min(account.keeps_again_at, account.forgiven_at - 2 * BURST_SECONDS)
        if is_rewritten and now < max(file.touched + LEFT_SECONDS, allowed_at):
            return False
        account.keeps_again_at = now + max(file.chunks.changed_bytes, LEAST_BYTES) / WASTE_BYTES_PER_SECOND
        return True

    def is_wasteful_download(self, file: DirtyFile, now: float) -> bool:
        """Whether an open file is a download that should stay in the journal as long as that has space."""
        if self.waits_until_filled(file, now, is_open=True):
            return True
        is_wasteful = file.chunks.changed_bytes > WORTH_IN_PLACE * file.extents.size_bytes
        may_wait = is_wasteful and file.in_place and len(file.records) < MOST_RECORDS and self._may_defer(file.store_id)
        return may_wait and _is_download(file, self._account(file, now), is_open=True)

    def is_due_while_growing(self, file: DirtyFile, now: float) -> bool:
        """As `is_due`, after a write: whether the file is a stream that has gathered enough."""
        seconds = now - file.unsent_since
        if seconds < FOLLOWED_SECONDS or not file.is_appended_to:
            return False
        is_slow = seconds * FOLLOWED_BYTES_PER_SECOND >= file.size_bytes % MAX_CHUNK_SIZE_BYTES
        has_doubled = 2 * file.unsent_bytes >= file.size_bytes
        return (file.has_filled_chunk or is_slow or has_doubled) and self.is_due(file, now)

    def is_due_at_tick(self, file: DirtyFile, now: float, open_files: int = 1) -> bool:
        """As `is_due`, of a file that may be open: also whether writing has paused, or went on for too long.
        `open_files`: how many have a writer and unsent changes."""
        if file.sqlite_journal is not None:
            if file.grown_bytes and not file.size_bytes:
                return True  # others would apply what the library has of it to a later content of its database
            return not (file.writers or file.is_needed_by_open_database) and now >= file.touched + LEFT_SECONDS
        is_large = file.size_bytes > STREAM_BYTES and file.extents.size_bytes >= LEAST_BYTES
        is_stream = is_large and file.provisional and file.is_appended_to and not file.may_be_complete
        idle_seconds = max(STREAM_IDLE_SECONDS if is_stream else IDLE_SECONDS, open_files * IDLE_SECONDS_PER_FILE)
        paused = not file.writers or now >= file.touched + idle_seconds
        return (paused or now >= file.unsent_since + LONGEST_SECONDS) and self.is_due_while_open(file, now)

    def began(self, file: DirtyFile, now: float) -> None:
        """A content of the file was frozen."""
        assert file.frozen is not None, "it was frozen"
        self._began[file.ino] = now
        if not self._may_defer(file.store_id):
            return
        account, new_bytes = self._account(file, now), file.frozen.extents.size_bytes
        is_download = _is_download(file, account, is_open=bool(file.writers))
        waste = _waste(file, now, file.chunks.sending_bytes, new_bytes, is_download=is_download)
        has_holes = _has_holes(file, account)
        if not (waste or has_holes or account.credit_bytes):
            return
        if waste <= _usable_credit(file, account, now, is_download=is_download):
            account.credit_bytes -= waste
        elif is_download:
            self._charge_downloads(file.ino, waste, now)
        own_waste = _waste(file, now, file.chunks.sending_bytes, new_bytes, is_download=False)
        account.forgiven_at = max(now, account.forgiven_at) + own_waste / WASTE_BYTES_PER_SECOND
        account.ends_at = max(account.forgiven_at, now + LONGEST_SECONDS if has_holes else now)
        account.credit_bytes += CREDIT_PER_BYTE * new_bytes
        account.filled_bytes += new_bytes + file.zeros_bytes
        file.zeros_bytes = 0
        account.is_complete = not has_holes
        self._accounts[file.ino] = account

    def _charge_downloads(self, ino: int, waste: int, now: float) -> None:
        """Add waste to the shared debt of all downloads, if they are many. The debt is capped, so that one large file
        does not hold up the others for days."""
        self._downloads[ino] = now
        if len(self._downloads) == MANY_DOWNLOADS and now < min(self._downloads.values()) + LONGEST_SECONDS:
            forgiven_at = max(now, self._downloads_forgiven_at) + waste / WASTE_BYTES_PER_SECOND
            self._downloads_forgiven_at = min(forgiven_at, now + 2 * BURST_SECONDS)

    def closed(self, ino: int) -> None:
        """The last writer has closed a file, and its content was asked for if it was due."""
        if (account := self._accounts.get(ino)) is not None and account.filled_bytes:
            account.was_closed = True

    def expire(self, now: float) -> None:
        """Forget the flushes that began more than STEP_SECONDS ago."""
        for ino in [ino for ino, began in self._began.items() if began + STEP_SECONDS <= now]:
            del self._began[ino]

    def _account(self, file: DirtyFile, now: float) -> _Account:
        """The file's account; for most files a blank one, which is not stored."""
        if (account := self._accounts.get(file.ino)) is not None and now < account.ends_at:
            return account
        return _Account(max(0, file.size_bytes - file.hole_bytes - file.extents.size_bytes))


def _filled_bytes(file: DirtyFile, account: _Account) -> int:
    return account.filled_bytes + file.extents.size_bytes + file.zeros_bytes


def _has_holes(file: DirtyFile, account: _Account, complete_share: float = COMPLETE_SHARE) -> bool:
    """Judged by the account, since a stored content reveals only holes that are whole chunks."""
    is_large = file.size_bytes > STREAM_BYTES
    return is_large and not account.is_complete and _filled_bytes(file, account) < complete_share * file.size_bytes


def _is_download(file: DirtyFile, account: _Account, *, is_open: bool) -> bool:
    """At its first close a file may be a whole sparse one. Clients close and reopen files when they have many."""
    return (is_open or account.was_closed) and _has_holes(file, account)


def _usable_credit(file: DirtyFile, account: _Account, now: float, *, is_download: bool) -> int:
    if now < file.touched + (LEFT_OPEN_SECONDS if file.writers or is_download else LEFT_SECONDS):
        return 0
    return max(0, account.credit_bytes - account.filled_bytes) if is_download else account.credit_bytes


def _waste(file: DirtyFile, now: float, stored_bytes: int, new_bytes: int, *, is_download: bool) -> int:
    """What a content of the file stores beyond what it is worth."""
    goes_on = file.writers and now < file.touched + LEFT_OPEN_SECONDS
    is_in_place = is_download or (goes_on and file.size_bytes > MAX_CHUNK_SIZE_BYTES and not file.only_grew)
    return max(0, max(stored_bytes, LEAST_BYTES) - (WORTH_IN_PLACE if is_in_place else WORTH) * new_bytes)
