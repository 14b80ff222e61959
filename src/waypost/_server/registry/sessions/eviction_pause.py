"""Pause eviction while many providers are silent at the same time.

A provider that closes its connection has probably died. A provider that merely falls silent may
only have lost its route to the registry, and that is the likely cause if others fell silent with
it. Such providers stay registered as suspects, which consumers use only if a service has no other
instance. A pause that was not needed therefore costs little.

Eviction of a silent provider is paused if both of these conditions hold:

- At least ``TOGETHER_MIN`` providers, of any services, fell silent within one lease of each other.
  The providers of each other identity count as one in total, so a single tenant cannot pause the
  eviction of another tenant's instances.
- More than ``EVICTIONS_PERCENT`` of the instances of one of the provider's services are silent.
  This is the share that ``catalog.eviction`` considers too large to be a coincidence.

The pause ends ``PAUSE_NS`` after the provider's lease at the latest. The rate limit in
``catalog.eviction`` applies afterward. Lock sessions have no instances, so they are never kept.

Only one node monitors each provider. That node writes a ``ReportSilence`` command shortly before
the lease ends. Providers that renew rarely are reported far apart, even if they lost the registry
at the same instant. A provider therefore still counts after its eviction, and two silent providers
are kept until a third would have been reported. A single silent provider is evicted on time,
because nothing distinguishes it from a crashed one.

The reports are not part of snapshots. Instead, the nodes repeat them during a pause, so a node that
has restarted or joined learns about the pause before the leases that it monitors end.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

import msgspec

from waypost._protocol.commands import ReportSilence, SilenceStage
from waypost._protocol.health_checks import CheckKey
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.eviction import EVICTIONS_PERCENT
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.catalog.tables.sessions import Session
from waypost.model import InstanceId, InstanceKey, ServiceName, SessionId, is_pickable

TOGETHER_MIN: Final = 3
"""The number of providers that must fall silent together to start a pause.

Two hung processes are a plausible coincidence. A higher number would not protect small registries.
"""
PAUSE_NS: Final = 300_000_000_000
"""The longest time for which a silent provider stays registered after its lease has ended.

Five minutes are enough to revert a bad firewall rule, and dead instances are still removed soon.
"""
RECOVERY_NS: Final = 10_000_000_000
"""The minimum time for which the remaining providers are kept after most others have returned.

Providers return one by one. The time is longer than the client's maximum reconnection backoff.
"""
OVERDUE_SHARE: Final = 0.7
"""The share of its lease after which a silent provider is reported at the latest.

Spring Cloud Consul renews after two thirds of the TTL, which must not cause a report.
"""
_DELIVERY_NS: Final = 1_000_000_000
"""The time that a report may take to reach the other nodes, which allows for a slow disk."""
_REPEATS_PER_LEASE: Final = 3
"""How often a report is repeated per lease. A restarted node can then miss one repetition."""
_REPEATS_MAX: Final = 256
"""The maximum number of reports that a node repeats per second.

