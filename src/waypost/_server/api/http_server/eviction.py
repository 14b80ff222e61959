"""Choose the connection that is closed when there are too many idle ones.

The clients behind a proxy or an agent have one address, and a request shows its token only after it
has arrived. Refusing the newest connection would therefore let a flood lock out every tenant at
that address. The oldest connection is closed instead, which rarely belongs to an active client.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

from waypost._server.indexes import discard_from

_T = TypeVar("_T")


class EvictionOrder(Generic[_T]):
    """Groups of items, each ordered by the time of the latest ``touch``."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, OrderedDict[_T, None]] = {}
        self._keys: dict[_T, Hashable] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, item: _T) -> bool:
        return item in self._keys

    def size_of(self, key: Hashable) -> int:
        return len(self._groups.get(key, ()))

    def touch(self, key: Hashable, item: _T) -> None:
        """Make an item the newest of a group, and remove it from any other group."""
        if self._keys.get(item) == key:
            self._groups[key].move_to_end(item)
        else:
            self.discard(item)
            self._keys[item] = key
            self._groups.setdefault(key, OrderedDict())[item] = None

    def discard(self, item: _T) -> None:
        if (key := self._keys.pop(item, None)) is not None:
            discard_from(self._groups, key, item)

    def pop(self, key: Hashable = None) -> _T:
        """Remove and return the oldest item of a group, by default of the largest group."""
        group = max(self._groups.values(), key=len) if key is None else self._groups[key]
        item = next(iter(group))
        self.discard(item)
        return item
