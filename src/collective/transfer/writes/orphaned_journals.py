"""Journals of ended mounts that may hold names that the coordinator does not know yet. Pure; for `lease_service`.

A mount tells a program that it created a name before the coordinator knows of it. When the mount dies the name is in
its journal alone, and its lease is free: another mount that got it now would create the name again. So while any
journal is *open* no lease is granted and no compare-and-set change is made. A process that takes a journal over
*claims* it, together with the directories that it still has to change (`lease_table.LeaseTable.claim`), and everything
goes on.

    journal     its lock      its mount                                  is open
    claimed     held          is connected and said what is unsent       no
    unclaimed   held          hangs, or is about to connect              for one term, as leases are
    orphaned    free          is gone                                    until it is claimed, or nothing is in it
"""

from collections.abc import Mapping

from collective.transfer.writes.lease_table import TERM_SECONDS


class OrphanedJournals:
    """Journals by number. All times are monotonic seconds given by the caller."""

    def __init__(self) -> None:
        self._claimed: dict[int, int] = {}  # session -> journal
        self._unclaimed: dict[int, float] = {}  # journal -> since when
        self.count = 0
        """How many journals are not empty."""
        self.orphaned = False
        """Whether a recovery process is needed."""
        self.open = False
        """Whether a journal may hold names that the coordinator does not know."""
        self.all_claimed = True
        """Whether every journal was claimed, at the last `look`."""

    def claim(self, session: int, journal: int) -> None:
        """The session's mount has the journal, and said what is unsent in it. It counts from the next look on."""
        self._claimed[session] = journal

    def leave(self, session: int) -> None:
        """The session's connection ended. It counts from the next look on."""
        self._claimed.pop(session, None)

    def look(self, journals: Mapping[int, bool], now: float) -> None:
        """Update the state from the disk. `journals`: for each non-empty journal, whether a process has its lock."""
        claimed = set(self._claimed.values())
        self._unclaimed = {
            number: self._unclaimed.get(number, now)
            for number, locked in journals.items()
            if locked and number not in claimed
        }
        self.count = len(journals)
        self.orphaned = not all(journals.values())
        self.all_claimed = not self.orphaned and not self._unclaimed
        self.open = self.orphaned or any(now < since + TERM_SECONDS for since in self._unclaimed.values())
