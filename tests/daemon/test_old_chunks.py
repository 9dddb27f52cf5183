"""The first round of deletion at a home that an earlier release left: everything stored there is needed."""

import tarfile
from pathlib import Path

import pytest
from support.clocks import ManualClock

from collective.admission import open_home_keys
from collective.catalog.retention.needed_chunks import Garbage, find_unneeded
from collective.chunks.disk import FOLDERS, Disk
from collective.chunks.index import ChunkIndex
from collective.daemon.home import Home
from collective.identity import load_certificate

GOLDEN = sorted((Path(__file__).parents[1] / "golden").glob("home-*"))


@pytest.mark.parametrize("name", ["alice", "bob"])
@pytest.mark.parametrize("golden", GOLDEN, ids=lambda golden: golden.name)
def test_no_chunk_of_an_old_home_is_taken_for_unneeded(golden: Path, name: str, tmp_path: Path) -> None:
    """Files, their earlier versions, and the copies held for a friend."""
    with tarfile.open(golden / "homes.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(tmp_path)
    home = Home(tmp_path / name)
    home_keys, root = open_home_keys(home.identity), load_certificate(home.identity / "root-ca.crt")
    catalog = home.catalog_opener(ManualClock())(home_keys, root)
    try:
        disk = Disk.open(next((tmp_path / name).rglob("collective-disk")).parent, None)
        chunks = ChunkIndex()
        for folder in range(FOLDERS):
            for id_, size_bytes in disk.load(folder):
                chunks.add(id_, size_bytes)
        disk.close()
        stored, found = len(chunks), Garbage()
        for _ in find_unneeded(catalog.writer, chunks, set(), found, set()):
            continue
        assert stored > 0
        assert len(chunks) == 0
        assert not found.done
    finally:
        catalog.close()
