"""Which DataStores below a path take part when it is restored."""

from collective.cli.trash import removed_last
from collective.wire import control_pb2

MINUTE_NS = 60 * 10**9


def removed(path: bytes, minute: int) -> control_pb2.RemovedItem:
    return control_pb2.RemovedItem(path=path, removed_nanoseconds=minute * MINUTE_NS)


def test_only_what_went_last_comes_back() -> None:
    """Without a pause of more than ten minutes; a file counts for the innermost DataStore that it lay in."""
    items = [removed(b"/p/raw/in/x", 100), removed(b"/p/file", 92), removed(b"/p/raw/y", 85), removed(b"/p/old/z", 60)]
    inside = [b"/p/raw", b"/p/raw/in", b"/p/old"]
    assert removed_last(items, inside) == {b"/p/raw/in", b"", b"/p/raw"}
    assert removed_last([], inside) == set()
