"""An operation whose parts contradict each other is refused before the tree is looked at."""

import pytest
from support.catalogs import a_layout, operation_id

from collective.chunks import compute_layout_hash, page_name
from collective.core.errors import Corrupt, Refused
from collective.core.layout import INLINE_LIMIT_BYTES, ChunkReference, encode_page
from collective.transfer.writes.validation import verify_operation
from collective.wire import feed_pb2, submit_pb2

BOB = "bob.media.collective"
CHUNK = 8 << 20


def submitted(chunk_sizes=(CHUNK, 9), **content):
    """A new file of CHUNK + 9 bytes; `content` replaces fields of its content."""
    page = encode_page([ChunkReference(bytes([number + 1]) * 32, size) for number, size in enumerate(chunk_sizes)])
    layout = a_layout(CHUNK + 9, pages=[page_name(page)], key_pages=[page_name(b"keys")])
    layout.layout_hash = compute_layout_hash(layout)
    fields = {"size_bytes": layout.size_bytes, "version_id": layout.version_id, "key_pages": layout.key_pages}
    create = feed_pb2.Create(content=feed_pb2.Content(**fields | content))
    operation = feed_pb2.TreeOperation(id=operation_id(BOB), create=create)
    return submit_pb2.StagedOperation(operation=operation, layout=layout, pages=[page], key_pages=[b"keys"])


def without_layout(**change):
    return submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=operation_id(BOB), **change))


def inline(data, size_bytes):
    return without_layout(create=feed_pb2.Create(content=feed_pb2.Content(size_bytes=size_bytes, inline=data)))


def test_consistent_operations_pass():
    for change in (submitted(), inline(bytes(INLINE_LIMIT_BYTES), INLINE_LIMIT_BYTES)):
        verify_operation(change, BOB)
        with pytest.raises(Refused, match="is handed in by"):
            verify_operation(change, "carol.media.collective")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (submitted(size_bytes=9), "another version"),
        (submitted(version_id=bytes(16)), "another version"),
        (submitted(inline=b"x"), "another version"),
        (submitted(key_pages=[bytes(32)]), "other encrypted pages"),
        (submitted([CHUNK]), "do not add up"),
        (submitted([CHUNK, 8]), "do not add up"),
        (inline(b"x", 2), "inline content of 1 bytes"),
        (inline(bytes(INLINE_LIMIT_BYTES + 1), INLINE_LIMIT_BYTES + 1), "inline content"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_content_that_contradicts_itself_is_refused(change, reason):
    with pytest.raises(Corrupt, match=reason):
        verify_operation(change, BOB)


def test_no_writer_deletes_earlier_contents():
    with pytest.raises(Refused, match="no change this version knows"):
        verify_operation(without_layout(forget=feed_pb2.Forget(inodes=[2], up_to_changes=[1 << 40])), BOB)
