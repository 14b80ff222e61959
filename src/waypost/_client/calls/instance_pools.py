"""Connection pools for the individual instances of a service, and the limits on their number.

Each HTTP or gRPC client has one ``InstancePools``, with this structure::

    InstancePools
        _ServicePools    one for each service
            _Entry       one for each pair of ``_Wanted`` and ``Destination``; it holds one pool
        _Shortcut        one for each ``_Wanted``; it caches the entry that was used last

A call wants an instance, under the name and the port in the caller's URL. The ``Destination`` for
that changes if the instance registers another port, or the certificate is renewed.

A pool is closed for one of these reasons, but never while it has a call in flight:

1. Its instance is draining or gone.
2. It has not been used for ``UNUSED_S``.
3. Its service has more pools than ``POOLS_BASE`` plus twice its recent peak of calls in flight.
4. The client has more connections than the process allows it (see ``ConnectionBudget``).

Reasons 2 to 4 leave each service at least ``POOLS_MIN`` pools. A client closes only its own pools,
and only during its calls, because the pools may belong to an event loop.
"""

import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

import msgspec

from waypost._base.os.rng import random
from waypost._base.protocol.calls.destinations import Destination, WantedPort, destination_of
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.mutual_tls import secured
from waypost._client.consumer.service import LiveService
from waypost.model import Instance

# Each client may keep this fraction of `limit / clients`, even if the others use up the limit. With
# 512 connections and 8 clients, for example, each may keep 16. The fraction is small because an
# idle client never closes connections, so the guarantee can push the process over its limit.
_GUARANTEED_FRACTION: Final = 0.25

# The minimum time between scans for unused connection pools. Scans run on the request path, so the
# interval keeps them from slowing down every call.
SWEEP_S: Final = 1.0

# How long an unused pool stays open. A consumer calls only a working set of a large service, and
# replaces up to one of its instances per second. Each replacement leaves an unused pool behind.
UNUSED_S: Final = 20.0

# The number of pools that a service keeps despite all limits, so that rare calls find one.
POOLS_MIN: Final = 4

# A service keeps at most `POOLS_BASE + 2 * calls in flight` pools. That is more than a working set,
# so the pools of its instances stay open.
POOLS_BASE: Final = 128

# The most connections that a pool is assumed to keep, which is the default of requests.
_CONNECTIONS_MAX: Final = 10


def connections_max() -> int:
    """Return the limit for all clients of the process, which is half of its open-file limit."""
    files = -1 if sys.platform == "win32" else os.sysconf("SC_OPEN_MAX")
    return files // 2 if files > 0 else sys.maxsize


class ConnectionBudget:
    """Divides a process's limit on pooled connections between its HTTP and gRPC clients.

    It holds the number of connections that each client has. Threads share it without a lock.
    """

    def __init__(self) -> None:
        self._connections_by_client: dict[int, int] = {}

    def record(self, client_id: int, connections: int) -> None:
        self._connections_by_client[client_id] = connections

    def remove(self, client_id: int) -> None:
        self._connections_by_client.pop(client_id, None)

    def allowance(self, own_connections: int) -> float:
        """Return how many connections a client may keep. It must first ``record`` its own."""
        limit = connections_max()
        counts = self._connections_by_client.copy().values()  # Other threads may change the dict.
        used_by_others = sum(counts) - own_connections
        guaranteed = _GUARANTEED_FRACTION * limit / len(counts)
        return max(limit - used_by_others, guaranteed)


_process_budget: Final = ConnectionBudget()

# What a call connects to: the endpoint, name, port, needs_tls and server_name passed to `of`. It is
# a plain tuple because every request builds one, and it is only used as a key.
_Wanted = tuple[TrackedEndpoint, str, WantedPort, bool, str]


