"""Connection pools for the individual instances of a service, and the limits on their number.

A pool is closed when its instance is draining or gone, when it has not been used for a while, or
when its service or the process has too many. It is never closed while it has a call in flight. A
client closes only its own pools, during its calls, because they may belong to an event loop.

Pools are also keyed by destination, because a connection is verified for only one name.
"""

import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, Generic, TypeVar

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.mutual_tls import secured
from waypost._client.consumer.service import LiveService
from waypost._os.rng import random
from waypost._protocol.calls.destinations import Destination, WantedPort, destination_of
from waypost.model import Instance

SWEEP_S: Final = 1.0
"""The minimum time between scans for unused connection pools.

Scans run on the request path, so the interval keeps them from slowing down every call.
"""
UNUSED_S: Final = 20.0
"""How long an unused pool stays open. A working set leaves up to one behind per second."""
POOLS_MIN: Final = 4
"""A service's pools that are exempt from all limits, so that rare calls also find a connection."""
POOLS_MAX: Final = 128
"""The limit on a service's pools, to which each call in flight adds two.

It exceeds a working set, which is the subset of a large service that a consumer prefers.
"""
_CONNECTIONS_MAX: Final = 10
"""The most connections that a pool is assumed to keep, which is the default of requests."""
_RESERVED: Final = 0.25
"""The part of an equal share of the process's limit that other clients cannot take from a client.

It is small because clients that make no more calls keep their connections in addition.
"""
_counts: Final[dict[int, int]] = {}
"""The connections that count toward the process's limit, by the id of their ``InstancePools``."""
_P = TypeVar("_P")
_Call = tuple[TrackedEndpoint, str, WantedPort, bool, str]
"""The arguments of ``InstancePools.of`` after the service."""


def connections_max() -> int:
    """Return the limit for all clients of the process, which is half of its open-file limit."""
    files = -1 if sys.platform == "win32" else os.sysconf("SC_OPEN_MAX")
    return files // 2 if files > 0 else sys.maxsize


def _connections_allowed(own_count: int) -> float:
    """Return the part of the process's limit for a client that has ``own_count`` connections."""
    limit = connections_max()
    counts = _counts.copy().values()
    used_by_others = sum(counts) - own_count
    reserved = _RESERVED * limit / len(counts)
    return max(limit - used_by_others, reserved)


class _Entry(Generic[_P]):
    """One pool, with the arguments for which it was made and its latest use."""

    def __init__(self, pool: _P, call: _Call, destination: Destination) -> None:
        self.pool = pool
        self.call = call
        self.endpoint = call[0]
        self.destination = destination
        self.used_s = monotonic()
        self.connections = 1
        """An estimate of the pool's size, from the most calls that its instance had at once."""


class _Group(Generic[_P]):
    """The pools of one service."""

    def __init__(self) -> None:
        self.entries: dict[tuple[_Call, Destination], _Entry[_P]] = {}
        self.peak = 0
        """The most calls in flight recently, so that pools last from burst to burst."""
        self.peak_s = 0.0
        """The latest time at which more than half as many calls were in flight."""

    def count(self) -> int:
        """Return the number of connections that count toward the process's limit."""
        connections = [entry.connections for entry in self.entries.values()]
        return sum(connections[POOLS_MIN:])  # The first pools are exempt.


class _Latest(Generic[_P]):
    """The pool that a call has used, which is valid for one registration and one certificate."""

    def __init__(
        self, instance: Instance, certificate: object, entry: _Entry[_P], group: _Group[_P]
    ) -> None:
        self.instance = instance
        self.certificate = certificate
        self.entry = entry
        self.group = group


