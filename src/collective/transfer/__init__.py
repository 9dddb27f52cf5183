"""Moves entries and chunks between members, as the catalogue says.

*peers*: where other members are reached, and calls to them. *content*: read a version from its holders, upload one.
*nodes*: this home's storage nodes, and what a node answers. *replicas*: copies of versions at other homes. *feeds*:
entries, gossip and snapshots between members. *writes*: changes taken in, leases, and changes on their way to another
owner. *deletion*: frees the space of released versions. *api*: what a coordinator answers to members, mounts and
commands. Modules are imported by name.
"""

__all__ = ["api", "content", "feeds", "nodes", "peers", "replicas", "time_slices", "writes"]