class _Entry[P]:
    def __init__(
        self, pool: P, endpoint: TrackedEndpoint, wanted: _Wanted, destination: Destination
    ) -> None:
        self.pool = pool
        self.endpoint = endpoint
        self.wanted = wanted
        self.destination = destination
        self.used_s = monotonic()

        # An estimate of the pool's size, from the most calls that its instance had at once.
        self.connections = 1


class _ServicePools[P]:
    """The pools of one service, and its recent peak of calls in flight.

    The limit on the pools follows the peak instead of the current number of calls, so that the
    pools last from one burst of calls to the next. The peak is reset once the service has had at
    most half as many calls in flight for ``UNUSED_S``.
    """

    def __init__(self) -> None:
        self.entries: dict[tuple[_Wanted, Destination], _Entry[P]] = {}
        self.peak_in_flight = 0
        self.last_near_peak_s = 0.0

    def reset_old_peak(self, in_flight: int, cutoff_s: float) -> None:
        if self.last_near_peak_s < cutoff_s:
            self.peak_in_flight = in_flight

    def pools_max(self) -> int:
        return POOLS_BASE + 2 * self.peak_in_flight

    def has_more_than_minimum(self) -> bool:
        return len(self.entries) > POOLS_MIN

    def count_connections(self) -> int:
        """Return the number of connections that count toward the process's limit."""
        connections = [entry.connections for entry in self.entries.values()]
        return sum(connections[POOLS_MIN:])  # The first pools are exempt.


class _Shortcut[P](msgspec.Struct, eq=False):
    """The latest pool for a ``_Wanted``. It is valid for one registration and certificate."""

    instance: Instance
    certificate: object
    entry: _Entry[P]
    group: _ServicePools[P]


