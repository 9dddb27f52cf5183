"""The library as a folder: names without a call, bytes from any holder, changes journalled before they are shown.

Words: a *content* is one version of a file being read; a *slot* holds a chunk's plain bytes, segment by segment; a
*stream* is one sequential reader of a content. A *dirty* file has changes that are not in the library; the *journal*
has them first, *writeback* brings them there; the *overlay* shows what is under way; a *lease* is the right to change a
directory without asking.

    a read     kernel (session -> handlers) -> files/open_files -> read (reader -> cache, read_ahead)
    a change   handlers -> file_system -> changes (tree_changes -> commit_policy) -> journal -> overlay
    a write    handlers -> file_system -> open_files -> journal -> the dirty file's extents
    later      writeback/pipeline -> the coordinator, the nodes -> the names show it -> the overlay forgets it

Only modules in `kernel` import pyfuse3. Bytes come through `Sources`, names
through `Names`. The adapter stays out of this package's API: `from collective.mount.kernel.session import run_mount`.
"""

from collective.mount.kernel.mount_point import check_cache_folder, clean_stale, mark_unmounted, unmount
from collective.mount.settings import MountSettings

__all__ = [
    "MountSettings",
    "check_cache_folder",
    "clean_stale",
    "mark_unmounted",
    "unmount",
]
