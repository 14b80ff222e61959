"""Answers for one service that may have instances of other sites in them.

Until a service spills over, its index is a revision as everywhere else.  From then on no single log
orders its changes, so the index is made of the time of the change and, in its last bits, a checksum
of the instances.  The time makes it grow.  The checksum lets any node tell whether a client is up
to date, whatever the clock of the node that it asked before.
"""

import time
from collections.abc import Callable
from typing import Final

from waypost._server.api.consul.blocking_queries import TIMED, Topic, Wake, WakingReader
from waypost._server.registry.views.interface import ReadView
from waypost.model import Revision, ServiceName

_CHECKSUMS: Final = 1 << 20
_CACHE_MAX: Final = 100_000

TimedIndexes = dict[ServiceName, tuple[object, Revision]]
"""For each service that has spilled over, its last returned state and the index of that state."""


class SpillTopic:
    """What one query reads: the instances that a name stands for, at whichever sites."""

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
        found = self._reads.locate(self._name)
        return self._since >= TIMED or not found.is_plain or self._name in self._timed_indexes

    def index(self) -> Revision:
        if not self._is_timed():
            return self._here.index()
        found, cached = self._reads.locate(self._name), self._timed_indexes
        checks = self._reads.catalog.checks.revision_of(found.service)
        state = (found.version, checks) if found.instances else None
        before, index = cached.get(self._name, (None, TIMED))
        if state != before:
            checksum = checks + self._reads.checksum(self._name)
            if checksum % _CHECKSUMS != index % _CHECKSUMS or before is None:
                index = _next_with(checksum, max(index + 1, int(time.time()) * _CHECKSUMS))
            if len(cached) >= _CACHE_MAX:
                cached.clear()
            cached[self._name] = state, index
        if self._since >= TIMED and (index - self._since) % _CHECKSUMS == 0:
            return self._since  # another node has told the same, at another time
        return _next_with(index, max(index, self._since))

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since if self._is_timed() else self._here.has_changed(since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        stop_here = self._here.watch(wake)
        stop = self._reads.across_sites().listen(self._name, WakingReader(wake))

        def end() -> None:
            stop_here()
            stop()

        return end


def _next_with(checksum: int, lowest: Revision) -> Revision:
    """The first index from ``lowest`` on that ends with the checksum."""
    return lowest + (checksum - lowest) % _CHECKSUMS
