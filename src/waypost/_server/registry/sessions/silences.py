"""Index the silent providers of the cluster, so that ``eviction_pause`` can count them cheaply."""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, ValuesView
from typing import Final, NamedTuple, TypeVar

import msgspec

from waypost._protocol.commands import ReportSilence
from waypost._protocol.health_checks import CheckKey
from waypost._server.tenants import tenant_of
from waypost.model import InstanceId, InstanceKey, ServiceName, SessionId

SECOND_NS: Final = 1_000_000_000
_K = TypeVar("_K")
_V = TypeVar("_V")

Subject = SessionId | CheckKey
"""A session or a TTL check that a provider must renew, or a check whose probes must connect."""


class Provider(NamedTuple):
    """The unit in which silences are counted."""

    name: Subject | InstanceKey
    """The session of the agent on the provider's machine, or else its own session or instance."""
    host: str
    has_agent: bool

    def fails_with(self, other: "Provider") -> bool:
        """Return True if one is an agent, and the other runs at its address without using it."""
        return self.host == other.host and self.has_agent != other.has_agent


class Silence(msgspec.Struct):
    """A subject that is overdue. All times use this node's monotonic clock."""

    report: ReportSilence
    noticed_ns: int
    since_ns: int
    lease_ns: int
    owner: str
    provider: Provider
    instances: list[InstanceKey]
    is_kept: bool = False
    keep_until_ns: int = 0
    is_waiting: bool = False
    """True if too few providers were silent when this node last decided about the subject."""
    reported_ns: int = 0

    @property
    def services(self) -> set[ServiceName]:
        return {service for service, _ in self.instances}


class Silences:
    """The current silences by subject, by service and by the second in which they began.

    Invariant: ``_by_service``, ``_by_second`` and ``_kept`` summarize ``_by_subject``.
    """

    def __init__(self, enough: int) -> None:
        """Create a table that stops counting providers at ``enough``."""
        self._enough = enough
        self._by_subject: dict[Subject, Silence] = {}
        self._by_service: dict[ServiceName, Counter[InstanceId]] = {}
        self._by_second: dict[int, dict[str, Counter[Provider]]] = {}
        """The providers of each identity that fell silent in each second."""
        self._evicted: deque[Silence] = deque(maxlen=enough - 1)
        """The silences that most recently ended with an eviction."""
        self._kept = Counter[InstanceKey]()
        """The number of kept silences of each instance, which can have a session and checks."""

    @property
    def instances_kept(self) -> int:
        return len(self._kept)

    def get(self, subject: Subject) -> Silence | None:
        return self._by_subject.get(subject)

    def values(self) -> ValuesView[Silence]:
        return self._by_subject.values()

    def of_service(self, service: ServiceName) -> Collection[InstanceId]:
        """Return the ids of a service's silent instances."""
        return self._by_service.get(service, ())

    def add(self, silence: Silence) -> None:
        self._by_subject[silence.report.subject] = silence
        self._count(silence, 1)

    def update(self, silence: Silence, instances: list[InstanceKey], *, is_kept: bool) -> None:
        """Change the two fields of a silence that the indexes depend on."""
        if (instances, is_kept) != (silence.instances, silence.is_kept):
            self._count(silence, -1)
            silence.instances, silence.is_kept = instances, is_kept
            self._count(silence, 1)

    def end(self, subject: Subject, *, is_evicted: bool = False) -> None:
        """Remove a subject's silence, if any. An evicted provider still counts for the others."""
        if (silence := self._by_subject.pop(subject, None)) is not None:
            self._count(silence, -1)
            if is_evicted:
                self._evicted.append(silence)

    def count_together(self, silence: Silence) -> int:
        """Count the providers that fell silent within one lease of this one, including itself.

        The providers of each other identity count as one in total, and so do all identities of
        another trust rule. A single tenant therefore cannot pause the eviction of another's.
        """
        own, tenant = silence.provider, tenant_of(silence.owner)
        counted, others = {own.name}, set[str]()
        for owner, providers in self._owners_within_lease(silence):
            party = owner if tenant_of(owner) == tenant else tenant_of(owner)
            for provider in providers:
                if party in others:
                    break
                if provider.name not in counted and not provider.fails_with(own):
                    counted.add(provider.name)
                    if len(counted) >= self._enough:
                        return self._enough
                    if owner != silence.owner:
                        others.add(party)
        return len(counted)

    def _owners_within_lease(self, silence: Silence) -> Iterator[tuple[str, Iterable[Provider]]]:
        for second, owners in self._by_second.items():
            if abs(second - silence.since_ns // SECOND_NS) <= 1 + silence.lease_ns // SECOND_NS:
                yield from owners.items()
        for evicted in self._evicted:
            if abs(evicted.since_ns - silence.since_ns) < min(evicted.lease_ns, silence.lease_ns):
                yield evicted.owner, [evicted.provider]

    def _count(self, silence: Silence, sign: int) -> None:
        second = silence.since_ns // SECOND_NS
        owners = self._by_second.setdefault(second, {})
        _add(owners, silence.owner, silence.provider, sign)
        if not owners:
            del self._by_second[second]
        for service, instance_id in silence.instances:
            _add(self._by_service, service, instance_id, sign)
        for key in silence.instances if silence.is_kept else ():
            self._kept[key] += sign
            if not self._kept[key]:
                del self._kept[key]


def _add(counters: dict[_K, Counter[_V]], key: _K, name: _V, amount: int) -> None:
    """Add to a count, and remove the counts and counters that become empty."""
    counter = counters.setdefault(key, Counter())
    counter[name] += amount
    if not counter[name]:
        del counter[name]
    if not counter:
        del counters[key]
