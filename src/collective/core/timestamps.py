"""File times as they are stored: signed 64-bit nanoseconds since 1970, in the database and in every message."""

EARLIEST_NS = -(1 << 63)  # 21 September 1677
LATEST_NS = (1 << 63) - 1  # 11 April 2262


def storable_ns(time_ns: int) -> int:
    """The time itself, or the nearest one that can be stored.

    File systems know earlier and later dates, and Windows writes 1601 for "none". Linux file systems clamp such a date
    in the same way when a file is copied to them. Source: utimensat(2), timestamp_truncate in the kernel's fs/inode.c.
    """
    return min(max(time_ns, EARLIEST_NS), LATEST_NS)
