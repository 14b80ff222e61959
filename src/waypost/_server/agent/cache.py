"""The latest response to each read, for use while the registry is unreachable."""

import time
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

_V = TypeVar("_V")

AGE_S_MAX: Final = 3_600.0
"""The maximum age of a usable response when an outage begins.

An older response probably lists instances that have moved. The limit excludes the outage itself,
because no newer response exists.
"""
_ENTRY_BYTES: Final = 1_024
"""The approximate memory that an entry uses in addition to its key and body."""


class Cache(Generic[_V]):
    """A cache that drops its oldest entries when it is full."""

    def __init__(self, bytes_max: int) -> None:
        self._free_bytes = self._bytes_max = bytes_max
        self._entries: dict[Hashable, tuple[_V, int, float]] = {}
        """The value, its size and the time of its arrival, oldest first."""

    def put(self, key: Hashable, value: _V, size: int) -> None:
        """Store a value whose key and body have ``size`` bytes, unless it is too large."""
        self.drop(key)
        size += _ENTRY_BYTES
        if size <= self._bytes_max // 2:
            self._entries[key] = value, size, time.monotonic()
            self._free_bytes -= size
            while self._free_bytes < 0:
                self.drop(next(iter(self._entries)))

    def drop(self, key: Hashable) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            self._free_bytes += entry[1]

    def find(self, key: Hashable, outage_s: float) -> tuple[_V, float] | None:
        """Return a value and its age in seconds, given the duration of the outage so far."""
        if (entry := self._entries.get(key)) is None:
            return None
        age_s = time.monotonic() - entry[2]
        return (entry[0], age_s) if age_s - outage_s <= AGE_S_MAX else None
