"""Connection pools for the individual instances of a service.

A pool is kept until its instance has been removed, or its service has been released, and the last
call to that instance has ended.
Pools are also keyed by host name, because a connection's certificate is verified for only one name.
"""

import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, Generic, TypeVar

from waypost._balance import TrackedEndpoint
from waypost._client.service import LiveService
from waypost._protocol.schemes import declares_tls
from waypost.model import Instance

SWEEP_S: Final = 1.0
"""The minimum time between scans for unused connection pools.

Scans run on the request path, so the interval keeps them from slowing down every call.
"""
_P = TypeVar("_P")


class InstancePools(Generic[_P]):
    """A connection pool of type ``_P`` for each instance and host name."""

    def __init__(self, make: Callable[[Instance], _P]) -> None:
        self._make = make
        self._pools: dict[tuple[LiveService, TrackedEndpoint, str, str, int, bool], _P] = {}
        self._latest: dict[tuple[TrackedEndpoint, str], tuple[Instance, _P]] = {}
        """The pool for each endpoint's current registration, which is cheaper to look up."""
        self._lock = threading.Lock()
        self._sweeps_s = 0.0

    def of(self, service: LiveService, endpoint: TrackedEndpoint, name: str = "") -> _P:
        instance = endpoint.record.instance
        latest = self._latest.get((endpoint, name))
        if latest is not None and latest[0] is instance:
            return latest[1]
        key = service, endpoint, name, instance.host, instance.port, declares_tls(instance)
        with self._lock:
            pool = self._pools[key] if key in self._pools else self._make(instance)
            self._pools[key], self._latest[endpoint, name] = pool, (instance, pool)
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
