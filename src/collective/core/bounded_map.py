"""A map that forgets."""

from collections import OrderedDict


class BoundedMap[K, V](OrderedDict[K, V]):
    """Holds `most` entries: with one more, that goes which was set the longest ago. Reading changes nothing."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self._most = most

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._most:
            self.popitem(last=False)
