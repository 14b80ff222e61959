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

import msgspec

from waypost._compat.consul.blocking_queries import TIMED, Topic, Wake
from waypost._compat.consul.topics import wake_on_change
from waypost._server.registry.views.interface import ReadView
from waypost.model import Revision, ServiceName

# The number of distinct checksum values. An index combines a 20-bit checksum with a Unix timestamp.
# The result stays below 2**53, so JavaScript clients can represent it exactly.
_CHECKSUMS: Final = 1 << 20

# The maximum number of cached indexes. To bound memory use, the least recently used index is
# dropped when the cache reaches this size.
_CACHE_MAX: Final = 100_000

# How long an unused index stays cached. It exceeds the longest wait of a blocking query.
UNUSED_S: Final = 900.0

# This node's change counter for a service's instances, and the revision of the service's checks. It
# is cheaper to compare than a checksum is to compute, but other nodes have different values.
_DataVersion = tuple[int, Revision]


class _CachedIndex(msgspec.Struct, frozen=True, gc=False):
    """The time-based index that this node last computed for a service."""

    index: Revision
    # The version of the data that the index stands for, or None if there were no instances.
    version: _DataVersion | None
    used_s: float


# The starting point for a service that is not in the cache.
_NEVER_HAD_INSTANCES: Final = _CachedIndex(index=TIMED, version=None, used_s=0.0)

# The index of each service that uses other sites, least recently used first.
TimedIndexes = OrderedDict[ServiceName, _CachedIndex]


def _expire(cached: TimedIndexes) -> None:
    """Drop the unused indexes, and do so again later if any remain."""
    used_since_s = time.monotonic() - UNUSED_S
    while cached:
        oldest = next(iter(cached.values()))
        if oldest.used_s > used_since_s:
            break
        cached.popitem(last=False)
    if cached:
        asyncio.get_running_loop().call_later(UNUSED_S, _expire, cached)


class SpillTopic(msgspec.Struct, eq=False):
    """A topic for the instances that a service name resolves to, at any site."""

    reads: ReadView
    timed_indexes: TimedIndexes
    name: ServiceName
    here: Topic  # The topic for the local instances.
    since: Revision  # The index that the client sent.
    grants_revision: Revision

    def _is_timed(self) -> bool:
        """Return True if the service needs a time-based index, or the client or node has one."""
        uses_other_sites = not self.reads.locate(self.name).is_plain
        return uses_other_sites or self.since >= TIMED or self.name in self.timed_indexes

    def index(self) -> Revision:
        if not self._is_timed():
            return self.here.index()

        # The sum grows with both parts, and new grants give it another checksum.
        index = self._timed_index() + self.grants_revision
        checksum = _checksum_in(index)
        if self.since >= TIMED and _checksum_in(self.since) == checksum:
            # The client is up to date. Its index may still contain a different timestamp, assigned
            # by another node, so return that index unchanged.
            return self.since

        # The client's index may be from a node whose clock is ahead. Stay above it, but keep this
        # node's checksum.
        return _next_index(checksum, at_least=max(index, self.since))

    def _timed_index(self) -> Revision:
        """Return this node's index for the service, and advance it if the data has changed."""
        location = self.reads.locate(self.name)
        checks_revision = self.reads.catalog.checks.revision_of(location.service)
        version = (location.version, checks_revision) if location.instances else None

        last = self.timed_indexes.get(self.name, _NEVER_HAD_INSTANCES)
        index = last.index
        if version != last.version:
            # Responses also show the checks, which the checksum of the instances does not cover.
            checksum = (self.reads.checksum(self.name) + checks_revision) % _CHECKSUMS
            has_gained_instances = last.version is None
            if has_gained_instances or checksum != _checksum_in(index):
                index_of_now = int(time.time()) * _CHECKSUMS
                index = _next_index(checksum, at_least=max(index + 1, index_of_now))

        if index > TIMED:  # The index stays at ``TIMED`` until the service has had instances.
            self._remember(index, version)
        return index

    def _remember(self, index: Revision, version: _DataVersion | None) -> None:
        cached = self.timed_indexes
        now_s = time.monotonic()
        if not cached:  # The timer runs only while the cache has entries.
            asyncio.get_running_loop().call_later(UNUSED_S, _expire, cached)
        cached[self.name] = _CachedIndex(index, version, now_s)
        cached.move_to_end(self.name)
        if len(cached) > _CACHE_MAX:
            cached.popitem(last=False)

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since if self._is_timed() else self.here.has_changed(since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        stop_here = self.here.watch(wake)
        stop = wake_on_change(self.reads.across_sites(), self.name, wake)

        def end() -> None:
            stop_here()
            stop()

        return end


def _checksum_in(index: Revision) -> int:
    return index % _CHECKSUMS


def _next_index(checksum: int, *, at_least: Revision) -> Revision:
    """Return the smallest index from ``at_least`` on that has ``checksum`` in its low bits."""
    return at_least + (checksum - at_least) % _CHECKSUMS
