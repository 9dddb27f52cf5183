"""What an owner set for a DataStore beside its copies: how long old contents are kept, append-only, quotas."""

from collective.core.address import member_identity
from collective.core.errors import Refused
from collective.wire import control_pb2, feed_pb2

DAY_SECONDS = 86_400
DEFAULT_KEEP_SECONDS = 30 * DAY_SECONDS
BACKUP_KEEP_SECONDS = 90 * DAY_SECONDS
MAX_KEEP_SECONDS = 100 * 366 * DAY_SECONDS
MAX_KEEP_VERSIONS = 1_000_000
MAX_QUOTA_BYTES = (1 << 63) - 1  # what a column holds


def limits_of(definition: feed_pb2.DataStoreDefinition) -> control_pb2.DataStoreLimits:
    """What counts for a DataStore: what its owner set, else the defaults. A quota of 0: none.

    A content that was replaced or removed is kept for `keep_seconds`. Of a file that is still there the newest
    `keep_versions` old contents stay beyond that. `append_only`: no file is changed or removed before `keep_seconds`
    have passed since it was written. `member_quotas` by member domain.
    """
    default = BACKUP_KEEP_SECONDS if definition.strategy == feed_pb2.BACKUP else DEFAULT_KEEP_SECONDS
    return control_pb2.DataStoreLimits(
        keep_seconds=definition.keep_seconds if definition.HasField("keep_seconds") else default,
        keep_versions=definition.keep_versions,
        append_only=definition.append_only,
        quota_bytes=definition.quota_bytes,
        member_quotas=definition.member_quotas,
    )


def change_limits(definition: feed_pb2.DataStoreDefinition, wanted: control_pb2.DataStoreLimits) -> None:
    """Set what is given; the rest stays."""
    for field in ("keep_seconds", "keep_versions", "append_only", "quota_bytes"):
        if wanted.HasField(field):
            setattr(definition, field, getattr(wanted, field))
    for domain, quota_bytes in wanted.member_quotas.items():
        if quota_bytes:
            definition.member_quotas[domain] = quota_bytes
        elif domain in definition.member_quotas:
            del definition.member_quotas[domain]


def inherit_retention(definition: feed_pb2.DataStoreDefinition, source: feed_pb2.DataStoreDefinition) -> None:
    """Keep old contents as `source` does. Where that has a default time, the longer of the two defaults counts."""
    keep_seconds = limits_of(source).keep_seconds
    if source.HasField("keep_seconds") or keep_seconds > limits_of(definition).keep_seconds:
        definition.keep_seconds = keep_seconds
    definition.keep_versions = source.keep_versions


def check_limits(definition: feed_pb2.DataStoreDefinition) -> None:
    """Raises: Refused (beyond what every home can count with)."""
    if definition.keep_seconds > MAX_KEEP_SECONDS:
        raise Refused("old versions cannot be kept for more than a hundred years")
    if definition.keep_versions > MAX_KEEP_VERSIONS:
        raise Refused(f"{definition.keep_versions} versions are too many", f"{MAX_KEEP_VERSIONS} can be kept")
    for domain in definition.member_quotas:
        member_identity(domain)  # as it is shown
    if max([definition.quota_bytes, *definition.member_quotas.values()]) > MAX_QUOTA_BYTES:
        raise Refused("a quota beyond all bounds")
