"""What this mount shows: the home's names, with what was changed here and is still under way laid on top.

    kernel's question -> TreeView -> sizes and times of files being written (dirty)
                                  -> Overlay: journalled changes the database does not show yet
                                  -> LeasedNames: what a lease makes certain without asking
                                  -> Names: the home's database

The layers answer in this order, and each forgets what the one below it shows by itself.
"""

import errno
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf

from collective.catalog import Reader
from collective.catalog.models import ORPHANED_HINT, DataStore, Node
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, ROOT_INO, located
from collective.catalog.tree.operations import MAX_DEPTH, ROOT_NUMBER
from collective.catalog.tree.overlay import Overlay
from collective.core.errors import NotFound, Refused
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.mount.changes.adopted_files import AdoptedFiles
from collective.mount.changes.committed_changes import CommittedChanges
from collective.mount.changes.leases import DirectoryKey, Leases
from collective.mount.changes.operations import AttributeChange
from collective.mount.changes.trash import Trash, is_trash
from collective.mount.coordinator_interface import Committer
from collective.mount.journal.journal import Journal
from collective.mount.writeback.dirty_files import DirtyFile, DirtyTable
from collective.mount.writeback.file_flushes import Settled
from collective.mount.writeback.flush import Flush
from collective.mount.writeback.sqlite_journal import JOURNAL_SUFFIXES
from collective.wire import feed_pb2

CONTENT_SEQ = 0  # no record of the journal has it


class LeasedNames:
    """The catalogue's names; where a lease makes certain that a name does not exist, no process is asked."""

    def __init__(self, library: Reader, leases: Leases) -> None:
        self._names = names = library.tree
        self._adopted = AdoptedFiles(library)
        self._leases = leases
        self._store_ids: dict[int, bytes] = {}  # by inode prefix
        self.being_created: set[int] = set()  # fresh inos, which the database cannot have yet
        self.list = names.list
        self.content = self._adopted.content
        self.xattrs = names.xattrs
        self.place_of = self._adopted.place_of
        self.places_of = names.places_of

    def get(self, ino: int) -> Node:
        """Raises: NotFound."""
        if ino in self.being_created:
            raise NotFound("there is no such file yet")
        return self._adopted.get(ino)

    def refresh(self, stores: Sequence[DataStore]) -> None:
        """The DataStores there are now."""
        found = {store.inode_prefix: store.feed_id for store in stores}
        if found != self._store_ids:
            self._store_ids = found
            self._leases.invalidate_names()  # a new DataStore may stand in a folder whose names were known

    def certain_since(self, parent_ino: int) -> float:
        """Since when (monotonic seconds) no other mount can have changed a directory; infinite when they may have."""
        key = self._key(parent_ino)
        return self._leases.certain_since(key) if key is not None else inf

    def _key(self, ino: int) -> DirectoryKey | None:
        store_id = self._store_ids.get(ino >> NUMBER_BITS)
        return (store_id, ino & NUMBER_MASK) if store_id is not None else None

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        """Raises: NotFound, Refused."""
        key = self._key(parent_ino)
        if key is None:
            return self._names.lookup(parent_ino, name)
        if self._leases.knows_absent(key, name):
            raise NotFound("there is no such name")
        held = self._leases.holds((key,))  # before the database is asked: a lease that came later proves nothing
        try:
            return self._names.lookup(parent_ino, name)
        except NotFound:
            if held:
                self._leases.found_absent(key, name)
            raise


