"""Limit the memory that the cached host lists of Nacos services use."""

from collections import OrderedDict
from typing import Final, Protocol

CACHE_BYTES_MAX: Final = 48 << 20
"""The maximum total memory for cached host lists.

Without a limit, a client could exhaust the memory by requesting one service under many different
spellings of its name.
"""
SWEEP_MS: Final = 60_000
"""How often the cached host lists of services without instances are dropped.

A sweep visits every cached list, so it should not run on every tick.
"""


class CachedList(Protocol):
    """A host list, which can rebuild its cached encodings at any time."""

    @property
    def is_gone(self) -> bool: ...

    def clear(self) -> None: ...


class CacheBudget:
    def __init__(self) -> None:
        self._sizes: OrderedDict[CachedList, int] = OrderedDict()
        self._total = 0
        self._swept_ms = 0

    def sweep(self, now_ms: int) -> None:
        """Drop the lists of services without instances, at most once in ``SWEEP_MS``."""
        if abs(now_ms - self._swept_ms) >= SWEEP_MS:
            self._swept_ms = now_ms
            gone = [hosts for hosts in self._sizes if hosts.is_gone]
            for hosts in gone:
                self._total -= self._sizes.pop(hosts)

    def record_size(self, hosts: CachedList, size: int) -> None:
        """Record the new size of a host list, in bytes.

        If the total exceeds ``CACHE_BYTES_MAX``, clear other lists, starting with the least
        recently updated.
        """
        self._total += size - self._sizes.pop(hosts, 0)
        while self._sizes and self._total > CACHE_BYTES_MAX:
            oldest, freed = self._sizes.popitem(last=False)
            oldest.clear()
            self._total -= freed
        self._sizes[hosts] = size
