"""Connections between components. They prove who is at the other end, and know nothing of what they carry.

- **data connection**: one TLS connection with calls and byte ranges, on which either side may ask
  (`data/server`).
- **frame**: one header, one head (a small message), one body (raw bytes) on a data connection (`data/frames`).
- **channel**: the client's end of gRPC calls (`rpc/client`).
- **endpoint**: a place to dial, `HOST:PORT`, or `TYPE:HOST:PORT` with its path kind (`endpoints`).
- **path**: one of several ways to a component; which is used is chosen in one place (`paths`).

Modules are imported by name: a command that asks its own coordinator needs neither certificates nor data connections.
"""

import os

# The gRPC library reads these when it is loaded: without them every child process makes it complain on stderr.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# TLS 1.3 only. The library has no setting for it in Python, and its suites for 1.3 are not in this list: of those for
# 1.2 it leaves one that needs an RSA certificate, which no home has, so that a 1.2 handshake finds no common one.
os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-RSA-AES256-GCM-SHA384"

__all__ = ["data", "dns", "endpoints", "paths", "rpc", "tls"]
