"""One tree out of many: where DataStores stand in the joined tree, and the folders that lead to them.

A path belongs to the DataStore that was there first at this home (catalog/state/datastore_claims); this home's own
stand at their paths in any case. One owner's nested DataStore stands inside the outer one, hiding nothing. Another
owner's with an equal path, or inside another's path, shows beside it with its suffix:
`/media/movies@bob.media.collective`. Folders that only lead somewhere are synthetic: their numbers have prefix 0 and
come from their path, so they are the same everywhere.

A DataStore that cannot be read here, with one inside that can, is such a folder too: it is walked and listed, and shows
what leads to something readable, nothing else.
"""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from blake3 import blake3

from collective.catalog.models import DataStore
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.address import MAX_NAME_BYTES

NUMBER_BITS = 40
PREFIX_COUNT = 1 << 24
NUMBER_MASK = (1 << NUMBER_BITS) - 1  # of an ino: the number inside its DataStore

ROOT_INO = 1
_SYNTHETIC_BIT = 1 << (NUMBER_BITS - 1)


@dataclass
class Namespace:
    """`children`: folder ino -> name -> ino, for synthetic folders and for what stands inside real ones.

    `roots`: ino of a DataStore's root -> the DataStore. `synthetic`: inos of folders that only lead somewhere.
    """

    children: dict[int, dict[bytes, int]] = field(default_factory=dict)
    roots: dict[int, DataStore] = field(default_factory=dict)
    synthetic: set[int] = field(default_factory=set)
    shown: dict[bytes, bytes] = field(default_factory=dict)  # store feed id -> path as shown


def located(store: DataStore, number: int) -> int:
    """The ino in the joined tree of an inode of a DataStore."""
    return store.inode_prefix << NUMBER_BITS | number


def free_prefix(wanted: int, taken: Container[int]) -> int:
    """The inode prefix wanted, or the next that no DataStore has here; never 0, which synthetic folders have."""
    prefix = wanted % PREFIX_COUNT
    while prefix == 0 or prefix in taken:
        prefix = (prefix + 1) % PREFIX_COUNT
    return prefix


def _synthetic_ino(path: bytes) -> int:
    digest = int.from_bytes(blake3(b"collective folder\0" + path).digest(8), "big")
    return _SYNTHETIC_BIT | digest % _SYNTHETIC_BIT


def marked(path: bytes, mark: bytes) -> bytes:
    """The path with a suffix on its last name. The name is truncated if the result would be too long."""
    folder, _, name = path.rpartition(b"/")
    return folder + b"/" + name[: max(1, MAX_NAME_BYTES - len(mark))] + mark


