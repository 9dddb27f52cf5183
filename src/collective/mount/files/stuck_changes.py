"""Partial changes that may never be uploaded, because they need bytes of a version that cannot be read.

    the version is                         the mount shows              the user may discard the change
    damaged, and the file's present one    the changed file             yes
    damaged, and replaced or removed       what the library has         yes
    else, replaced or removed              the changed file, if any     while its upload fails

All stay in the journal and are retried until they are discarded. Nothing is hidden or discarded while a program has the
file open for writing: its next write would leave zeros in place of the earlier ones.
"""

import zlib

from collective.catalog import VersionReference
from collective.core.errors import CollectiveError
from collective.core.observe import Observer
from collective.mount.changes.view import TreeView
from collective.mount.files.open_files import OpenFiles
from collective.mount.writeback.dirty_files import DirtyFile
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.uploads import DamagedBase

FIRST_NUMBER = 10**9  # `pending` also lists the changes in the write queue, which count from 1


class StuckChanges:
    """The stuck changes of one mount."""

    def __init__(self, view: TreeView, write_back: WriteBack, files: OpenFiles, observer: Observer) -> None:
        self._view = view
        self._dirty = write_back.dirty
        self._write_back = write_back
        self._files = files
        self._observer = observer

    def numbers(self) -> dict[DirtyFile, int]:
        """The number by which each is discarded; the same in every process that has the journal."""
        return {
            file: FIRST_NUMBER + zlib.crc32(file.base.version_id + file.ino.to_bytes(8))
            for file, failure in self._write_back.failing()
            if isinstance(file.base, VersionReference)
            and file.base_limit
            and (isinstance(failure, DamagedBase) or self._is_superseded(file))
        }

    def hide_superseded(self) -> None:
        """Show the library's content of damaged files that were replaced."""
        for file, failure in self._write_back.failing():
            may_hide = isinstance(failure, DamagedBase) and not file.writers and self._dirty.get(file.ino) is file
            if may_hide and self._is_superseded(file):
                self._dirty.hide(file)
                self._files.invalidate_pages(file.ino)

    def discard(self, number: int) -> bool:
        """Drop a change from the journal; whether that was done."""
        for file, its_number in self.numbers().items():
            if its_number == number and not file.writers:
                self._observer.warning("mount.change_discarded", number=number, size_bytes=file.extents.size_bytes)
                self._write_back.abandon(file)
                self._files.invalidate_pages(file.ino)
                return True
        return False

    def _is_superseded(self, file: DirtyFile) -> bool:
        try:
            return self._view.content(self._view.get(file.ino)) != file.base
        except CollectiveError:  # removed, or not readable any more
            return True
