"""Track which consumers watch each service, and sample their load-balancing decisions.

A consumer reports a decision only when the node requests a sample. The node requests samples only
while a user is viewing the sampled calls.
"""

from collections import Counter
from collections.abc import Callable
from itertools import filterfalse
from time import monotonic
from typing import Final, NamedTuple

import msgspec

from waypost._balance.explanation import Choice
from waypost._protocol.diagnostics import TrafficFigures
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost.errors import Invalid
from waypost.model import InstanceId, Record, ServiceName

MISSED_MS: Final = 3_600_000
"""How long a service without watchers is reported as missing after its last instance has expired.

One hour gives an operator time to notice the problem, but does not list retired services forever.
"""
EMPTIED_MAX: Final = 200
"""The maximum number of empty services to track, so that they can be reported as missing.

The limit prevents short-lived service names from exhausting memory.
"""
SAMPLED_CONSUMERS_MAX: Final = 16
"""The maximum number of consumers to sample per request.

The limit keeps sampling cheap for services with many consumers.
"""
SAMPLE_BYTES_MAX: Final = 65_536
"""The maximum size of one sample. The node stores a sample per watch, so this limits memory use."""
_decode_choice: Final = msgspec.msgpack.Decoder(Choice).decode


class Dependency(msgspec.Struct, frozen=True):
    """The number of processes of one consumer that watch a service."""

    consumer: str
    service: ServiceName
    processes: int
    traffic: TrafficFigures | None = None
    """The consumer's current traffic to the service, or None if it reports none."""


class SampledCall(msgspec.Struct, frozen=True):
    """A load-balancing decision that a consumer has reported."""

    consumer: str
    age_ms: int
    choice: Choice


class Consumer:
    """A service watch that belongs to a named consumer."""

    __slots__ = ("is_requested", "name", "request_sample", "sample")

    def __init__(self, name: Callable[[], str], request_sample: Callable[[], None]) -> None:
        self.name, self.request_sample = name, request_sample
        self.is_requested = False
        self.sample: tuple[float, Choice] | None = None

    def on_sample(self, body: bytes) -> None:
        if len(body) > SAMPLE_BYTES_MAX:
            raise Invalid(
                f"The choice has {len(body)} bytes, but the limit is {SAMPLE_BYTES_MAX}. Include "
                "fewer candidates.",
                field="choice",
            )
        if self.is_requested:
            self.is_requested, self.sample = False, (monotonic(), _decode_choice(body))


class _Emptied(NamedTuple):
    until_ms: int
    """The cluster time until which the service is missing even if no client watches it."""
    lost: InstanceId | None
    """The last instance, unless it left on purpose."""


_RETIRED: Final = _Emptied(0, None)


def is_drained(record: Record) -> bool:
    """Return True if a provider or an operator has taken an instance out of use."""
    return record.health == "draining" or record.instance.weight == 0


class Consumers:
    def __init__(self) -> None:
        self.by_service: dict[ServiceName, dict[Consumer, None]] = {}
        self._emptied: dict[ServiceName, _Emptied] = {}
        """The services whose last instance was removed."""

    def note_emptied(self, applied: Applied, catalog: Catalog) -> None:
        changed = applied.entry.services() if applied.rerouted else applied.changed
        if emptied := list(filterfalse(catalog.services.by_name.__contains__, changed)):
            now_ms = applied.entry.at_ms
            last = {service: (author, row) for service, _, author, row in applied.entry.changes}
            # If the last instance was deregistered explicitly, the service may have been retired on
            # purpose. Such a service is reported as missing only while clients still watch it.
            for service in emptied:
                author, row = last[service]
                self._emptied.pop(service, None)
                if author.protocol:
                    self._emptied[service] = _RETIRED
                else:
                    record = unpack(row)
                    lost = None if is_drained(record) else record.instance.id
                    self._emptied[service] = _Emptied(now_ms + MISSED_MS, lost)
            if len(self._emptied) > EMPTIED_MAX:
                # Short-lived services must not displace a service that has just expired.
                names = sorted(self._emptied, key=lambda n: self._emptied[n].until_ms > now_ms)
                for name in names[:-EMPTIED_MAX]:
                    del self._emptied[name]

    def note_withdrawn(self, applied: Applied) -> None:
        """Treat a service as retired if its last instance is deregistered after it has expired."""
        for service, instance_id in applied.withdrawn:
            if self._emptied.get(service, _RETIRED).lost == instance_id:
                self._emptied[service] = _RETIRED

    def note_usable(self, service: ServiceName) -> None:
        """Forget that a service was empty, because it has a usable instance again."""
        self._emptied.pop(service, None)

    def is_lost(self, service: ServiceName) -> bool:
        """Return True if a service's last instance expired or failed, and none has replaced it."""
        return self._emptied.get(service, _RETIRED).lost is not None

    def missing(self, catalog: Catalog, cluster_ms: int) -> list[ServiceName]:
        """Return the services that have no instances but are expected to have some.

        A service is included if it lost its last instance recently or if clients still watch it.
        """
        wanted = (
            name
            for name, (until_ms, _) in self._emptied.items()
            if name in self.by_service or cluster_ms < until_ms
        )
        return [name for name in wanted if name not in catalog.services.by_name]

    def add(self, service: ServiceName, consumer: Consumer) -> None:
        self.by_service.setdefault(service, {})[consumer] = None

    def remove(self, service: ServiceName, consumer: Consumer) -> None:
        del self.by_service[service][consumer]
        if not self.by_service[service]:
            del self.by_service[service]

    def dependencies(self) -> list[Dependency]:
        counts = Counter(
            (each.name(), service) for service, some in self.by_service.items() for each in some
        )
        return [Dependency(*pair, count) for pair, count in counts.items()]

    def samples(self, service: ServiceName) -> list[SampledCall]:
        """Return the latest sampled calls to a service, and request new samples.

        An idle consumer sends no sample until it makes a call. Consumers that still owe a sample
        are skipped, so repeated calls to this method eventually sample the active consumers.
        """
        consumers = list(self.by_service.get(service, ()))
        for each in [each for each in consumers if not each.is_requested][:SAMPLED_CONSUMERS_MAX]:
            each.is_requested = True
            each.request_sample()
        found = [
            SampledCall(each.name(), round((monotonic() - each.sample[0]) * 1000), each.sample[1])
            for each in consumers
            if each.sample
        ]
        return sorted(found, key=lambda call: call.age_ms)[:SAMPLED_CONSUMERS_MAX]
