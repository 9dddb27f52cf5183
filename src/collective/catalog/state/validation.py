"""Checks what members state: the same rules for what is typed at this home and for signed messages from others.

Each check judges a message by itself, without a clock and without other data: every home comes to the same result, and
skips the same operations. Each raises Refused with the reason.
"""

from collections.abc import Iterable

from google.protobuf.message import Message

from collective.catalog.limits import check_limits
from collective.catalog.models import path_text
from collective.core.address import parse_address, parse_pattern, validate_domain, validate_name
from collective.core.errors import Refused
from collective.core.layout import MAX_CHUNK_SIZE_BYTES, VersionLayout
from collective.core.sizes import KIB
from collective.wire import feed_pb2

ID_BYTES = 16  # of versions, grants and invites
HASH_BYTES = 32  # of the ids of feeds, keys and pages; of public keys and tags
MAX_PATH_BYTES = 1024  # of a DataStore
MAX_REPLICAS = 16
MAX_INODE_PREFIX = (1 << 24) - 1
MAX_STATEMENT_BYTES = 256 * KIB  # of a definition or grant, with much metadata: every home reads them all, often
MAX_TRASH_SECONDS = 100 * 366 * 86_400
LAST_MOMENT_MILLISECONDS = 253_402_300_799_999  # the end of the year 9999: later ones are no dates
MAX_WRAP_BYTES = 256  # an encapsulated key, an encrypted one and its tag are 80
MAX_TERMS_BYTES = 8192  # of an invite
MAX_BACKUP_BYTES = 4096  # several times what the keys of one home take
MAX_COUNT = (1 << 63) - 1  # what a column holds
STRATEGIES = frozenset({feed_pb2.MEDIA, feed_pb2.BACKUP, feed_pb2.HYBRID})
RIGHTS = frozenset({feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE, feed_pb2.SHARE})


def check_datastore_path(path: bytes) -> None:
    """An absolute path of names that every home can show, below the top."""
    if not path.startswith(b"/") or path.endswith(b"/") or len(path) > MAX_PATH_BYTES:
        raise Refused(f"{_shown(path)} cannot be a DataStore's path", "write it as /media/movies")
    for name in path[1:].split(b"/"):
        validate_name(name)
        if b"@" in name:
            raise Refused(f"{_shown(name)}: a DataStore's path holds no @")


def check_definition(definition: feed_pb2.DataStoreDefinition) -> None:
    """A DataStore that every home can list, show and place copies for."""
    check_datastore_path(definition.path)
    _check_ids("a DataStore's feed", [definition.feed_id], HASH_BYTES)
    _check_ids("a DataStore key's name", [definition.key_name], HASH_BYTES)
    if definition.deleted:
        raise Refused("this version knows no end of a DataStore")  # its copies, and what waits for it, would hang
    if definition.strategy not in STRATEGIES:
        raise Refused(f"strategy {definition.strategy} is not known to this version")
    if not 1 <= definition.replicas <= MAX_REPLICAS:
        raise Refused(f"{definition.replicas} copies cannot be kept", f"ask for 1 to {MAX_REPLICAS}")
    if not 1 <= definition.inode_prefix <= MAX_INODE_PREFIX:
        raise Refused("a DataStore's inode prefix has 24 bits")
    if definition.trash_seconds > MAX_TRASH_SECONDS:
        raise Refused("a trash time of more than a hundred years")
    for host in definition.hosts:
        validate_domain(host)
    check_limits(definition)
    _check_size(definition)


def check_grant(grant: feed_pb2.Grant) -> None:
    """Rights that can be judged and shown. Those of a later version give nothing here, and are no fault."""
    _check_ids("a grant", [grant.id], ID_BYTES)
    parse_pattern(grant.subject)
    if not grant.path.startswith(b"/") or len(grant.path) > MAX_PATH_BYTES:
        raise Refused(f"{_shown(grant.path)} is no path that rights can be granted at")
    for name in filter(None, grant.path.split(b"/")):
        validate_name(name)
    if grant.valid_until_milliseconds > LAST_MOMENT_MILLISECONDS:
        raise Refused("a grant ends after the year 9999")
    if grant.granted_by:
        parse_address(grant.granted_by)
    _check_size(grant)


def check_key_wrap(wrap: feed_pb2.KeyWrap) -> None:
    """One DataStore key for one member."""
    _check_ids("a DataStore's feed, key or wrapping key", [wrap.feed_id, wrap.key_name, wrap.recipient_key], HASH_BYTES)
    validate_domain(wrap.recipient)
    if len(wrap.wrapped) > MAX_WRAP_BYTES:
        raise Refused(f"a wrapped key of {len(wrap.wrapped)} bytes")


def check_invite(invite: feed_pb2.Invite) -> None:
    """An id, a public key, a tag, and terms."""
    lengths = len(invite.id), len(invite.public_key), len(invite.tag)
    if lengths != (ID_BYTES, HASH_BYTES, HASH_BYTES) or not 0 < len(invite.terms) <= MAX_TERMS_BYTES:
        raise Refused("a broken invite")


def check_key_backup(backup: feed_pb2.KeyBackup) -> None:
    """A home's keys, encrypted to a public key."""
    if len(backup.words_key) != HASH_BYTES or not 0 < len(backup.encrypted) <= MAX_BACKUP_BYTES:
        raise Refused("a key backup that no home can open")


def check_holding(holding: feed_pb2.Holding) -> None:
    """A statement about versions that can exist."""
    _check_ids("a DataStore's feed", [holding.feed_id], HASH_BYTES)
    _check_ids("a version", [*holding.except_versions, *holding.gained_versions, *holding.lost_versions], ID_BYTES)
    if max(holding.head.seq, holding.head.epoch_number, holding.followed_seq) > MAX_COUNT:
        raise Refused("a head that no feed can have")


def check_layout(layout: feed_pb2.Layout) -> None:
    """A version whose chunks can be listed: its size is the one that its pages can add up to."""
    _check_ids("a version", [layout.version_id], ID_BYTES)
    _check_ids("a page", [*layout.pages, *layout.key_pages], HASH_BYTES)
    if not 0 < layout.chunk_size_bytes <= MAX_CHUNK_SIZE_BYTES:
        raise Refused(f"chunks of {layout.chunk_size_bytes} bytes are none")
    if VersionLayout(layout.size_bytes, layout.chunk_size_bytes).page_count != len(layout.pages):
        raise Refused("a version lists other chunks than its size asks for")


def _check_ids(what: str, ids: Iterable[bytes], size: int) -> None:
    for id_ in ids:
        if len(id_) != size:
            raise Refused(f"{what} is named by {len(id_)} bytes instead of {size}")


def _check_size(message: Message) -> None:
    if message.ByteSize() > MAX_STATEMENT_BYTES:
        raise Refused(
            f"{message.ByteSize()} bytes are too much for one statement", f"{MAX_STATEMENT_BYTES} are allowed"
        )


def _shown(path: bytes) -> str:
    return repr(path_text(path[:120]))
