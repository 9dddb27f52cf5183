"""What the root feed says beside the member list: whose home signs there, until when the root counts, who may take
over."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import decode, parse_entry
from collective.wire import feed_pb2


@dataclass(frozen=True)
class RootFeed:
    """`signer` is the member whose home signs there, "" while nothing is here; `certificate` (DER) the root's as it was
    last signed, b"" for the first; `deputies` by member domain."""

    signer: str = ""
    certificate: bytes = b""
    deputies: Mapping[str, feed_pb2.Deputy] = field(default_factory=dict)


def read_root_feed(database: Database, feed: object) -> RootFeed:
    """The state at the end of the root feed, whose number is `feed`. Reads the entries themselves, of which there are
    few: operations that an earlier release stored and skipped thus take effect after an upgrade."""
    founder = database.row("SELECT domain FROM members ORDER BY roster_order, domain LIMIT 1")
    signer = first = str(founder[0]) if founder else ""
    certificate, deputies = b"", dict[str, feed_pb2.Deputy]()
    for (raw,) in database.rows("SELECT entry FROM entries WHERE feed = ? ORDER BY seq", feed):
        body = decode(feed_pb2.RootBody, parse_entry(raw).public_part)
        if body.HasField("epoch_start"):
            signer = body.epoch_start.opened_by or first
        for operation in body.operations:
            if operation.HasField("successor_root"):
                certificate = operation.successor_root.certificate
            elif operation.HasField("deputy"):
                deputies[operation.deputy.member_domain] = operation.deputy
            elif operation.HasField("remove_member"):
                deputies.pop(operation.remove_member.member_domain, None)
    return RootFeed(signer, certificate, deputies)
