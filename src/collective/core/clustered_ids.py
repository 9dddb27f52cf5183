"""Random ids that lie close together in an index when they are made one after the other.

With uniformly random ids, each new row changes another page of every index, and a commit writes all these pages twice.
"""

import os

ID_BYTES = 16
AUTHOR_BYTES = 4  # at the end of an operation's id: the same in all operations of one mount
CLUSTER_IDS = 256  # about what one entry names; `catalog/file_counts` recounts a cluster when one of them changes


class ClusteredIds:
    """Makes ids whose first bytes are drawn once for a cluster. The others keep them unique, also between threads."""

    def __init__(self, prefix_bytes: int) -> None:
        self._prefix = bytes(prefix_bytes)
        self._left = 0

    def __call__(self) -> bytes:
        drawn, size = os.urandom(ID_BYTES), len(self._prefix)
        if self._left <= 0:
            self._prefix, self._left = drawn[:size], CLUSTER_IDS
        self._left -= 1
        return self._prefix + drawn[size:]


new_version_id = ClusteredIds(2)
new_operation_id = ClusteredIds(1)  # the second byte tells conflict copies apart by name
