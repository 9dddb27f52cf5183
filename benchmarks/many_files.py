"""A home that owns many files, made once and kept: other runs in the same folder begin with a copy of it.

The files are written by the catalogue itself: versions of one chunk each, the first of them removed again and old
enough to go. Making them goes on where it was interrupted.
"""

import multiprocessing
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.catalogs import operation_id
from support.homes import Federation

from collective.admission import open_home_keys
from collective.catalog import Catalog, holdings
from collective.catalog.commit import inode_numbers
from collective.catalog.entries.head_files import mark_place
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.chunks import compute_layout_hash, page_name
from collective.core.layout import CHUNK_ID_BYTES, ChunkReference, decode_page, encode_page, encrypted_size
from collective.daemon.home import Home
from collective.daemon.runtime import SystemClock
from collective.identity import load_certificate
from collective.wire import feed_pb2

SIZE_BYTES = 5000
ENTRY_FILES = 500
CHANGE_ENTRIES = 40  # in one transaction: ids are random, so each writes most pages of its tables
KEPT_DAYS = 33
PAGE_BYTES = 37  # of a list of one chunk

ChunkOf = Callable[[int], bytes]  # the id of a file's chunk, by the file's number in the order of making


def no_chunk(file: int) -> bytes:
    """The id of a chunk that is nowhere."""
    return os.urandom(CHUNK_ID_BYTES)


@contextmanager
def opened(home: Path) -> Iterator[Catalog]:
    """The catalogue of a home that does not run."""
    folder = Home(home)
    with folder.locked():
        home_keys, root = open_home_keys(folder.identity), load_certificate(folder.identity / "root-ca.crt")
        catalog = folder.catalog_opener(SystemClock())(home_keys, root)
        try:
            yield catalog
        finally:
            catalog.close()


def fill(home: Path, files: int, removed: int, chunk_of: ChunkOf = no_chunk, prefix: bytes = b"") -> None:
    """Files at the top of the home's /media, as far as they are not there, whose names begin with `prefix`; the first
    `removed` are removed, long enough ago."""
    with opened(home) as catalog:
        own = catalog.reader.own_datastores()
        (store,) = (store for store in own if store.path == b"/media")
        for setting in ("synchronous = OFF", "cache_size = -1500000", "wal_autocheckpoint = 200000"):
            catalog.database._writing.execute(f"PRAGMA {setting}")  # of this connection alone
        ((made,),) = catalog.database.rows("SELECT count(*) FROM versions WHERE feed_id = ?", store.feed_id)
        while made < files:
            with catalog.database.change():
                for _ in range(CHANGE_ENTRIES):
                    if made < files:
                        wanted = range(made, min(files, made + ENTRY_FILES))
                        made += _append(catalog, store.feed_id, wanted, chunk_of, prefix)
        ((gone,),) = catalog.database.rows("SELECT count(*) FROM gone WHERE store = ?", store.store_number)
        removed -= gone
        numbers = catalog.database.rows(
            "SELECT number FROM inodes WHERE store = ? AND version_id IS NOT NULL ORDER BY number LIMIT ?",
            store.store_number,
            removed,
        )
        for start in range(0, removed, ENTRY_FILES):
            operations = [
                feed_pb2.TreeOperation(
                    id=operation_id(catalog.own_domain),
                    unlink=feed_pb2.Unlink(parent=1, name=b"%b%012d" % (prefix, number), inode=number),
                )
                for (number,) in numbers[start : start + ENTRY_FILES]
            ]
            catalog.writer.append_store(store.feed_id, operations=operations)
        for _ in range(KEPT_DAYS):
            note_running(catalog.writer, DAY_SECONDS)


def _append(catalog: Catalog, store: bytes, wanted: range, chunk_of: ChunkOf, prefix: bytes) -> int:
    """One entry with files of these numbers, as many as there are inode numbers at hand; how many."""
    layouts, operations, pages = [], [], {}
    numbers = inode_numbers.take_numbers(catalog.writer, store, len(wanted)) or inode_numbers.lease_numbers(
        catalog.writer, store, catalog.own_domain, len(wanted)
    )
    for file, number in zip(wanted, numbers, strict=False):
        page, key_page = encode_page([ChunkReference(chunk_of(file), SIZE_BYTES)]), os.urandom(81)
        layout = feed_pb2.Layout(
            version_id=os.urandom(16),
            size_bytes=SIZE_BYTES,
            chunk_size_bytes=8 << 20,
            coding=feed_pb2.Coding(k=1),
            pages=[page_name(page)],
            key_pages=[page_name(key_page)],
            members=[catalog.own_domain],
        )
        layout.layout_hash = compute_layout_hash(layout)
        pages |= {layout.pages[0]: page, layout.key_pages[0]: key_page}
        create = feed_pb2.Create(
            parent=1,
            name=b"%b%012d" % (prefix, number),
            inode=number,
            mode=0o100644,
            content=feed_pb2.Content(size_bytes=SIZE_BYTES, version_id=layout.version_id),
        )
        layouts.append(layout)
        operations.append(feed_pb2.TreeOperation(id=operation_id(catalog.own_domain), create=create))
    holdings.put_pages(catalog.writer, pages)
    catalog.writer.append_store(store, feed_pb2.StorePublic(layouts=layouts), operations=operations)
    return len(layouts)


def _make(folder: Path, files: int, removed: int) -> None:
    if not (folder / "alice").exists():
        begun = folder / "begun"
        shutil.rmtree(begun, ignore_errors=True)
        homes = Federation(begun)
        home = homes.found("alice")
        try:
            home.start()
            home.ok("datastore", "create", "/media", "--replicas", "1")
            home.stop()
        finally:
            homes.close()
        home.path.rename(folder / "alice")
    fill(folder / "alice", files, removed)


def copy_of_home(folder: Path, files: int, removed: int, into: Path) -> Path:
    """A home with so many files, copied from the one kept in `folder`, which is made when it is not there."""
    kept = folder / f"home-of-{files}-files-{removed}-removed"
    if not kept.exists():
        making = folder / f"{kept.name}-making"
        making.mkdir(parents=True, exist_ok=True)
        began = time.monotonic()
        # in a process of its own: what it needs in memory is not what the round needs
        process = multiprocessing.get_context("spawn").Process(target=_make, args=(making, files, removed))
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit("the files could not be made")
        making.rename(kept)
        print(f"{files} files made in {time.monotonic() - began:.0f} s, in {kept}", flush=True)
    subprocess.run(["cp", "-a", "--reflink=auto", kept / "alice", into / "alice"], check=True)
    mark_place(into / "alice" / "heads")  # else it takes itself for a restored backup, and signs nothing
    return into / "alice"


def listed_chunks(catalog: Catalog) -> Iterator[tuple[bytes, int]]:
    """Ids and encrypted sizes of the chunks that a node holds for these files."""
    with catalog.database.each("SELECT page FROM pages WHERE length(page) = ?", PAGE_BYTES) as rows:
        for (page,) in rows:
            for chunk in decode_page(page):
                if chunk.id is not None:
                    yield chunk.id, encrypted_size(chunk.size_bytes)
