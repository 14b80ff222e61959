"""Lets the consumers of a service tell one hung instance from a stall of the whole service.

A consumer reports an instance that has not responded in time, and receives the recent reports about
all instances of the service. ``_balance/throttle.py`` then decides whether to retry.

Reports are not written to the log, so they also work without a quorum. Each tenant has its own
counts and its own limit, so that it cannot stop the retries of another.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._server.registry.peer_interfaces import PeerChannels
from waypost.model import InstanceId, ServiceName

PERIOD_S: Final = 2.0
"""The interval at which the counts are halved.

The counts must span a few calls per instance of a quiet service, but should not outlast a stall.
"""
_COUNT_MIN: Final = 0.25
"""The count below which an instance is forgotten. A single report lasts up to three periods."""
INSTANCES_PER_TENANT_MAX: Final = 1_000
"""The most overdue instances that a node remembers for one tenant, which keeps responses small."""
RELAY_S: Final = 0.05
"""How long reports are collected before they are relayed. Consumers keep retrying meanwhile."""

_Key = tuple[str, ServiceName, InstanceId]
_decode_relayed: Final = msgspec.msgpack.Decoder(list[tuple[_Key, int]]).decode


class _Tenant(msgspec.Struct):
    halved_s: float
    services: dict[ServiceName, dict[InstanceId, float]] = {}
    size: int = 0


class OverdueInstances:
    """The recent reports of the consumers of all nodes, by tenant, service and instance."""

    def __init__(self, clock: Callable[[], int], peers: PeerChannels) -> None:
        self._clock = clock
        self._channel = peers.channel("overdue", self._take_relayed)
        self._tenants: dict[str, _Tenant] = {}
        self._unrelayed = Counter[_Key]()
        self._timer: asyncio.TimerHandle | None = None

    def report(
        self, tenant: str, service: ServiceName, instance_id: InstanceId
    ) -> dict[InstanceId, float]:
        """Count a report, and return the service's counts, which the caller must not change."""
        if self._add(tenant, service, instance_id, 1):
            self._unrelayed[tenant, service, instance_id] += 1
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(RELAY_S, self._relay)
            return self._tenants[tenant].services[service]
        return {}  # Incomplete counts could make a hung instance look like the others.

    def _add(self, name: str, service: ServiceName, instance_id: InstanceId, count: float) -> bool:
        tenant = self._tenants.get(name)
        if tenant is None:
            tenant = self._tenants[name] = _Tenant(self._clock() / 1e9)
        if instance_id not in tenant.services.get(service, ()):
            if tenant.size >= INSTANCES_PER_TENANT_MAX:
                return False
            tenant.size += 1
        counts = tenant.services.setdefault(service, {})
        counts[instance_id] = counts.get(instance_id, 0.0) + count
        return True

    def _relay(self) -> None:
        reports, self._unrelayed, self._timer = self._unrelayed, Counter[_Key](), None
        self._channel.broadcast(msgspec.msgpack.encode(list(reports.items())))

    async def _take_relayed(self, body: bytes) -> bytes:
        for key, count in _decode_relayed(body):
            self._add(*key, count)
        return b""

    def tick(self) -> None:
        """Halve the counts whose period has ended, and forget the small ones."""
        now_s = self._clock() / 1e9
        for name, tenant in list(self._tenants.items()):
            if periods := (now_s - tenant.halved_s) // PERIOD_S:
                del self._tenants[name]
                for service, counts in tenant.services.items():
                    for instance_id, count in counts.items():
                        if (left := count * 0.5**periods) >= _COUNT_MIN:
                            self._add(name, service, instance_id, left)

    def close(self) -> None:
        """Stop relaying reports."""
        if self._timer is not None:
            self._timer.cancel()
