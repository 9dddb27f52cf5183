"""A list with an item for each file of a job, which lies on a disk when it is long."""

import os
import pickle
import tempfile
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, overload

PAGE_ITEMS = 512  # written and read together: 2 MB where each has the content of a small file


class Spool[Item](Sequence[Item]):
    """Grows at its end, and is quick to read in order or in reverse. For one thread at a time.

    The file in `folder` has no name, and goes with the spool or the process. The system's temporary folder would not
    do: it often lies in memory. What cannot be written stays in memory, compressed, so a full disk fails no job.
    Without a `folder` all does.
    """

    def __init__(self, folder: Path | None = None, items: Iterable[Item] = ()) -> None:
        self.folder = folder
        self._file: IO[bytes] | None = None
        self._file_bytes = 0
        self._pages: list[range | bytes] = []  # where each lies in the file, or the compressed page
        self._newest: list[Item] = []
        self._read_last: tuple[int, list[Item]] = -1, []
        self.extend(items)

    def append(self, item: Item) -> None:
        """Add an item, which the caller may change until it calls `spill`."""
        self._newest.append(item)

    def extend(self, items: Iterable[Item]) -> None:
        """Add items, and `spill` on the way."""
        for item in items:
            self.append(item)
            self.spill()

    def spill(self) -> None:
        """Move full pages to the disk; readers get copies of their items. The last item always stays."""
        while len(self._newest) > PAGE_ITEMS:
            page = pickle.dumps(self._newest[:PAGE_ITEMS])
            self._pages.append(self._write(page) or zlib.compress(page, zlib.Z_BEST_SPEED))
            del self._newest[:PAGE_ITEMS]

    def __len__(self) -> int:
        return len(self._pages) * PAGE_ITEMS + len(self._newest)

    def __iter__(self) -> Iterator[Item]:
        for number in range(len(self._pages)):
            yield from self._read(number)
        yield from self._newest

    @overload
    def __getitem__(self, index: int) -> Item: ...
    @overload
    def __getitem__(self, index: slice) -> list[Item]: ...
    def __getitem__(self, index: int | slice) -> Item | list[Item]:
        place = range(len(self))[index]
        if isinstance(place, range):
            return [self[one] for one in place]
        number, inside = divmod(place, PAGE_ITEMS)
        return self._read(number)[inside] if number < len(self._pages) else self._newest[place - len(self)]

    def _write(self, page: bytes) -> range | None:
        if self.folder is None:
            return None
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=self.folder, buffering=0)  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            if os.pwrite(self._file.fileno(), page, self._file_bytes) < len(page):
                return None
        except OSError:
            return None
        self._file_bytes += len(page)
        return range(self._file_bytes - len(page), self._file_bytes)

    def _read(self, number: int) -> list[Item]:
        if self._read_last[0] != number:
            page = self._pages[number]
            if isinstance(page, range):
                assert self._file is not None
                page = os.pread(self._file.fileno(), len(page), page.start)
            else:
                page = zlib.decompress(page)
            self._read_last = number, pickle.loads(page)  # only this process has written it
        return self._read_last[1]
