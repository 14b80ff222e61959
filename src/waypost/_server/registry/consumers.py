"""Track which consumers watch or look up each service, and sample their load-balancing decisions.

A consumer reports a decision only when the node requests a sample. The node requests samples only
while a user is viewing the sampled calls.
"""

from collections import Counter
from collections.abc import Callable, Container
from time import monotonic
from typing import Final, Literal

import msgspec

from waypost._base.protocol.native.diagnostics import TrafficFigures
from waypost._client.balance.explanation import Choice
from waypost._server.indexes import discard_from
from waypost._server.tenants import SharedLimit
from waypost.errors import Invalid
from waypost.model import ServiceName
from waypost.model._limits import SERVICE_CHARS_MAX

# How long a lookup or a call that has found no instance is remembered. This is longer than the 30
# seconds within which most clients poll again, but short enough that a brief burst of lookups is
# forgotten before an alert would fire.
CALLED_S: Final = 45.0

# The number of unknown names to remember. A flood of other names does not displace them.
LOOKUPS_MAX: Final = 1_000

# The maximum number of consumers to sample per request. The limit keeps sampling cheap for services
# with many consumers.
SAMPLED_CONSUMERS_MAX: Final = 16

# The maximum size of one sample. The node stores a sample per watch, so this limits memory use.
SAMPLE_BYTES_MAX: Final = 65_536

_decode_choice: Final = msgspec.msgpack.Decoder(Choice).decode


MtlsVerdict = Literal["", "verified", "no grant", "revoked", "refused"]


class Dependency(msgspec.Struct, frozen=True):
    """A consumer that watches a service, or has reported calls to it in the last five minutes."""

    consumer: str
    service: ServiceName
    processes: int
    """The number of the consumer's processes that watch the service. It is 0 if it only reports."""
    traffic: TrafficFigures | None = None
    """The consumer's current traffic to the service, or None if it reports none."""
    mtls: MtlsVerdict = ""
    """The verdict on the consumer's certificate for mutual TLS.

    It is ``verified`` if the consumer has the grant, and the instances refuse plaintext or have
    seen none. It is ``no grant`` if the consumer is not allowed to call the service, and
    ``revoked`` if its certificate is no longer current. If the service enforces mutual TLS,
    ``refused`` replaces those two. It is empty if there is no verdict, or if the consumer may also
    be calling in plaintext.
    """


class SampledCall(msgspec.Struct, frozen=True):
    """A load-balancing decision that a consumer has reported."""

    consumer: str
    age_ms: int
    choice: Choice


class Consumer(msgspec.Struct, eq=False):
    """A service watch that belongs to a named consumer."""

    account: str
    name: Callable[[], str]
    request_sample: Callable[[], None]
    is_requested: bool = False  # Whether the node has asked for a sample that has not arrived yet.

    # The latest sample, with the monotonic time at which it arrived.
    sample: tuple[float, Choice] | None = None

    def on_sample(self, body: bytes) -> None:
        if len(body) > SAMPLE_BYTES_MAX:
            raise Invalid(
                f"The choice has {len(body)} bytes, but the limit is {SAMPLE_BYTES_MAX}. Include "
                "fewer candidates.",
                field="choice",
            )

        if self.is_requested:
            self.sample = monotonic(), _decode_choice(body)
            self.is_requested = False


class Consumers:
    """The named watches of one node, and its recent lookups of services without instances."""

    def __init__(self) -> None:
        self.by_service: dict[ServiceName, dict[Consumer, None]] = {}
        # The times of each account's first and latest lookup of a service.
        self._lookups: dict[tuple[ServiceName, str], tuple[float, float]] = {}
        self._shares = SharedLimit(LOOKUPS_MAX)

    def note_lookup(self, service: ServiceName, account: str) -> None:
        """Record that a client without a watch has looked up a service that has no instances."""
        now_s = monotonic()
        key = (service, account)
        if key in self._lookups:
            first_s, _ = self._lookups[key]
            self._lookups[key] = first_s, now_s
        elif len(service) <= SERVICE_CHARS_MAX and self._shares.take(account):
            self._lookups[key] = now_s, now_s

    def repeated_lookups(
        self, registered: Container[ServiceName], span_s: float
    ) -> list[tuple[ServiceName, str]]:
        """Forget the obsolete lookups, and return those that have lasted, with their accounts."""
        since_s = monotonic() - CALLED_S
        repeated = list[tuple[ServiceName, str]]()

        for (service, account), (first_s, last_s) in list(self._lookups.items()):
            if last_s < since_s or service in registered:
                del self._lookups[service, account]
                self._shares.add(account, -1)
            elif last_s - first_s >= span_s:
                repeated.append((service, account))
        return repeated

    def add(self, service: ServiceName, consumer: Consumer) -> None:
        self.by_service.setdefault(service, {})[consumer] = None

    def remove(self, service: ServiceName, consumer: Consumer) -> None:
        discard_from(self.by_service, service, consumer)

    def dependencies(self) -> list[Dependency]:
        processes: Counter[tuple[str, ServiceName]] = Counter()
        for service, consumers in self.by_service.items():
            for consumer in consumers:
                processes[consumer.name(), service] += 1
        return [Dependency(name, service, count) for (name, service), count in processes.items()]

    def samples(self, service: ServiceName) -> list[SampledCall]:
        """Return the latest sampled calls to a service, and request new samples.

        An idle consumer sends no sample until it makes a call. Consumers that still owe a sample
        are skipped, so repeated calls to this method eventually sample the active consumers.
        """
        consumers = list(self.by_service.get(service, ()))
        unasked = [consumer for consumer in consumers if not consumer.is_requested]
        for consumer in unasked[:SAMPLED_CONSUMERS_MAX]:
            consumer.is_requested = True
            consumer.request_sample()

        calls: list[SampledCall] = []
        for consumer in consumers:
            if consumer.sample:
                sampled_s, choice = consumer.sample
                age_ms = round((monotonic() - sampled_s) * 1000)
                calls.append(SampledCall(consumer.name(), age_ms, choice))
        return sorted(calls, key=lambda call: call.age_ms)[:SAMPLED_CONSUMERS_MAX]
