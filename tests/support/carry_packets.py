"""Carries every packet between hosts as their lines would: later, thinner, with losses. Runs in the bridge's namespace.

Reads one JSON object a line from stdin, each the whole state: `{"ports": {PORT: HOST}, "lines": {"HOST HOST": LINE},
"line": LINE}`, LINE as `support.networks.Line`, and answers "ready". Ends with its input.

The kernel of the test machines has no netem, so this takes the place of the bridge.
"""

import contextlib
import heapq
import json
import random
import select
import socket
import sys
import time
from typing import Any

ETH_P_ALL = 3
SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 15, 23
SO_RCVBUFFORCE = 33
VNET_HEADER_BYTES = 10  # checksums that are still to be computed travel with the packet
MAC_BYTES = 6


class _Carrier:
    def __init__(self) -> None:
        self._ports: dict[str, socket.socket] = {}
        self._hosts: dict[socket.socket, str] = {}
        self._port_of: dict[bytes, socket.socket] = {}  # hardware address -> where it was seen last
        self._line: dict[str, float] = {}
        self._lines: dict[str, dict[str, float]] = {}
        self._free_at: dict[tuple[str, str], float] = {}  # when all that is queued has been sent
        self._arrived_at: dict[tuple[str, str], float] = {}  # jitter does not reorder
        self._queue: list[tuple[float, int, socket.socket, bytes]] = []
        self._count = 0

    def set(self, told: dict[str, Any]) -> None:
        for name, host in told["ports"].items():
            if name not in self._ports:
                port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
                port.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
                port.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
                port.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
                port.bind((name, ETH_P_ALL))
                self._ports[name] = port
            self._hosts[self._ports[name]] = host
        self._line, self._lines = told["line"], told["lines"]

    def run(self) -> None:
        while True:
            wait = max(0.0, self._queue[0][0] - time.monotonic()) if self._queue else None
            for ready in select.select([sys.stdin, *self._hosts], [], [], wait)[0]:
                if ready is sys.stdin:
                    told = sys.stdin.readline()
                    if not told:
                        return
                    self.set(json.loads(told))
                    print("ready", flush=True)
                else:
                    self._take(ready)
            while self._queue and self._queue[0][0] <= time.monotonic():
                _, _, port, packet = heapq.heappop(self._queue)
                with contextlib.suppress(OSError):  # the host is gone
                    port.send(packet)

    def _take(self, source: socket.socket) -> None:
        try:
            packet = source.recv(1 << 17)
        except OSError:
            return
        frame = memoryview(packet)[VNET_HEADER_BYTES:]
        target, sender = bytes(frame[:MAC_BYTES]), bytes(frame[MAC_BYTES : 2 * MAC_BYTES])
        self._port_of[sender] = source
        known = self._port_of.get(target)
        for port in self._hosts if known is None else [known]:
            if port is not source:
                self._send(source, port, packet)

    def _send(self, source: socket.socket, port: socket.socket, packet: bytes) -> None:
        way = self._hosts[source], self._hosts[port]
        line = self._lines.get(" ".join(sorted(way)), self._line)
        now = sent = time.monotonic()
        if line["mbit"]:
            sent = max(now, self._free_at.get(way, 0.0))
            if (sent - now) * 1000 > line["buffer_ms"]:
                return
            sent = self._free_at[way] = sent + len(packet) / (line["mbit"] * 125_000)
        if random.random() * 100 < line["loss_percent"]:
            return
        late = line["rtt_ms"] / 2 + random.random() * line["jitter_ms"]
        arrives = self._arrived_at[way] = max(self._arrived_at.get(way, 0.0), sent + late / 1000)
        self._count += 1
        heapq.heappush(self._queue, (arrives, self._count, port, packet))


_Carrier().run()
