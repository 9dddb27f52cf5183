"""A failure of one TCP connection, without namespaces."""

import ctypes
import socket
import struct

from support.poor_machine import unavailable

SO_ATTACH_FILTER = 26
BPF_RETURN = 0x06


def drop_arriving_packets(connection: socket.socket) -> None:
    """From now on its kernel neither takes nor acknowledges anything, as behind a router that forgot it."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    try:
        connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))
    except PermissionError:
        unavailable("this kernel lets only root filter a TCP socket")