class InstancePools[P]:
    def __init__(
        self,
        make: Callable[[Instance, Destination], P],
        is_busy: Callable[[P], bool] | None = None,
    ) -> None:
        """Start without pools. By default, a pool is busy while its instance has any call."""
        self._make = make
        self._is_busy = is_busy
        self._groups: dict[LiveService, _ServicePools[P]] = {}
        # A cache with which most calls find their pool without taking the lock.
        self._shortcuts: dict[_Wanted, _Shortcut[P]] = {}

        self._lock = threading.Lock()
        self._next_sweep_s = 0.0
        self._has_grown = False  # Whether a pool was added since the limits were last applied.
        # A client that is garbage collected must no longer count toward the process's limit.
        weakref.finalize(self, _process_budget.remove, id(self))

    def of(
        self,
        service: LiveService,
        endpoint: TrackedEndpoint,
        name: str,
        port: WantedPort,
        needs_tls: bool,
        server_name: str = "",
    ) -> P:
        """Return the pool for a call. The last arguments are those of ``destination_of``."""
        wanted = endpoint, name, port, needs_tls, server_name
        instance = endpoint.record.instance
        certificate = service.tls.certificate

        shortcut = self._shortcuts.get(wanted)
        if (
            shortcut is None
            or shortcut.instance is not instance
            or shortcut.certificate is not certificate
        ):
            destination = destination_of(instance, name, port, needs_tls, server_name)
            destination = secured(destination, instance, service)
            key = wanted, destination
            with self._lock:
                group = self._groups.setdefault(service, _ServicePools())
                if key not in group.entries:
                    pool = self._make(instance, destination)
                    group.entries[key] = _Entry(pool, endpoint, wanted, destination)
                    self._has_grown = True
                shortcut = _Shortcut(instance, certificate, group.entries[key], group)
                self._shortcuts[wanted] = shortcut

        # Record the use, on which the limits depend. This is inline because every request runs it.
        now_s = monotonic()
        entry = shortcut.entry
        entry.used_s = now_s
        if endpoint.in_flight > entry.connections:
            entry.connections = min(endpoint.in_flight, _CONNECTIONS_MAX)

        group = shortcut.group
        is_near_peak = 2 * service.in_flight > group.peak_in_flight
        if is_near_peak:
            group.last_near_peak_s = now_s
            if service.in_flight > group.peak_in_flight:  # noqa: PLR1730 (``max`` is slower)
                group.peak_in_flight = service.in_flight
        return entry.pool

    def take_unused(self) -> Sequence[P]:
        """Remove and return the pools that are no longer needed. The caller must close them."""
        now_s = monotonic()
        if now_s < self._next_sweep_s and not self._has_grown:
            return ()

        taken: list[P] = []
        with self._lock:
            self._has_grown = False
            if now_s >= self._next_sweep_s:
                self._next_sweep_s = now_s + SWEEP_S
                self._take_expired(now_s - UNUSED_S, taken)
            self._take_surplus(taken)
        return taken

    def take_all(self) -> Sequence[P]:
        with self._lock:
            groups = self._groups
            self._groups = {}
            self._shortcuts = {}
            _process_budget.remove(id(self))
        return [entry.pool for group in groups.values() for entry in group.entries.values()]

    def _take_expired(self, cutoff_s: float, taken: list[P]) -> None:
        """Take each pool whose instance is leaving, or that was last used before ``cutoff_s``."""
        for service, group in list(self._groups.items()):
            for entry in sorted(group.entries.values(), key=lambda entry: entry.used_s):
                endpoint = entry.endpoint
                is_gone = _is_gone(endpoint, service)
                # A server that is stopping may mistake an idle connection for a pending request,
                # and delay its exit.
                is_draining = endpoint.record.health == "draining"
                is_unused = entry.used_s < cutoff_s and group.has_more_than_minimum()
                if is_gone or is_draining or is_unused:
                    self._take(group, entry, taken)

            group.reset_old_peak(service.in_flight, cutoff_s)
            if not group.entries:
                del self._groups[service]

    def _take_surplus(self, taken: list[P]) -> None:
        """Take pools until both limits hold, beginning with the service that has the most pools."""
        groups = [group for group in self._groups.values() if group.has_more_than_minimum()]
        if not groups:
            _process_budget.remove(id(self))
            return

        connections = sum(group.count_connections() for group in groups)
        _process_budget.record(id(self), connections)
        connections_allowed = _process_budget.allowance(connections)

        for group in sorted(groups, key=lambda group: -len(group.entries)):
            candidates = list(group.entries.values())
            pools_max = group.pools_max()

            # Apply the process's limit on connections.
            while (
                candidates and connections > connections_allowed and group.has_more_than_minimum()
            ):
                connections -= self._take_random(group, candidates, taken)

            # Apply the service's limit on pools.
            while candidates and len(group.entries) > pools_max:
                connections -= self._take_random(group, candidates, taken)

        _process_budget.record(id(self), max(connections, 0))

    def _take_random(
        self, group: _ServicePools[P], candidates: list[_Entry[P]], taken: list[P]
    ) -> int:
        """Remove a random candidate, and take it unless it is busy. Return the connections freed.

        The least recently used pool would be the worst choice, because round robin needs it next.
        """
        entry = candidates.pop(int(random() * len(candidates)))
        is_taken = self._take(group, entry, taken)
        return entry.connections if is_taken else 0

    def _take(self, group: _ServicePools[P], entry: _Entry[P], taken: list[P]) -> bool:
        """Move a pool to ``taken`` and return True, unless it is busy."""
        # Remove the shortcut before the check, because ``of`` reads it without the lock. An attempt
        # is in flight before it calls ``of``. The check therefore either sees the attempt, or the
        # attempt finds no shortcut and waits for the lock.
        self._shortcuts.pop(entry.wanted, None)
        is_busy = self._is_busy(entry.pool) if self._is_busy else entry.endpoint.in_flight > 0
        if is_busy:
            return False

        del group.entries[entry.wanted, entry.destination]
        taken.append(entry.pool)
        return True


def _is_gone(endpoint: TrackedEndpoint, service: LiveService) -> bool:
    """Return True if the service is no longer watched, or its load balancer lacks the instance."""
    return service.is_released or service.pool.find(endpoint.id) is not endpoint
