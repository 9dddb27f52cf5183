"""Lists a directory of a `FileSystem` as the kernel does."""

import stat
import struct

ATTRIBUTES_BYTES = 128
DIRENT = struct.Struct("=QQII")


def decoded(reply: bytes) -> list[tuple[int, bytes, int, int]]:
    """(position, name, ino, type bits) of entries without attributes."""
    entries, at = [], 0
    while at < len(reply):
        assert reply[at : at + ATTRIBUTES_BYTES] == bytes(ATTRIBUTES_BYTES)
        ino, position, length, kind = DIRENT.unpack_from(reply, at + ATTRIBUTES_BYTES)
        at += ATTRIBUTES_BYTES + DIRENT.size
        entries.append((position, reply[at : at + length], ino, kind << 12))
        at += (length + 7) & ~7
    assert at == len(reply)
    return entries


def request(files, handle: int, position: int, count: int = 3) -> list[tuple[int, bytes, int, int]]:
    """One request with room for `count` entries of short names."""
    listings, sent = files.listings, []
    if not listings.needs_attributes(handle, position):
        size_bytes = count * (ATTRIBUTES_BYTES + DIRENT.size + 8)
        reply = listings.read_names(handle, position, size_bytes)
        assert len(reply) <= size_bytes
        return decoded(reply)

    def add(entries) -> int:
        taken = entries[: count - len(sent)]
        sent.extend((place, name, node.ino, stat.S_IFMT(node.mode)) for place, name, node in taken)
        return len(taken)

    listings.fill_reply(handle, position, add)
    return sent


def listed(files, ino: int, count: int = 3) -> list[tuple[bytes, int, int]]:
    """(name, ino, type bits) of all entries, with `.` and `..`."""
    handle, position, found = files.opendir(ino), 0, []
    while entries := request(files, handle, position, count):
        found += [entry[1:] for entry in entries]
        position = entries[-1][0]
    files.listings.releasedir(handle)
    return found


def remaining(files, handle: int, position: int = 0) -> list:
    """(name, node) of all entries after `position`. The kernel is not taken to have cached them."""
    found = []
    while entries := files.listings.readdir(handle, position):
        found += [entry[1:] for entry in entries]
        position = entries[-1][0]
    return found
