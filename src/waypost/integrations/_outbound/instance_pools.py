"""Connection pools for the individual instances of a service.

A pool is kept until its instance has been removed, or its service has been released, and the last
call to that instance has ended.
Pools are also keyed by destination, because a connection is verified for only one name.
"""

import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, Generic, TypeVar

from waypost._balance import TrackedEndpoint
from waypost._client.service import LiveService
from waypost._protocol.destinations import Destination, WantedPort, destination_of
from waypost.model import Instance

SWEEP_S: Final = 1.0
"""The minimum time between scans for unused connection pools.

Scans run on the request path, so the interval keeps them from slowing down every call.
"""
_P = TypeVar("_P")


class InstancePools(Generic[_P]):
    """A connection pool of type ``_P`` for each instance and destination."""

    def __init__(self, make: Callable[[Instance, Destination], _P]) -> None:
        self._make = make
        self._pools: dict[tuple[LiveService, TrackedEndpoint, Destination], _P] = {}
        self._latest: dict[tuple[TrackedEndpoint, str, WantedPort, bool], tuple[Instance, _P]] = {}
        """The pool for each endpoint's current registration, which is cheaper to look up."""
        self._lock = threading.Lock()
        self._sweeps_s = 0.0

    def of(
        self,
        service: LiveService,
        endpoint: TrackedEndpoint,
        name: str,
        port: WantedPort,
        needs_tls: bool,
    ) -> _P:
        """Return the pool for a call. The last arguments are those of ``destination_of``."""
        instance = endpoint.record.instance
        latest = self._latest.get(call := (endpoint, name, port, needs_tls))
        if latest is not None and latest[0] is instance:
            return latest[1]
        destination = destination_of(instance, name, port, needs_tls)
        key = service, endpoint, destination
        with self._lock:
            pool = self._pools[key] if key in self._pools else self._make(instance, destination)
            self._pools[key], self._latest[call] = pool, (instance, pool)
        return pool

    def take_unused(self) -> Sequence[_P]:
        """Remove and return the pools of deregistered instances. The caller must close them."""
        if monotonic() < self._sweeps_s:
            return ()
        self._sweeps_s = monotonic() + SWEEP_S
        with self._lock:
            self._latest = {}
            return [self._pools.pop(key) for key in list(self._pools) if _has_left(*key[:2])]

    def take_all(self) -> Sequence[_P]:
        with self._lock:
            pools, self._pools, self._latest = self._pools, {}, {}
        return list(pools.values())


def _has_left(service: LiveService, endpoint: TrackedEndpoint) -> bool:
    is_gone = service.is_released or service.pool.find(endpoint.id) is not endpoint
    return is_gone and not endpoint.in_flight
