"""What a storage node leaves free on its disk."""

from pathlib import Path

from collective.daemon.node import disk_size_bytes, reserve_bytes

GB = 10**9


def test_a_small_disk_keeps_a_part_of_itself_free_whatever_is_offered() -> None:
    """`--storage 1TB`, which the guides type, would take a quarter of a 20 GB disk away."""
    assert reserve_bytes(1000 * GB, 20 * GB) == 0.4 * GB
    assert reserve_bytes(100 * GB, 4000 * GB) == 2 * GB
    assert reserve_bytes(10_000 * GB, 4000 * GB) == 5 * GB
    assert reserve_bytes(100 * GB, 0) == 2 * GB, "a disk that does not say its size"


def test_the_disk_of_a_folder_that_is_still_to_be_made(tmp_path: Path) -> None:
    assert disk_size_bytes(tmp_path / "storage" / "new") == disk_size_bytes(tmp_path) > 0
