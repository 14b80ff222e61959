"""Compute blocking-query indexes for services that include instances from other sites.

A service's index is normally a revision. When a service spills over, meaning that it also uses
instances from another site, its changes come from several logs and no single revision orders them.
The index then has the time of the change in its high bits and a checksum of the instances in its
low bits. The time ensures that the index increases. The checksum lets any node decide whether a
client is up to date, even if the client got its index from a node with a different clock.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from waypost._compat.consul.blocking_queries import TIMED, Topic, Wake
from waypost._compat.consul.topics import wake_on_change
from waypost._server.registry.views.interface import ReadView
from waypost.model import Revision, ServiceName

_CHECKSUMS: Final = 1 << 20
"""The number of distinct checksum values.

An index combines a 20-bit checksum with a Unix timestamp. The result stays below 2**53, so
JavaScript clients can represent it exactly.
"""
_CACHE_MAX: Final = 100_000
"""The maximum number of cached indexes.

To bound memory use, the least recently used index is dropped when the cache reaches this size.
"""
UNUSED_S: Final = 900.0
"""How long an unused index stays cached. It exceeds the longest wait of a blocking query."""

TimedIndexes = OrderedDict[ServiceName, tuple[object, Revision, float]]
"""The last state, index and time of use of each service that uses other sites, oldest use first."""


def _expire(cached: TimedIndexes) -> None:
    """Drop the unused indexes, and do so again later if any remain."""
    used_since_s = time.monotonic() - UNUSED_S
    while cached:
        _, _, used_s = next(iter(cached.values()))
        if used_s > used_since_s:
            break
        cached.popitem(last=False)
    if cached:
        asyncio.get_running_loop().call_later(UNUSED_S, _expire, cached)


class SpillTopic:
    """A topic for the instances that a service name resolves to, at any site.

    ``here`` is the topic for the local instances, and ``since`` is the index that the client sent.
    An index is *timed* if it consists of a time and a checksum. Such indexes start at ``TIMED``,
    and smaller ones are revisions.
    """

    def __init__(
        self,
        reads: ReadView,
        timed_indexes: TimedIndexes,
        name: ServiceName,
        here: Topic,
        since: Revision,
    ) -> None:
        self._reads = reads
        self._timed_indexes = timed_indexes
        self._name = name
        self._here = here
        self._since = since

    def _is_timed(self) -> bool:
        """Return True if the service needs a timed index, or the client or this node has one."""
        location = self._reads.locate(self._name)
        return self._since >= TIMED or not location.is_plain or self._name in self._timed_indexes

    def index(self) -> Revision:
        if not self._is_timed():
            return self._here.index()

        index = self._timed_index()
        if self._since >= TIMED and _have_same_checksum(index, self._since):
            # The client is up to date. Its index may still contain a different timestamp, assigned
            # by another node, so return that index unchanged.
            return self._since
        return _next_with(index, max(index, self._since))

    def _timed_index(self) -> Revision:
        """Return this node's index for the service, and advance it if the checksum has changed."""
        location = self._reads.locate(self._name)
        checks_revision = self._reads.catalog.checks.revision_of(location.service)
        state = (location.version, checks_revision) if location.instances else None

        last_state, index, _ = self._timed_indexes.get(self._name, (None, TIMED, 0.0))
        if state != last_state:
            checksum = checks_revision + self._reads.checksum(self._name)
            if last_state is None or not _have_same_checksum(checksum, index):
                index_of_now = int(time.time()) * _CHECKSUMS
                index = _next_with(checksum, max(index + 1, index_of_now))

        if index > TIMED:  # The index stays at ``TIMED`` until the service has had instances.
            self._remember(state, index)
        return index

    def _remember(self, state: object, index: Revision) -> None:
        cached = self._timed_indexes
        now_s = time.monotonic()
        if not cached:
            asyncio.get_running_loop().call_later(UNUSED_S, _expire, cached)
        cached[self._name] = state, index, now_s
        cached.move_to_end(self._name)
        if len(cached) > _CACHE_MAX:
            cached.popitem(last=False)

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since if self._is_timed() else self._here.has_changed(since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        stop_here = self._here.watch(wake)
        stop = wake_on_change(self._reads.across_sites(), self._name, wake)

        def end() -> None:
            stop_here()
            stop()

        return end


def _have_same_checksum(first: int, second: int) -> bool:
    return first % _CHECKSUMS == second % _CHECKSUMS


def _next_with(checksum: int, lowest: Revision) -> Revision:
    """Return the smallest index that is >= ``lowest`` and has ``checksum`` in its low bits."""
    return lowest + (checksum - lowest) % _CHECKSUMS
