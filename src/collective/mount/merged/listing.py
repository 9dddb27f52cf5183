"""Which names one folder shows out of several that stand at the same path. Pure.

    both have           shows
    a folder            one, with what is in either
    a file, same size   one; it can be read from either home
    a file, other size  the first; of a film also the others, each as a version: `Film (2010) - bob.mkv`
    a file, a folder    the first

The first gives the spelling. Names that differ in case or in their Unicode form are one.

Media servers take a file for a version of a film when its name is the folder's, or goes on with ` - ` after it. Of an
episode they would list a second one.
"""

import re
import stat
import unicodedata
from collections.abc import Container, Iterable
from itertools import count
from typing import NamedTuple

from collective.core.address import MAX_NAME_BYTES

Listed = tuple[bytes, int, int, int]
"""(name, ino, mode, size in bytes) of one entry of one folder."""
FILMS = frozenset(b"avi iso m2ts m4v mkv mov mp4 mpeg mpg ts vob webm wmv".split())
EPISODE = re.compile(r"s\d+ ?e\d+|\d+x\d\d|\d{4}-\d\d-\d\d")


class Entry(NamedTuple):
    """What a name stands for: all folders that are one, or the files of which one is read. `kind` as in a mode."""

    name: bytes
    kind: int
    size_bytes: int
    inos: tuple[int, ...]


def name_key(name: bytes) -> bytes:
    """The normal form of a name: names with the same key are merged."""
    if name.isascii():
        return name.lower()
    text = unicodedata.normalize("NFC", name.decode(errors="surrogateescape"))
    return unicodedata.normalize("NFC", text.casefold()).encode(errors="surrogateescape")


def merge_listings(folder: bytes, sources: Iterable[tuple[bytes, Iterable[Listed]]]) -> dict[bytes, Entry]:
    """The entries of a merged folder by `name_key`. `folder` is its name; `sources` are (owner, entries) of the folders
    that it shows, in order of precedence."""
    found: dict[bytes, Entry] = {}
    others: list[tuple[bytes, bytes, int, int]] = []  # key, owner, size and ino of files of another size than the first
    for owner, listing in sources:
        seen: set[tuple[bytes, int]] = set()
        for name, ino, mode, size_bytes in listing:
            key, kind = name_key(name), stat.S_IFMT(mode)
            if kind != stat.S_IFDIR:
                if (key, size_bytes) in seen:
                    continue  # two files of one folder are no copies of each other
                seen.add((key, size_bytes))
            first = found.get(key)
            if first is None:
                found[key] = Entry(name, kind, size_bytes, (ino,))
            elif first.kind == kind and (kind == stat.S_IFDIR or first.size_bytes == size_bytes):
                found[key] = Entry(first.name, kind, first.size_bytes, (*first.inos, ino))
            elif first.kind == kind:
                others.append((key, owner, size_bytes, ino))
    versions: dict[tuple[bytes, int], bytes] = {}  # key and size -> the key that it got
    for key, owner, size_bytes, ino in others:
        version = versions.get((key, size_bytes))
        if version is not None:
            found[version] = found[version]._replace(inos=(*found[version].inos, ino))
        elif is_film(folder, found[key].name) and (name := _version_name(found, found[key].name, owner)):
            versions[key, size_bytes] = name_key(name)
            found[name_key(name)] = Entry(name, stat.S_IFREG, size_bytes, (ino,))
    return found


def is_film(folder: bytes, name: bytes) -> bool:
    """Whether media servers take more files of this name for versions of one film."""
    stem, _, extension = name_key(name).rpartition(b".")
    above = name_key(folder)
    rest = stem.removeprefix(above)
    if extension not in FILMS or not above or not stem.startswith(above) or not (not rest or rest.startswith(b" - ")):
        return False
    return EPISODE.search(rest.decode(errors="replace")) is None


def _version_name(taken: Container[bytes], name: bytes, owner: bytes) -> bytes:
    """The first free name; none where it would be too long."""
    stem, _, extension = name.rpartition(b".")
    for number in count(1):
        version = b"%b - %b%b.%b" % (stem, owner, b" %d" % number if number > 1 else b"", extension)
        if len(version) > MAX_NAME_BYTES:
            return b""
        if name_key(version) not in taken:
            return version
    raise AssertionError("names are longer at some time")