def _paths_above(path: bytes) -> Iterator[bytes]:
    """The folders that lead to a path, the nearest first; without the root."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _paths_shown(stores: Sequence[DataStore], own_domain: str) -> dict[bytes, bytes]:
    """Feed id -> path in the joined tree, of DataStores sorted by who was first here."""
    own_paths = {store.path for store in stores if store.owner == own_domain}
    shown: dict[bytes, bytes] = {}
    taken: set[bytes] = set()
    before: dict[bytes, list[DataStore]] = {}  # by path
    for store in stores:
        if store.is_hidden:
            shown[store.feed_id] = store.path
            continue
        path, owners = store.path, {store.owner}
        if store.adopts:  # it takes the old one's place, also inside another DataStore of the removed member
            owners |= {old.owner for old in stores if old.is_hidden and old.is_orphaned and old.path == path}
        covering = (other for above in (path, *_paths_above(path)) for other in before.get(above, ()))
        if store.owner != own_domain and (path in own_paths or any(other.owner not in owners for other in covering)):
            path = marked(path, b"@" + store.owner.encode())
        if path in taken:  # one owner's second with the same path
            path = marked(path, b"-" + store.feed_id.hex()[:8].encode())
        taken.add(path)
        shown[store.feed_id] = path
        if not (store.is_orphaned and any(other.adopts for other in before.get(store.path, ()))):
            before.setdefault(store.path, []).append(store)  # else the paths below it are its adopter's
    return shown


def join(
    stores: Sequence[DataStore], own_domain: str, walk: Callable[[DataStore, Sequence[bytes]], tuple[int, int, bool]]
) -> Namespace:
    """Lay the DataStores, sorted by who was first here, into one tree.

    `walk(store, names)` tells how many of the names exist as directories inside a DataStore, the ino of the last,
    and whether a file has the next one.
    """
    joined = Namespace(synthetic={ROOT_INO}, shown=_paths_shown(stores, own_domain))
    attached: dict[bytes, DataStore] = {}  # by the path shown
    # outer ones first, so that inner ones find them
    for store in sorted(stores, key=lambda one: len(joined.shown[one.feed_id])):
        if not store.is_deleted:
            _attach(joined, attached, store, walk, gives_way=store.owner != own_domain)
            attached.setdefault(joined.shown[store.feed_id], store)
    for ino, store in joined.roots.items():
        if not store.readable and _keep_readable(joined, ino):
            joined.synthetic.add(ino)
    return joined


def _keep_readable(joined: Namespace, ino: int) -> bool:
    """In a folder that is not readable here, drop the children that lead to nothing readable; whether any is left."""
    store = joined.roots.get(ino)
    if store is not None and store.readable:
        return True
    children = joined.children.pop(ino, {})
    kept = {name: child for name, child in children.items() if _keep_readable(joined, child)}
    if kept:
        joined.children[ino] = kept
    return bool(kept)


def _attach(
    joined: Namespace,
    attached: Mapping[bytes, DataStore],
    store: DataStore,
    walk: Callable[[DataStore, Sequence[bytes]], tuple[int, int, bool]],
    *,
    gives_way: bool,
) -> None:
    """`gives_way`: a folder on its path gets the owner's suffix where it would hide a file."""
    shown = joined.shown[store.feed_id]
    base = next((above for above in _paths_above(shown) if above in attached), b"")
    names = shown[len(base) :].strip(b"/").split(b"/")
    depth, parent, meets_file = walk(attached[base], names[:-1]) if base else (0, ROOT_INO, False)
    if meets_file and gives_way:
        beside = marked(b"/".join([base, *names[: depth + 1]]), b"@" + store.owner.encode())
        joined.shown[store.feed_id] = b"/".join([beside, *names[depth + 1 :]])
        _attach(joined, attached, store, walk, gives_way=False)
        return
    for index in range(depth, len(names) - 1):
        ino = _synthetic_ino(base + b"/" + b"/".join(names[: index + 1]))
        parent = joined.children.setdefault(parent, {}).setdefault(names[index], ino)
        if parent == ino:
            joined.synthetic.add(ino)
    root = joined.children.setdefault(parent, {})[names[-1]] = located(store, ROOT_NUMBER)
    joined.roots[root] = store


MAX_EXTENSION_BYTES = 32
_LAST_DAY_SECONDS = 253_402_300_799  # 9999-12-31


def conflict_name(name: bytes, writer: str, time_ns: int, random: bytes, digits: int = 4) -> bytes:
    """`name (conflict bob 2026-11-22 1f3a).ext`, at most 255 bytes: the stem is truncated to fit."""
    seconds = min(max(time_ns // 1_000_000_000, 0), _LAST_DAY_SECONDS)
    day = datetime.fromtimestamp(seconds, UTC).date().isoformat()
    mark = f" (conflict {writer.split('.')[0]} {day} {random.hex()[:digits]})".encode()
    dot = name.rfind(b".")
    stem, extension = (name[:dot], name[dot:]) if dot > 0 and len(name) - dot <= MAX_EXTENSION_BYTES else (name, b"")
    stem_bytes = MAX_NAME_BYTES - len(mark) - len(extension)
    if len(stem) > stem_bytes:
        stem = stem[:stem_bytes].decode(errors="ignore").encode() or stem[:stem_bytes]
    return stem + mark + extension


def is_conflict_name_of(name: bytes, random: bytes) -> bool:
    """Whether `conflict_name` may have made a name for the operation whose id has this random part."""
    return b" (conflict " in name and b" " + random[:2].hex().encode() in name
