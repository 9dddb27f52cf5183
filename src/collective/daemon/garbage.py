"""Calls the garbage collector when memory grows, and gives free memory back to the system when there is little to do.

Python runs the collector after a number of new objects, whatever their size. A few dozen exceptions in reference
cycles can keep hundreds of megabytes of buffers, and each closed connection keeps 10 to 140 kB.

glibc keeps up to 128 MB of freed memory for reuse (`runtime.raise_memory_thresholds`). Loading the modules alone
leaves 10 MB.
"""

import ctypes
import gc
import os
import sys

from collective.core.sizes import MIB

GROWTH_BYTES = 256 * MIB
FREED_BYTES = 4 * MIB  # trim again when the resident size has changed by this much
MANY_BLOCKS = 800_000  # of Python's allocator; with more, examining all objects at rest holds the loop too long
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class GrowthWatch:
    """Watches the resident size of this process. `look` takes some microseconds."""

    def __init__(self) -> None:
        self._descriptor = os.open("/proc/self/statm", os.O_RDONLY | os.O_CLOEXEC)
        self._least = self._resident_bytes()  # since the last collection
        self._at_rest = 0  # after free memory was given back
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc's

    def look(self) -> None:
        """Collect if the process has grown by `GROWTH_BYTES` since it was smallest."""
        resident = self._resident_bytes()
        if resident - self._least > GROWTH_BYTES:
            gc.collect()
            self._least = self._resident_bytes()
        self._least = min(self._least, resident)

    def rest(self) -> None:
        """Collect and give free memory back, if there may be some: some milliseconds, 40 after a large transfer."""
        resident = self._resident_bytes()
        if self._trim is not None and abs(resident - self._at_rest) > FREED_BYTES:
            gc.collect(2 if sys.getallocatedblocks() < MANY_BLOCKS else 0)
            self._trim(0)
            self._at_rest = self._resident_bytes()

    def close(self) -> None:
        os.close(self._descriptor)

    def _resident_bytes(self) -> int:
        """The second of the file's numbers. Source: proc(5)."""
        return int(os.pread(self._descriptor, 96, 0).split()[1]) * _PAGE_BYTES
