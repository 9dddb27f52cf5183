"""What a process sends to other homes: copies, which it paces, and reads."""

from collective.identity import ComponentKind
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller


class Meter:
    """Counts the bytes that connections have delivered, from when each was added until it ends."""

    def __init__(self) -> None:
        self.counted_bytes = 0
        self.connections: dict[DataConnection, int] = {}  # `sent_bytes` at the last count

    def add(self, connection: DataConnection) -> None:
        if connection not in self.connections:
            self._count()  # drops those that have ended
            self.connections[connection] = connection.sent_bytes

    def take(self) -> int:
        """The bytes since the last call."""
        self._count()
        taken, self.counted_bytes = self.counted_bytes, 0
        return taken

    def _count(self) -> None:
        sent = {connection: connection.sent_bytes for connection in self.connections}
        self.counted_bytes += sum(sent.values()) - sum(self.connections.values())
        self.connections = {connection: size for connection, size in sent.items() if not connection.is_closed}


class Uplink:
    """Of a node, or of a coordinator, which adds what its nodes report. `replicas/pacing` decides the rate."""

    def __init__(self) -> None:
        self.bytes_per_second = 0  # of each connection that carries copies; 0: no limit
        self.copies, self.reads = Meter(), Meter()

    def pace(self, connection: DataConnection) -> None:
        """This connection carries copies."""
        self.copies.add(connection)
        connection.limit_rate(self.bytes_per_second)

    def limit(self, bytes_per_second: int) -> None:
        """Change the rate of every such connection."""
        self.bytes_per_second = bytes_per_second
        for connection in self.copies.connections:
            connection.limit_rate(bytes_per_second)

    def note_reader(self, caller: DataCaller, own_domain: str) -> None:
        """Other members' mounts and commands count: no program waits for a coordinator's reads."""
        if caller.peer.kind is ComponentKind.CLIENT and caller.peer.member_domain != own_domain:
            self.reads.add(caller.connection)
