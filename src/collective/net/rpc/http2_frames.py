"""Finds the frames of one direction of an HTTP/2 connection, by their headers alone.

    header (9 bytes): u24 length | u8 type | u8 flags | 1 bit, u31 stream

Source: RFC 9113, sections 4 and 6.
"""

import struct
from collections.abc import Callable
from typing import NamedTuple

HEADER = struct.Struct(">BHBBI")
PREFACE_BYTES = 24  # what a client sends first
DATA, HEADERS, RESET = 0, 1, 3
END_STREAM = 1


class Frame(NamedTuple):
    """The header of a frame; `size_bytes` follow it."""

    size_bytes: int
    kind: int
    flags: int
    stream: int


class FrameFinder:
    """Gets the bytes in order, as they come, and calls `found` with each frame when its header is there."""

    def __init__(self, found: Callable[[Frame], None], *, after_preface: bool = False) -> None:
        self._found = found
        self._skip_bytes = PREFACE_BYTES if after_preface else 0
        self._header = b""  # the part that has come

    def take(self, data: bytes) -> None:
        data, at = self._header + data, self._skip_bytes
        while at + HEADER.size <= len(data):
            high, low, kind, flags, stream = HEADER.unpack_from(data, at)
            frame = Frame(high << 16 | low, kind, flags, stream & 0x7FFFFFFF)
            self._found(frame)
            at += HEADER.size + frame.size_bytes
        self._header, self._skip_bytes = data[at:], max(0, at - len(data))


def ends_stream(frame: Frame) -> bool:
    """Whether its sender says nothing more in this stream."""
    return frame.kind == RESET or (frame.kind in (DATA, HEADERS) and bool(frame.flags & END_STREAM))
