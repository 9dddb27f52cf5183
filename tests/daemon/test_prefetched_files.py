"""Which homes a mount asks for the first bytes of files that programs will open."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from collective.catalog import VersionReference
from collective.daemon.library_client import ReadSide
from collective.transfer.content.version_holders import HolderTracker


def test_each_file_is_asked_for_where_it_lies() -> None:
    """Those of homes that are far, and those that no home holds, are returned in their order."""
    lies_at = {b"1": ["far", "near"], b"2": ["off", "near"], b"3": ["far"], b"5": ["near", "own"]}
    tracker = HolderTracker(Mock(), Mock(), "own", Mock(monotonic=lambda: 0.0), Mock())
    tracker.back_off(Mock(domain="off"), "it does not answer")
    files = [VersionReference(b"store", b"%d" % number, 1, (), b"key") for number in range(1, 6)]
    asked: dict[str, list[bytes]] = {}

    def prefetch(holder: str, store_id: bytes, versions: list[bytes]) -> bool:
        asked[holder] = versions
        return holder != "far"

    side: Any = SimpleNamespace(
        reader=SimpleNamespace(placed_holders=lambda store_id, versions: lies_at),
        provider=SimpleNamespace(prefetch=prefetch),
        fetcher=SimpleNamespace(has_cached=lambda reference: False, tracker=tracker),
    )
    assert ReadSide.prefetch(side, files) == [files[0], files[2], files[3]]
    assert asked == {"far": [b"1", b"3"], "near": [b"2"], "own": [b"5"]}