The limit keeps the log small. In a larger outage, a restarted node finds enough silent providers
among its own.
"""
_SECOND_NS: Final = 1_000_000_000
_K = TypeVar("_K")

Subject = SessionId | CheckKey
"""A session or a TTL check, each of which a provider must renew."""


class _Silence(msgspec.Struct):
    report: ReportSilence
    noticed_ns: int
    since_ns: int
    lease_ns: int
    limit_ns: int
    owner: str
    instances: list[InstanceKey]
    is_kept: bool = False
    keep_until_ns: int = 0
    is_waiting: bool = False
    """True if too few providers were silent when this node last decided about the subject."""
    reported_ns: int = 0


class EvictionPause:
    """The silent providers of the whole cluster, as known to one node.

    Invariant: ``_by_service``, ``_by_second`` and ``instances_kept`` summarize ``_silences``.
    """

    def __init__(self, catalog: Callable[[], Catalog], clock: Callable[[], int]) -> None:
        self._catalog = catalog
        self._clock = clock
        self._silences: dict[Subject, _Silence] = {}
        self._by_service: dict[ServiceName, Counter[InstanceId]] = {}
        self._by_second: dict[int, Counter[str]] = {}
        """The number of each identity's providers that fell silent in each second."""
        self._all_silent: set[ServiceName] = set()
        """The services that had no responsive instance when last examined, within this second."""
        self._reports: list[ReportSilence] = []
        self._evicted: deque[_Silence] = deque(maxlen=TOGETHER_MIN - 1)
        """The silences that most recently ended with an eviction."""
        self._swept_ns = self._repeated_ns = 0
        self.instances_kept = 0
        """The number of instances whose eviction is paused."""

    def problems(self) -> list[NodeProblem]:
        """Return a problem for the status report if eviction is paused."""
        if not self.instances_kept:
            return []
        limit_ns = max(each.limit_ns for each in self._silences.values() if each.is_kept)
        left_s = max(0, limit_ns - self._clock()) // _SECOND_NS
        message = (
            f"Eviction is paused for {self.instances_kept} instances for at most {left_s} more "
            "seconds, because many providers fell silent together. Check the network between the "
            "providers and the registry."
        )
        return [NodeProblem("EvictionPaused", "error", message)]

    # Calls from the code that monitors a session or a TTL check

    def noticed_ns(self, subject: Subject) -> int | None:
        """Return the time at which this node learned that a subject is silent, if it is."""
        silence = self._silences.get(subject)
        return None if silence is None else silence.noticed_ns

    def overdue(self, subject: Subject, silent_ms: int, ttl_ms: int) -> None:
        """Report that a subject has been silent for most of its lease."""
        catalog = self._catalog()
        if subject in self._silences:
            return
        session = catalog.sessions.find(subject) if isinstance(subject, str) else None
        attachment = 0 if session is None else session.attachment
        report = ReportSilence("overdue", subject, attachment, silent_ms, ttl_ms)
        if self._begin(report) is not None:
            self._reports.append(report)

    def heard(self, subject: Subject) -> None:
        """Report that a subject has been renewed, if it was known to be silent."""
        if (silence := self._silences.get(subject)) is not None:
            self._report(silence, "heard")

    def keeps(
        self, subject: Subject, *, interval_ns: int = 0, only_if_all_silent: bool = False
    ) -> bool:
        """Decide whether to keep a subject whose lease has ended. Call this again periodically.

        ``interval_ns`` is the longest time between two of the subject's renewals, if known. If
        ``only_if_all_silent`` is true, the subject is kept only while all usable instances of its
        service are silent.
        """
        silence, now_ns = self._silences.get(subject), self._clock()
        if silence is None:
            return False
        if (instances := self._instances_of(subject)) != silence.instances:
            self._count(silence, -1)
            silence.instances = instances
            self._count(silence, 1)
        is_needed = self._is_all_silent if only_if_all_silent else self._exceeds_silent_share
        is_paused = silence.is_kept and not silence.is_waiting
        together = TOGETHER_MIN if is_paused else self._count_together(silence)
        silence.is_waiting = together < TOGETHER_MIN
        until_ns = silence.keep_until_ns
        if together > 1 and any(map(is_needed, {service for service, _ in instances})):
            if silence.is_waiting:
                until_ns = max(until_ns, _all_reported_ns(silence, interval_ns))
            else:
                until_ns = silence.keep_until_ns = now_ns + max(RECOVERY_NS, silence.lease_ns)
        is_kept = bool(instances) and now_ns < min(until_ns, silence.limit_ns)
        if is_kept != silence.is_kept:
            self._report(silence, "kept" if is_kept else "overdue")
        return is_kept

    # Calls from the node

    def applied(self, applied: Applied) -> None:
        """Process the reports of a log entry, and forget the sessions that it moved or ended."""
        for report in applied.silences:
            if report.stage == "heard":
                self._end(report.subject)
            else:
                self._learn(report)
        if self._silences:
            evicted = {record.session for record, _ in applied.evicted}
            for session_id in applied.reattached:
                if session_id in evicted and session_id in self._silences:
                    self._evicted.append(self._silences[session_id])
                self._end(session_id)

    def restored(self, own: Iterable[Session]) -> None:
        """Forget the reports of other nodes after a snapshot has replaced part of the log."""
        current = {(session.id, session.attachment) for session in own}
        for subject, silence in list(self._silences.items()):
            if (subject, silence.report.attachment) not in current:
                self._end(subject)

    def take_reports(self) -> list[ReportSilence]:
        """Return the reports that this node must write to the log."""
        now_ns = self._clock()
        if self.instances_kept and now_ns - self._repeated_ns >= _SECOND_NS:
            self._repeated_ns = now_ns
            for silence in islice(self._due_for_repeat(now_ns), _REPEATS_MAX):
                silence.reported_ns = now_ns
                self._report(silence, "repeated")
        reports, self._reports = self._reports, []
        return reports

    def tick(self, now_ns: int) -> None:
        """Forget the reports that are obsolete."""
        if now_ns - self._swept_ns >= _SECOND_NS:
            self._swept_ns = now_ns
            self._all_silent.clear()
            for subject in list(self._obsolete(now_ns)):
                self._end(subject)

    def _due_for_repeat(self, now_ns: int) -> Iterator[_Silence]:
        for silence in self._silences.values():
            due_ns = silence.reported_ns + silence.lease_ns // _REPEATS_PER_LEASE
            if silence.is_kept and due_ns <= now_ns < silence.limit_ns:
                yield silence

    def _obsolete(self, now_ns: int) -> Iterator[Subject]:
        find = self._catalog().checks.find
        for subject, silence in self._silences.items():
            is_removed = not isinstance(subject, str) and find(subject[:2], "", subject[3]) is None
            if is_removed or now_ns >= silence.limit_ns + RECOVERY_NS:
                yield subject

    # The conditions

    def _count_together(self, silence: _Silence) -> int:
        """Count the providers that fell silent with this one, up to ``TOGETHER_MIN``."""
        own, others = 0, set[str]()
        for owner, count in self._owners_within_lease(silence):
            if owner == silence.owner:
                own += count
            else:
                others.add(owner)
            if own + len(others) >= TOGETHER_MIN:
                return TOGETHER_MIN
        return own + len(others)

    def _owners_within_lease(self, silence: _Silence) -> Iterator[tuple[str, int]]:
        for second, owners in self._by_second.items():
            if abs(second - silence.since_ns // _SECOND_NS) <= 1 + silence.lease_ns // _SECOND_NS:
                yield from owners.items()
        for evicted in self._evicted:
            if abs(evicted.since_ns - silence.since_ns) < min(evicted.lease_ns, silence.lease_ns):
                yield evicted.owner, 1

    def _exceeds_silent_share(self, service: ServiceName) -> bool:
        size = len(self._catalog().service(service) or ())
        return 100 * len(self._by_service[service]) > EVICTIONS_PERCENT * size

    def _is_all_silent(self, service: ServiceName) -> bool:
        silent = self._by_service[service]
        if service not in self._all_silent and all(
            record.instance.id in silent or not is_pickable(record)
            for record in self._catalog().records(service)
        ):
            self._all_silent.add(service)
        return service in self._all_silent

    # Bookkeeping

    def _instances_of(self, subject: Subject) -> list[InstanceKey]:
        """Return the instances that depend on a subject, except those that were drained."""
        catalog = self._catalog()
        if isinstance(subject, str):
            session = catalog.sessions.find(subject)
            records = [] if session is None else catalog.held(session)
        else:
            record = (catalog.service(subject[0]) or {}).get(subject[1])
            records = [] if record is None else [record]
        return [key_of(record) for record in records if record.health != "draining"]

    def _learn(self, report: ReportSilence) -> None:
        now_ns, known = self._clock(), self._silences.get(report.subject)
        if known and known.since_ns > now_ns - report.silent_ms * 1_000_000 + _SECOND_NS:
            # This node missed the start of the silence, from which the pause's limit is counted.
            self._end(report.subject)
            known = None
        if (silence := known or self._begin(report)) is None:
            return
        silence.reported_ns = now_ns
        # Neither a repetition nor the first report of a restarted node is a new decision.
        is_first = report.stage == "overdue" and report.silent_ms < report.ttl_ms
        if known is None or not (is_first or report.stage == "repeated"):
            self._count(silence, -1)
            silence.is_kept = report.stage != "overdue"
            self._count(silence, 1)

    def _begin(self, report: ReportSilence) -> _Silence | None:
        instances = self._instances_of(report.subject)
        if not instances:
            return None
        share = self._catalog().owners.owned.get(instances[0])
        now_ns, lease_ns = self._clock(), report.ttl_ms * 1_000_000
        since_ns = now_ns - report.silent_ms * 1_000_000
        limit_ns, owner = since_ns + lease_ns + PAUSE_NS, share.owner if share else ""
        silence = _Silence(report, now_ns, since_ns, lease_ns, limit_ns, owner, instances)
        self._silences[report.subject] = silence
        self._count(silence, 1)
        return silence

    def _end(self, subject: Subject) -> None:
        if (silence := self._silences.pop(subject, None)) is not None:
            self._count(silence, -1)

    def _count(self, silence: _Silence, sign: int) -> None:
        _add(self._by_second, silence.since_ns // _SECOND_NS, silence.owner, sign)
        for service, instance_id in silence.instances:
            _add(self._by_service, service, instance_id, sign)
        self.instances_kept += sign * silence.is_kept * len(silence.instances)

    def _report(self, silence: _Silence, stage: SilenceStage) -> None:
        silent_ms = (self._clock() - silence.since_ns) // 1_000_000
        report = msgspec.structs.replace(silence.report, stage=stage, silent_ms=silent_ms)
        self._reports.append(report)


def _all_reported_ns(silence: _Silence, interval_ns: int) -> int:
    """Return the time by which all providers with the same lease and outage have been reported."""
    # The outage began before this provider's next renewal was due.
    outage_ns = silence.since_ns + min(interval_ns, silence.lease_ns)
    reported_ns = outage_ns + int(OVERDUE_SHARE * silence.lease_ns)
    return reported_ns + _DELIVERY_NS if reported_ns > silence.since_ns + silence.lease_ns else 0


def _add(counters: dict[_K, Counter[str]], key: _K, name: str, amount: int) -> None:
    """Add to a count, and remove the counts and counters that become empty."""
    counter = counters.setdefault(key, Counter())
    counter[name] += amount
    if not counter[name]:
        del counter[name]
    if not counter:
        del counters[key]
