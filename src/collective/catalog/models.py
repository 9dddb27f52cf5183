"""What the catalogue answers with: members, DataStores, nodes of the tree, contents."""

import stat
import unicodedata
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from cryptography import x509
from google.protobuf.message import DecodeError

from collective.core.address import member_identity
from collective.core.errors import Corrupt, NotFound
from collective.core.layout import AES_GCM, CHUNK_SIZE_BACKUP_BYTES, CHUNK_SIZE_BYTES
from collective.core.printable import quote
from collective.wire import control_pb2, feed_pb2

ORPHANED_HINT = "its owner was removed; a member that can read it may run `collective datastore adopt`, and give rights"
DAMAGED_ROW_HINT = (
    "look at the disk's health; then put the file again, or rebuild the database from friends' homes"
    " (the manual: A broken database)"
)
DELETED = b"/.deleted"  # the parent path of deleted DataStores; earlier releases show them there, empty


@dataclass(frozen=True)
class Member:
    """One member of the member list; `record` and `signing_certificate` (DER) None until its feed arrived."""

    domain: str
    ca_certificate: x509.Certificate
    generation: int
    feed_id: bytes
    removed: bool
    record: feed_pb2.Card | None
    signing_certificate: bytes | None

    @property
    def chunk_format(self) -> int:
        """The newest chunk format that the member's record says it can read."""
        return max(AES_GCM, self.record.chunk_format if self.record is not None else 0)

    @property
    def is_current(self) -> bool:
        """False for the first releases, which name no chunk format in their member record."""
        return self.record is not None and self.record.chunk_format > 0


@dataclass(frozen=True)
class DataStore:
    """One DataStore. `owner` is the member domain; `readable` whether this home holds its current key."""

    feed_id: bytes
    path: bytes
    owner: str
    strategy: int
    replicas: int
    hosts: tuple[str, ...]
    key_name: bytes
    inode_prefix: int
    metadata: Mapping[str, str]
    readable: bool
    store_number: int  # of its tree here; 0 until that is there
    limits: control_pb2.DataStoreLimits  # as `limits_of` gives them; shared, and not to be changed
    adopts: bytes = b""  # the id of a removed member's DataStore whose files are in this one …
    adopted_whole: bool = False  # … all of them
    first_late_seq: int = 0  # … except those from this entry of its feed on (catalog/late_files); 0: unknown
    is_hidden: bool = False  # adopted, or purged here; or another member is still adopting files into it
    is_orphaned: bool = False  # its owner was removed
    epoch_number: int = 0  # of its feed here
    is_unverified: bool = False  # it is this home's, which signs nothing on its feed now

    def grant_hint(self, rights: str, domain: str) -> str:
        """How a member gets rights in it."""
        if self.is_orphaned:
            return ORPHANED_HINT
        command = f"collective datastore grant {quote(self.path)} {rights} {member_identity(domain)}"
        return f"{self.owner} gives it: {command}"

    @property
    def is_being_adopted(self) -> bool:
        """Whether files of another one are still to come into it."""
        return bool(self.adopts) and not self.adopted_whole

    @property
    def asks_for_two_homes(self) -> bool:
        """Whether a write is done once a second home has it."""
        return self.strategy == feed_pb2.BACKUP and self.replicas > 1

    @property
    def is_deleted(self) -> bool:
        """Whether it is deleted or hidden. It stays known, so that its contents can be released everywhere."""
        return self.is_hidden or self.path_before != self.path

    @property
    def path_before(self) -> bytes:
        """Its path; of a deleted DataStore the last one."""
        is_moved = self.path.startswith(DELETED + b"/") and self.path.count(b"/") > 2  # /.deleted/ID/media
        return b"/" + self.path.split(b"/", 3)[3] if is_moved else self.path

    @property
    def chunk_size_bytes(self) -> int:
        """The chunk size of new contents."""
        return CHUNK_SIZE_BACKUP_BYTES if self.strategy == feed_pb2.BACKUP else CHUNK_SIZE_BYTES


class Node(NamedTuple):
    """A file, link or directory in the joined tree. `ino` is the same at every member; times in nanoseconds.

    `store_id` None: a folder that only leads to DataStores. `readable` False: a DataStore whose key is not here.
    (A tuple because a mount makes and changes several for every file it shows: a third of a frozen class's price.)
    """

    ino: int
    mode: int
    uid: int
    gid: int
    size_bytes: int
    mtime_ns: int
    ctime_ns: int
    atime_ns: int
    link_count: int
    symlink_target: bytes | None
    store_id: bytes | None
    number: int
    owner: str
    version_id: bytes | None = None
    rdev: int = 0
    readable: bool = True
    creator: str = ""  # member domain of the member that made it
    hole_bytes: int = 0  # of its size, zeros that are stored nowhere

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def without_name(self) -> Node:
        """As it is when its last name is gone."""
        return self._replace(link_count=0)