class InstancePools(Generic[_P]):
    """A connection pool of type ``_P`` for each instance and destination."""

    def __init__(
        self,
        make: Callable[[Instance, Destination], _P],
        is_busy: Callable[[_P], bool] | None = None,
    ) -> None:
        """Start without pools. By default, a pool is busy while its instance has any call."""
        self._make = make
        self._is_busy = is_busy
        self._groups: dict[LiveService, _Group[_P]] = {}
        self._latest: dict[_Call, _Latest[_P]] = {}
        """The pool for each endpoint's current registration, which is read without the lock."""
        self._lock = threading.Lock()
        self._sweeps_s = 0.0
        """The time at which the next scan for unused pools is due."""
        self._has_grown = False
        """Whether a pool was added since the limits were last applied."""
        weakref.finalize(self, _counts.pop, id(self), None)

    def of(
        self,
        service: LiveService,
        endpoint: TrackedEndpoint,
        name: str,
        port: WantedPort,
        needs_tls: bool,
        server_name: str = "",
    ) -> _P:
        """Return the pool for a call. The last arguments are those of ``destination_of``."""
        call = endpoint, name, port, needs_tls, server_name
        instance = endpoint.record.instance
        certificate = service.tls.certificate

        latest = self._latest.get(call)
        if (
            latest is None
            or latest.instance is not instance
            or latest.certificate is not certificate
        ):
            to = destination_of(instance, name, port, needs_tls, server_name)
            to = secured(to, instance, service)
            with self._lock:
                group = self._groups.setdefault(service, _Group())
                if (call, to) not in group.entries:
                    group.entries[call, to] = _Entry(self._make(instance, to), call, to)
                    self._has_grown = True
                latest = _Latest(instance, certificate, group.entries[call, to], group)
                self._latest[call] = latest

        # Record the use, on which the limits depend.
        entry = latest.entry
        group = latest.group
        now_s = monotonic()
        entry.used_s = now_s
        if endpoint.in_flight > entry.connections:
            entry.connections = min(endpoint.in_flight, _CONNECTIONS_MAX)
        if 2 * service.in_flight > group.peak:
            group.peak_s = now_s
            if service.in_flight > group.peak:  # noqa: PLR1730 (``max`` is slower)
                group.peak = service.in_flight
        return entry.pool

    def take_unused(self) -> Sequence[_P]:
        """Remove and return the pools that are no longer needed. The caller must close them."""
        now_s = monotonic()
        if now_s < self._sweeps_s and not self._has_grown:
            return ()

        taken: list[_P] = []
        with self._lock:
            self._has_grown = False
            if now_s >= self._sweeps_s:
                self._sweeps_s = now_s + SWEEP_S
                self._take_expired(now_s - UNUSED_S, taken)
            self._take_surplus(taken)
        return taken

    def take_all(self) -> Sequence[_P]:
        with self._lock:
            groups = self._groups
            self._groups = {}
            self._latest = {}
            _counts.pop(id(self), None)
        return [entry.pool for group in groups.values() for entry in group.entries.values()]

    def _take_expired(self, before_s: float, taken: list[_P]) -> None:
        """Move the pools to ``taken`` whose instance has left, or that are idle since a time."""
        for service, group in list(self._groups.items()):
            for entry in sorted(group.entries.values(), key=lambda entry: entry.used_s):
                endpoint = entry.endpoint
                is_gone = service.is_released or service.pool.find(endpoint.id) is not endpoint
                # To a server that is stopping, an open connection can look like a request.
                is_draining = endpoint.record.health == "draining"
                is_unused = entry.used_s < before_s and len(group.entries) > POOLS_MIN
                if is_gone or is_draining or is_unused:
                    self._take(group, entry, taken)

            if group.peak_s < before_s:
                group.peak = service.in_flight
            if not group.entries:
                del self._groups[service]

    def _take_surplus(self, taken: list[_P]) -> None:
        """Apply the limits, first to the service that has the most pools."""
        groups = [group for group in self._groups.values() if len(group.entries) > POOLS_MIN]
        if not groups:
            _counts.pop(id(self), None)
            return

        own_count = sum(group.count() for group in groups)
        _counts[id(self)] = own_count
        allowed = _connections_allowed(own_count)

        for group in sorted(groups, key=lambda group: -len(group.entries)):
            candidates = list(group.entries.values())
            service_limit = POOLS_MAX + 2 * group.peak
            while candidates:
                pools_max = POOLS_MIN if own_count > allowed else service_limit
                if len(group.entries) <= pools_max:
                    break

                # Choose at random. The least recently used pool would be the worst choice under
                # round robin, which needs that pool next.
                entry = candidates.pop(int(random() * len(candidates)))
                if self._take(group, entry, taken):
                    own_count -= entry.connections

        _counts[id(self)] = max(own_count, 0)

    def _take(self, group: _Group[_P], entry: _Entry[_P], taken: list[_P]) -> bool:
        """Move a pool to ``taken`` and return True, unless it is busy."""
        # Remove the shortcut before the check, because ``of`` reads it without the lock. An attempt
        # is in flight before it calls ``of``. The check therefore either sees the attempt, or the
        # attempt finds no shortcut and waits for the lock.
        self._latest.pop(entry.call, None)
        is_busy = self._is_busy(entry.pool) if self._is_busy else entry.endpoint.in_flight > 0
        if is_busy:
            return False

        del group.entries[entry.call, entry.destination]
        taken.append(entry.pool)
        return True