class TreeView:
    """The names as this mount shows them. All methods raise NotFound and Refused as the catalogue does."""

    def __init__(
        self,
        library: Reader,
        leases: Leases,
        journal: Journal,
        dirty: DirtyTable,
        committer: Committer,
        own_domain: str,
        now: Callable[[], float],
    ) -> None:
        self._own_domain = own_domain
        self.trash = Trash(self, own_domain.split(".")[0])
        self._names = library.tree
        self._datastores = library.datastores
        self._leases = leases
        self.leased = LeasedNames(library, leases)
        self.overlay = Overlay(self.leased)
        self.committed = CommittedChanges(self.overlay, journal, library, now)
        self._dirty = dirty
        self._committer = committer
        self._stores: dict[bytes, DataStore] = {}
        self._writable: dict[bytes | DirectoryKey, bool] = {}  # since the database changed; the owner judges anyway
        self._deletable: dict[DirectoryKey, bool] = {}
        self.is_applied = library.is_applied
        self.root = library.tree.root
        self.change_counter = library.tree.change_counter
        self.content = self.overlay.content
        self.place_of = self.overlay.place_of
        self.on_found_by_name: Callable[[DirtyFile], None] = lambda file: None
        leases.on_granted = self._granted
        self.refresh()

    def refresh(self) -> None:
        """Call it after the database changed: DataStores and rights may be others."""
        self._refreshed_at = self.change_counter()
        self._writable.clear()
        self._deletable.clear()
        stores = self._datastores()
        self._stores = {store.feed_id: store for store in stores}
        self.leased.refresh(stores)

    def _granted(self, store_id: bytes, number: int) -> None:
        """A lease was granted. An unsent chmod or rename must not hide what its last holder wrote to the file."""
        with suppress(NotFound, Refused):
            self.overlay.refresh_content(located(self.store(store_id), number))

    def settled(self, settled: Settled) -> None:
        """Drop settled changes from the overlay: the database shows them now."""
        self.committed.refresh()  # first: a folder that is shown from memory hides what the database has in it
        self.overlay.settle(settled.seqs)
        for seq, parent, name in settled.vacated:
            self.overlay.settle_name(seq, parent, name)
        for flush in settled.arrived:
            if self.overlay.overrides(flush.file.ino):
                self._show_content(flush)
        if settled.has_unexpected:
            self._leases.invalidate_names()  # the committed names may differ from this mount's

    def _show_content(self, arrived: Flush) -> None:
        """Give the overlay a committed content and the file's present mtime. It still overrides the file because of
        other unsent changes."""
        assert arrived.frozen is not None
        file = arrived.file
        try:
            time_ns = max(arrived.frozen.time_ns, self.overlay.get(file.ino).ctime_ns)
        except NotFound, Refused:
            return  # removed, and the removal is under way
        operation = feed_pb2.TreeOperation(time_nanoseconds=time_ns)
        operation.set_content.inode = file.ino & NUMBER_MASK
        operation.set_content.content.CopyFrom(arrived.content)
        operation.set_content.mtime_nanoseconds = file.mtime_ns
        self.overlay.apply(CONTENT_SEQ, self.store(file.store_id), operation, time_ns)
        self.overlay.settle((CONTENT_SEQ,))

    # ------------------------------------------------------------------ names

    def get(self, ino: int) -> Node:
        if is_trash(ino):
            return self.trash.get(ino)
        return self._with_dirty(self.overlay.get(ino))

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        if parent_ino == ROOT_INO and (trash := self.trash.of_user(name)) is not None:
            return trash
        if is_trash(parent_ino):
            return self.trash.lookup(parent_ino, name)
        return self._named(self.overlay.lookup(parent_ino, name))

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]:
        if is_trash(ino):
            return self.trash.list(ino, after, limit)
        entries = self.overlay.list(ino, after, limit)
        if not self._dirty:
            return entries
        return [(name, self._named(node)) for name, node in entries]

    def revision(self) -> int:
        """Grows with a change of the database, and when the overlay drops an override, as after a refusal."""
        return self.change_counter() + self.overlay.dropped_overrides

    def is_name_unsent(self, parent_ino: int, name: bytes, *, known: int) -> bool:
        """Whether the journal or the home's write queue may hold a change of this name that the owner lacks, apart from
        `known` many in the journal."""
        override = self.overlay.name_override(parent_ino, name)
        return (override is not None and override.pending > known) or self._names.is_name_unsent(parent_ino, name)

    def parent(self, ino: int) -> int:
        if is_trash(ino):
            return self.trash.parent(ino)
        place = self.overlay.place_of(ino)
        return place[0] if place is not None else self._names.parent(ino)

    def xattrs(self, ino: int) -> Mapping[bytes, bytes]:
        return {} if is_trash(ino) else self.overlay.xattrs(ino)

    def _named(self, node: Node) -> Node:
        """As `_with_dirty`, of a node that was found under a name."""
        if node.link_count and (dirty := self._dirty.get(node.ino)) is not None:
            self.on_found_by_name(dirty)
        return self._with_dirty(node)

    def _with_dirty(self, node: Node) -> Node:
        """With the size and time of a content that is being changed here."""
        dirty = self._dirty.get(node.ino)
        return node if dirty is None else dirty.shown(node)

    # ------------------------------------------------------------------ what may be changed

    def store(self, store_id: bytes) -> DataStore:
        """Raises: NotFound."""
        store = self._stores.get(store_id)
        if store is None:
            self.refresh()
            store = self._stores.get(store_id)
        if store is None:
            raise NotFound("there is no such DataStore any more")
        return store

    def tops(self) -> Sequence[int]:
        """The top directories of all readable DataStores, in the order in which they suit for new files: writable ones
        first, among them those without append-only, then this home's own, then those whose fsync waits for no other
        home."""
        stores = [store for store in self._stores.values() if store.readable and not store.is_deleted]
        stores.sort(
            key=lambda one: (
                not self._may_write_all(one),
                one.limits.append_only,
                one.owner != self._own_domain,
                one.strategy == feed_pb2.BACKUP,
                one.path,
            )
        )
        return [located(store, ROOT_NUMBER) for store in stores]

    def writable_stores(self) -> Sequence[DataStore]:
        """Those that this home may write to as a whole."""
        return [store for store in self._stores.values() if not store.is_deleted and self._may_write_all(store)]

    def writable_store(self, node: Node, *, of_names: bool = False, is_retry: bool = False) -> DataStore:
        """The DataStore a node lies in, which may be changed; `of_names`: names are to be added to a directory, or
        removed. Raises: PermissionError (EPERM: a folder that only leads to DataStores), Refused (no WRITE where the
        node lies, or its key is not here)."""
        if node.store_id is None:
            raise PermissionError(errno.EPERM, "this folder only leads to DataStores")
        store = self.store(node.store_id)
        if self._may_write_all(store) or (store.readable and self._may_write_at(store, node, of_names=of_names)):
            return store
        if not is_retry and self._refreshed_at != self.change_counter():  # the right or the key may be new
            self.refresh()
            return self.writable_store(node, of_names=of_names, is_retry=True)
        if store.is_orphaned:
            raise Refused(f"{store.owner}'s DataStore cannot be changed", ORPHANED_HINT)
        raise Refused(f"{store.owner} has not given WRITE here")

    def check_may_remove(self, directory: Node, taken: Node) -> None:
        """Check that a name may be removed from a directory: DELETE is needed for what another member made. Raises:
        Refused."""
        assert directory.store_id is not None, "names stand in DataStores"
        store = self.store(directory.store_id)
        if store.owner == self._own_domain or taken.creator in ("", self._own_domain):
            return
        key = (store.feed_id, directory.number)
        deletable = self._deletable.get(key)
        if deletable is None:
            deletable = self._deletable[key] = self._committer.may_delete(store, self._path_in_store(directory.ino))
        if not deletable:
            hint = "its owner can give it with `collective datastore grant`"
            raise Refused(f"{store.owner} has not given DELETE here, and another member made this", hint)

    def _may_write_all(self, store: DataStore) -> bool:
        """Whether WRITE is given on a whole DataStore that can be read here."""
        writable = self._writable.get(store.feed_id)
        if writable is None:
            writable = self._writable[store.feed_id] = store.readable and self._committer.may_write(store, b"")
        return writable

    def _may_write_at(self, store: DataStore, node: Node, *, of_names: bool) -> bool:
        """Whether WRITE is given on the folder, or one above it, that a node is or lies in."""
        place = None if of_names else self.overlay.place_of(node.ino)
        folder = node.ino if place is None else place[0]
        key = (store.feed_id, folder)
        writable = self._writable.get(key)
        if writable is None:
            nameless = not node.link_count  # a removed file has no path to check
            path = None if nameless else self._path_in_store(folder)
            writable = self._writable[key] = self._committer.may_write(store, path)
        return writable

    def path(self, ino: int) -> bytes:
        """The path from the mount's top of an inode in a DataStore."""
        top = self._names.shown_path(self.store(self.get(ino).store_id or b""))
        return (top + b"/" + self._path_in_store(ino)).rstrip(b"/")

    def _path_in_store(self, ino: int) -> bytes:
        names: list[bytes] = []
        while ino & NUMBER_MASK != ROOT_NUMBER and (place := self.overlay.place_of(ino)) is not None:
            ino, name = place
            names.append(name)
        return b"/".join(reversed(names))

    def needs_upload(self, node: Node) -> bool:
        """Whether a file has changes that a node must store before the library can show them."""
        return node.size_bytes > INLINE_LIMIT_BYTES and self._dirty.get(node.ino) is not None

    def journal_of(self, ino: int) -> DirtyFile | None:
        """A database's unsent rollback journal or log, if it has one that is not empty."""
        if (place := self.place_of(ino)) is None:
            return None
        for suffix in JOURNAL_SUFFIXES:
            with suppress(NotFound, Refused):
                journal = self._dirty.get(self.lookup(place[0], place[1] + suffix).ino)
                if journal is not None and journal.size_bytes:
                    return journal
        return None

    def may_defer(self, store_id: bytes) -> bool:
        """Whether changes may stay in the journal for long: only where a copy on this home's disk is safe enough."""
        with suppress(NotFound):
            return self.store(store_id).strategy == feed_pb2.MEDIA
        return False

    def amend(self, node: Node, asked: AttributeChange, time_ns: int) -> None:
        """Change the attributes of an open file without a name: no other process will ever see them."""
        given = {"mtime_ns": asked.mtime_ns, "atime_ns": asked.atime_ns, "uid": asked.uid, "gid": asked.gid}
        fields = {name: value for name, value in given.items() if value is not None}
        if asked.mode is not None:
            fields["mode"] = stat.S_IFMT(node.mode) | stat.S_IMODE(asked.mode)
        self.overlay.amend(node.ino, ctime_ns=time_ns, **fields)
        if asked.mtime_ns is not None and (dirty := self._dirty.get(node.ino)) is not None:
            dirty.mtime_ns = asked.mtime_ns

    def amend_xattr(self, node: Node, name: bytes, value: bytes | None, time_ns: int) -> None:
        """As `amend`, of an extended attribute; None takes it away."""
        self.overlay.amend_xattr(node.ino, name, value)
        self.overlay.amend(node.ino, ctime_ns=time_ns)

    def is_below(self, ino: int, ancestor: int) -> bool:
        """Whether a directory is `ancestor` or lies below it."""
        current: int | None = ino
        for _ in range(MAX_DEPTH):
            if current == ancestor:
                return True
            if current is None:
                return False
            place = self.overlay.place_of(current)
            current = place[0] if place is not None else None
        return True  # too deep to say: refused

    def encloses_datastore(self, ino: int) -> bool:
        """Whether a DataStore stands somewhere below a directory."""
        return any(self.is_below(folder, ino) for folder in self._names.folders_with_datastores())