def leading_folder(ino: int) -> Node:
    """A folder that is in no DataStore and only leads to some."""
    return Node(
        ino=ino,
        mode=stat.S_IFDIR | 0o555,
        uid=0,
        gid=0,
        size_bytes=0,
        mtime_ns=0,
        ctime_ns=0,
        atime_ns=0,
        link_count=2,
        symlink_target=None,
        store_id=None,
        number=0,
        owner="",
    )


class Inline(NamedTuple):
    """Content that lives in the row itself. `failed_crc32`: the checksum that `stored` should have, if it does not.

    Only `data` fails, so that the owner's home can still remove or replace a damaged file.
    """

    stored: bytes
    failed_crc32: int | None = None

    def check(self) -> None:
        """Raises: Corrupt."""
        if self.failed_crc32 is not None:
            raise Corrupt("the file is damaged in this home's database", DAMAGED_ROW_HINT)

    @property
    def data(self) -> bytes:
        """Raises: Corrupt."""
        self.check()
        return self.stored

    def to_content(self) -> feed_pb2.Content:
        """As feeds carry it."""
        return feed_pb2.Content(size_bytes=len(self.stored), inline=self.stored, inline_crc32=self.failed_crc32)


NO_CONTENT = Inline(b"")


@dataclass(frozen=True)
class VersionReference:
    """Content that lies in chunks: what a reader needs to find and open them."""

    store_id: bytes
    version_id: bytes
    size_bytes: int
    key_pages: tuple[bytes, ...]
    key_name: bytes
    hole_bytes: int = 0

    def to_content(self) -> feed_pb2.Content:
        """As feeds carry it."""
        return feed_pb2.Content(
            size_bytes=self.size_bytes,
            version_id=self.version_id,
            key_pages=self.key_pages,
            key_name=self.key_name,
            hole_bytes=self.hole_bytes,
        )


def earlier_content(stored: bytes | None) -> feed_pb2.Content:
    """Of `history.content`. One that cannot be decoded counts as one that fails its checksum: only it is lost."""
    try:
        return feed_pb2.Content.FromString(stored or b"")
    except DecodeError:
        return feed_pb2.Content(inline_crc32=1)


def is_damaged(content: feed_pb2.Content) -> bool:
    """Whether an inline content differs from its checksum. Rows that earlier releases wrote have none."""
    has_checksum = content.HasField("inline_crc32") and not content.version_id
    return has_checksum and content.inline_crc32 != zlib.crc32(content.inline)


def content_in(store_id: bytes, content: feed_pb2.Content) -> Inline | VersionReference:
    """Where a content of a DataStore is."""
    if not content.version_id:
        return Inline(content.inline, content.inline_crc32 if is_damaged(content) else None)
    return VersionReference(
        store_id, content.version_id, content.size_bytes, tuple(content.key_pages), content.key_name, content.hole_bytes
    )


@dataclass(frozen=True)
class HeldHere:
    """What this home holds of a DataStore: versions, plain bytes; `alone`: what no other member holds."""

    path: bytes
    owner: str
    versions: int
    size_bytes: int
    alone: int
    alone_bytes: int
    is_deleted: bool = False


@dataclass(frozen=True)
class MissingCopy:
    """A copy that this home has to send. `number` grows from one to the next in a member's list."""

    number: int
    store_id: bytes
    version_id: bytes
    size_bytes: int


def path_text(path: bytes) -> str:
    """For messages and reports: a byte that is not UTF-8 stands as `\\xe9`."""
    return path.decode(errors="backslashreplace")


def lookalike_hint(name: bytes, find: Callable[[bytes], object]) -> str:
    """The hint for a name that was not found, if its folder has it in the other Unicode form: macOS stores accents as
    characters of their own (NFD), keyboards type NFC. `find` returns None or raises NotFound for a missing name."""
    for form in ("NFC", "NFD"):
        other = unicodedata.normalize(form, name.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        with suppress(NotFound):
            if other != name and find(other) is not None:
                return (
                    f"{path_text(other)} is there with its accents in Unicode form {form}: copy it from `collective ls`"
                )
    return ""


def folder_entries[AnyNode](
    page_of: Callable[[int, bytes], Sequence[tuple[bytes, AnyNode]]], ino: int
) -> Iterator[tuple[bytes, AnyNode]]:
    """All names in a folder, in order, read page by page. `page_of`: a tree's `list`."""
    after = b""
    while page := page_of(ino, after):
        yield from page
        after = page[-1][0]
