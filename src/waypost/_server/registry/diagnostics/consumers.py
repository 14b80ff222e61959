"""Who watches which service at this node, and how some of them have chosen an instance.

A consumer tells of a call only when it is asked, and it is asked only while somebody looks.
"""

from collections import Counter
from collections.abc import Callable
from itertools import filterfalse
from time import monotonic
from typing import Final

import msgspec

from waypost._server.catalog.state import Applied, Catalog
from waypost.balance.explanation import Choice
from waypost.errors import Invalid
from waypost.model import ServiceName

MISSED_MS: Final = 3_600_000
EMPTIED_MAX: Final = 200
SAMPLED_CONSUMERS_MAX: Final = 16
SAMPLE_BYTES_MAX: Final = 65_536
_decode_choice: Final = msgspec.msgpack.Decoder(Choice).decode


class Dependency(msgspec.Struct, frozen=True):
    """So many processes of a consumer watch a service."""

    consumer: str
    service: ServiceName
    processes: int


class SampledCall(msgspec.Struct, frozen=True):
    """One real pick, as its consumer has told it."""

    consumer: str
    age_ms: int
    choice: Choice


class Consumer:
    """One watch of a client that says who it is."""

    __slots__ = ("is_requested", "name", "request_sample", "sample")

    def __init__(self, name: Callable[[], str], request_sample: Callable[[], None]) -> None:
        self.name, self.request_sample = name, request_sample
        self.is_requested = False
        self.sample: tuple[float, Choice] | None = None

    def on_sample(self, body: bytes) -> None:
        if len(body) > SAMPLE_BYTES_MAX:
            raise Invalid(
                f"choice: {len(body)} bytes, at most {SAMPLE_BYTES_MAX}: name fewer candidates",
                field="choice",
            )
        if self.is_requested:
            self.is_requested, self.sample = False, (monotonic(), _decode_choice(body))


class Consumers:
    def __init__(self) -> None:
        self.by_service: dict[ServiceName, dict[Consumer, None]] = {}
        self._emptied: dict[ServiceName, int] = {}
        """Services that have lost their last instance, and until when that counts unwatched."""

    def note_emptied(self, applied: Applied, catalog: Catalog) -> None:
        if emptied := list(filterfalse(catalog.services.by_name.__contains__, applied.changed)):
            protocols = {
                service: author.protocol for service, _, author, _ in applied.entry.changes
            }
            for service in emptied:  # one that was deregistered may simply be retired
                self._emptied.pop(service, None)
                self._emptied[service] = (
                    0 if protocols[service] else applied.entry.wall_ms + MISSED_MS
                )
            while len(self._emptied) > EMPTIED_MAX:
                del self._emptied[next(iter(self._emptied))]

    def missing(self, catalog: Catalog, wall_ms: int) -> list[ServiceName]:
        """The services that had instances, and are watched or have just lost the last one."""
        wanted = (
            name
            for name, until_ms in self._emptied.items()
            if name in self.by_service or wall_ms < until_ms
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
        """Return the last call that some have told of, and ask them for their next.

        One that makes no calls stays asked, so that another one gets its turn.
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
