"""Paths to another home: which exist, which one is used, and how a connection is opened over each.

- **path**: one way to a component; its `kind` (lan, direct, vpn …) and the place that is dialled over it (`choice`).
- **choice**: which path of one component is used, tried again, or left alone; protocol logic without I/O (`choice`).
- **table**: the choices of a process, for calls and data connections alike (`table`).
- **indirect path**: one that needs another home's help: a reverse connection, hole punching (`hole_punching`) or
  forwarding. Each kind has an opener; gRPC reaches it through a **local proxy** (`connector`).
"""

__all__ = ["choice", "connector", "table"]
