"""What a coordinator knows about one of its storage nodes."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from collective.core.address import FederatedAddress
from collective.net.data.connection import DataConnection
from collective.wire import control_pb2, feed_pb2, lane_pb2


@dataclass(frozen=True)
class EmbeddedNode:
    """The node that a coordinator starts as its child process. The defaults stand for none."""

    address: str = ""
    port: int = 0  # of its data connections; 0: any
    log: str = ""
    start_error: Callable[[], tuple[str, str]] = lambda: ("", "")  # why it last exited, and the remedy, if known


@dataclass
class NodeRecord:
    """One registered node. `places`: where this coordinator dials it. `connection`: the open one, if any."""

    address: FederatedAddress
    capacity_bytes: int
    labels: dict[str, str]
    endpoints: list[feed_pb2.Endpoint]
    places: list[str]
    connection: DataConnection | None = None
    status: lane_pb2.NodeStatusReply | None = None
    missing: frozenset[bytes] = frozenset()  # ids of chunks it set aside as broken and does not have again
    reads_many_layouts: bool = False  # of one ticket
    dial_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    is_empty: bool = False  # its last status counted no chunk, and no later call suggested one
    directly_served_bytes: int = 0  # relayed from its disk, and not yet in its own count
    is_scrub_due: bool = False  # the next request for its status has it begin one
    instance_id: bytes | None = None  # in its last status
    registered_id: bytes = b""  # the `instance_id` of its last registration
    duplicate: str = ""  # the place of another process that registers under its name, and is refused …
    duplicate_id: bytes = b""  # … its `instance_id` …
    duplicate_at: float = 0.0  # … and when it last was
    probe: asyncio.Task[None] | None = None  # the last request for its status while it was silent
    search_rank: float = 0.0  # lowest first: minus the time of its last hit, or the time of its last failure
    skipped_until: float = 0.0  # by `holding_now`: after a failed search, for as long as that took
    silent_since: float = math.inf  # the start of the first failed call after its last answer
    is_reported_silent: bool = False
    is_reported_without_heads: bool = False
    trouble: tuple[str, str] = ("", "")  # why it cannot store chunks, if known, and the remedy
    refusal: tuple[str, str] = ("", "")  # why one side refused the other's certificate, and the remedy

    @property
    def writable_status(self) -> lane_pb2.NodeStatusReply | None:
        """Its status while its disk can be written to: a read-only one is not full, and no safe place for a chunk."""
        return None if self.status is None or self.status.is_read_only else self.status

    @property
    def withholds_chunks(self) -> bool:
        """Whether it does not answer, and may have some."""
        return self.status is None and not self.is_empty

    @property
    def is_unreachable(self) -> bool:
        """Whether it gave no status, and has not been connected since: a call would probably wait for its timeout."""
        return self.is_reported_silent and (self.connection is None or self.connection.is_closed)

    @property
    def has_failed_disk(self) -> bool:
        """Whether it gave an error in place of its status. Its index may still list the chunks."""
        return self.status is None and bool(self.trouble[0])

    @property
    def is_bucket(self) -> bool:
        """Whether its status names an object store."""
        return self.status is not None and self.status.storage_path.startswith("s3://")

    @property
    def store_read_error(self) -> str:
        """Why its object store may not give its chunks; "" also for one that only refuses changes, as when full."""
        if self.status is None or self.status.store_fault == lane_pb2.ONLY_CHANGES:
            return ""
        return self.status.last_disk_error if self.is_bucket and not self.is_empty else ""

    @property
    def is_silent_to_others(self) -> bool:
        """Whether other homes must not count on its chunks. Single unreadable objects are no reason."""
        if self.status is None:
            return self.withholds_chunks
        return bool(self.store_read_error) and self.status.store_fault != lane_pb2.SOME_READS

    @property
    def data_addresses(self) -> list[str]:
        """Where other components may dial it; last the places that may be valid on this machine only."""
        return list(dict.fromkeys([*(endpoint.lane for endpoint in self.endpoints), *self.places]))

    def location(self) -> control_pb2.NodeLocation:
        return control_pb2.NodeLocation(address=str(self.address), lane_addresses=self.data_addresses)
