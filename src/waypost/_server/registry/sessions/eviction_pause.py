"""Pause eviction while many providers are silent at the same time.

A provider that falls silent may only have lost its route to the registry, and that is the likely
cause if others fell silent with it. Such providers stay registered as suspects, which consumers use
only if a service has no other instance. A pause that was not needed therefore costs little.

An agent is one provider, together with everything on its machine, even if that is nothing.

Eviction of a silent provider is paused if both of these conditions hold:

- At least ``TOGETHER_MIN`` providers, of any services, fell silent within one lease of each other.
  The providers of each other identity count as one in total, and so do all identities of another
  trust rule. A single tenant therefore cannot pause the eviction of another tenant's instances.
- More than ``EVICTIONS_PERCENT`` of the instances of one of the provider's services are silent.
  This is the share that ``catalog.eviction`` considers too large to be a coincidence.

Neither condition is needed if the provider's token has expired (see ``expired_logins``).

Under a split, the share of silent instances also counts per version. A version's last instances are
kept without either condition if a smaller share would get their calls (see ``silent_versions``).
That does not apply to an agent, because a single dead machine must lose its services on time.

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
from typing import Final, NamedTuple, TypeVar

import msgspec

from waypost._protocol.commands import ReportSilence, SilenceStage
from waypost._protocol.health_checks import (
    ALIVE,
    CheckKey,
    NodeName,
    agent_session,
    is_paused_agent,
)
from waypost._protocol.problems import NodeProblem
from waypost._protocol.trust_rules import tenant_of
from waypost._protocol.unconfirmed import is_unconfirmed
from waypost._server.catalog.eviction import EVICTIONS_PERCENT
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.ownership import NODE
from waypost._server.catalog.tables.services import key_of
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.expired_logins import ExpiredLogins
from waypost._server.registry.sessions.silent_versions import SilentVersions, silent_versions
from waypost.model import (
    InstanceId,
    InstanceKey,
    ServiceName,
    SessionId,
    is_pickable,
    is_resolvable,
)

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
_V = TypeVar("_V")

Subject = SessionId | CheckKey
"""A session or a TTL check, each of which a provider must renew."""


class _Provider(NamedTuple):
    """The unit that counts toward ``TOGETHER_MIN``."""

    name: Subject
    """The session of the agent on the provider's machine, or else the provider's own subject."""
    host: str
    has_agent: bool

    def fails_with(self, other: "_Provider") -> bool:
        """Return True if one is an agent, and the other runs at its address without using it."""
        return self.host == other.host and self.has_agent != other.has_agent


class _Silence(msgspec.Struct):
    report: ReportSilence
    noticed_ns: int
    since_ns: int
    lease_ns: int
    limit_ns: int
    owner: str
    provider: _Provider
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
        self.logins = ExpiredLogins(catalog, clock)
        self._silences: dict[Subject, _Silence] = {}
        self._by_service: dict[ServiceName, Counter[InstanceId]] = {}
        self._by_second: dict[int, dict[str, Counter[_Provider]]] = {}
        """The providers of each identity that fell silent in each second."""
        self._returned_until_ns: dict[Subject, int] = {}
        """The time until which each agent that was silent may still deliver renewals."""
        self._all_silent: set[ServiceName] = set()
        """The services that had no responsive instance when last examined, within this second."""
        self._versions: dict[ServiceName, tuple[int | None, SilentVersions]] = {}
        """The cached results of ``_versions_of``, by the revision of the service."""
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
        kept = [each for each in self._silences.values() if each.is_kept]
        left_s = max(0, max(each.limit_ns for each in kept) - self._clock()) // _SECOND_NS
        if any(map(self._has_expired_login, kept)):
            cause = (
                "the tokens of providers have expired. Repair their issuer, or give them new "
                "tokens."
            )
        elif all(map(self._is_irreplaceable, kept)):
            cause = (
                "they are the last instances of a version with a share. Check their route to the "
                "registry, or deregister them if they are down."
            )
        else:
            cause = (
                "many providers fell silent together. Check the network between the providers and "
                "the registry."
            )
        message = (
            f"Eviction is paused for {self.instances_kept} instances for at most {left_s} more "
            f"seconds, because {cause}"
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
        was_kept = silence.is_kept or self._is_paused_agent(subject)
        is_paused = was_kept and not silence.is_waiting
        together = TOGETHER_MIN if is_paused else self._count_together(silence)
        silence.is_waiting = together < TOGETHER_MIN
        until_ns = silence.keep_until_ns
        if is_revoked := self.logins.are_revoked(silence.owner):
            until_ns = 0
        elif self._has_expired_login(silence):
            until_ns = silence.keep_until_ns = now_ns + max(RECOVERY_NS, silence.lease_ns)
        elif together > 1 and any(map(is_needed, {service for service, _ in instances})):
            if silence.is_waiting:
                until_ns = max(until_ns, _all_reported_ns(silence, interval_ns))
            else:
                until_ns = silence.keep_until_ns = now_ns + max(RECOVERY_NS, silence.lease_ns)
        if now_ns >= until_ns and not is_revoked and self._is_irreplaceable(silence):
            until_ns = silence.limit_ns
        is_kept = bool(instances) and now_ns < min(until_ns, silence.limit_ns)
        if is_kept != silence.is_kept:
            self._report(silence, "kept" if is_kept else "overdue")
        return is_kept

    def may_keep(self, subject: Subject) -> bool:
        """Return True if a silent subject would be kept, should one more provider fall silent."""
        silence = self._silences.get(subject)
        if silence is None:
            return False
        return self._is_irreplaceable(silence) or (
            self._count_together(silence) >= TOGETHER_MIN - 1
            and any(map(self._exceeds_silent_share, {service for service, _ in silence.instances}))
        )

    def waits_for_agent(self, key: CheckKey, interval_ns: int | None = None) -> bool:
        """Return True if a check may lack a report only because its machine's agent is silent.

        The agent's session then decides about the check's instance. ``interval_ns`` is the longest
        time between two renewals of a TTL check that has just expired.
        """
        catalog, now_ns = self._catalog(), self._clock()
        machine = key[2] or catalog.services.record(key[:2]).instance.node
        agent, session = _agent_key(machine), agent_session(catalog.checks.of_node(machine))
        if session is None or session.status == "critical":
            return False
        if is_paused_agent(session) or now_ns < self._returned_until_ns.get(agent, 0):
            return True
        lease_ns = session.check.ttl_ms * 1_000_000
        if (silence := self._silences.get(agent)) is not None:
            return now_ns < silence.since_ns + 2 * lease_ns  # The agent has been decided by then.
        if interval_ns is None or (silence := self._silences.get(key)) is None:
            return False
        # A short TTL ends before its agent is reported. That is worth a wait for the last instance.
        outage_ns = silence.since_ns + min(interval_ns, silence.lease_ns)
        reported_ns = outage_ns + int(OVERDUE_SHARE * lease_ns) + _DELIVERY_NS
        return now_ns < reported_ns and self._is_all_silent(key[0])

    # Calls from the node

    def applied(self, applied: Applied) -> None:
        """Process the reports of a log entry, and forget the sessions that it moved or ended."""
        self.logins.applied(applied)
        for report in applied.silences:
            if report.stage == "heard":
                if _machine_of(report.subject):
                    until_ns = self._clock() + report.ttl_ms * 1_000_000
                    self._returned_until_ns[report.subject] = until_ns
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
            self._returned_until_ns = {
                agent: at_ns for agent, at_ns in self._returned_until_ns.items() if at_ns > now_ns
            }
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
            is_removed = not isinstance(subject, str) and find(subject[:2], *subject[2:]) is None
            if is_removed or now_ns >= silence.limit_ns + RECOVERY_NS:
                yield subject

    # The conditions

    def _count_together(self, silence: _Silence) -> int:
        """Count the providers that fell silent with this one, up to ``TOGETHER_MIN``."""
        own, tenant = silence.provider, tenant_of(silence.owner)
        counted, others = {own.name}, set[str]()
        for owner, providers in self._owners_within_lease(silence):
            party = owner if tenant_of(owner) == tenant else tenant_of(owner)
            for provider in providers:
                if party in others:
                    break
                if provider.name not in counted and not provider.fails_with(own):
                    counted.add(provider.name)
                    if len(counted) >= TOGETHER_MIN:
                        return TOGETHER_MIN
                    if owner != silence.owner:
                        others.add(party)
        return len(counted)

    def _owners_within_lease(self, silence: _Silence) -> Iterator[tuple[str, Iterable[_Provider]]]:
        for second, owners in self._by_second.items():
            if abs(second - silence.since_ns // _SECOND_NS) <= 1 + silence.lease_ns // _SECOND_NS:
                yield from owners.items()
        for evicted in self._evicted:
            if abs(evicted.since_ns - silence.since_ns) < min(evicted.lease_ns, silence.lease_ns):
                yield evicted.owner, [evicted.provider]

    def _has_expired_login(self, silence: _Silence) -> bool:
        return self.logins.explain(silence.owner, silence.since_ns, silence.lease_ns)

    def _exceeds_silent_share(self, service: ServiceName) -> bool:
        size = len(self._catalog().service(service) or ())
        if 100 * len(self._by_service[service]) > EVICTIONS_PERCENT * size:
            return True
        return self._versions_of(service).exceeds_share

    def _is_irreplaceable(self, silence: _Silence) -> bool:
        """Return True if a provider's eviction would move calls to a smaller share."""
        catalog = self._catalog()
        for service, instance_id in (
            () if _machine_of(silence.report.subject) else silence.instances
        ):
            versions = self._versions_of(service).irreplaceable
            record = (catalog.service(service) or {}).get(instance_id) if versions else None
            if record and is_resolvable(record) and record.instance.version in versions:
                return True
        return False

    def _versions_of(self, service: ServiceName) -> SilentVersions:
        catalog = self._catalog()
        if (rule := catalog.routing(service)) is None:
            return SilentVersions()
        revision, known = catalog.service_revision(service), self._versions.get(service)
        if known is None or known[0] != revision:
            versions = silent_versions(rule, catalog.records(service), self._by_service[service])
            known = self._versions[service] = revision, versions
        return known[1]

    def _is_all_silent(self, service: ServiceName) -> bool:
        silent = self._by_service.get(service, ())
        if service not in self._all_silent and all(
            record.instance.id in silent or not is_pickable(record)
            for record in self._catalog().records(service)
        ):
            self._all_silent.add(service)
        return service in self._all_silent

    def _is_paused_agent(self, subject: Subject) -> bool:
        return is_paused_agent(agent_session(self._catalog().checks.of_node(_machine_of(subject))))

    # Bookkeeping

    def _instances_of(self, subject: Subject) -> list[InstanceKey]:
        """Return the instances that depend on a subject, except drained and unconfirmed ones."""
        catalog = self._catalog()
        if isinstance(subject, str):
            session = catalog.sessions.find(subject)
            records = [] if session is None else catalog.held(session)
        elif machine := _machine_of(subject):
            records = list(map(catalog.services.record, catalog.nodes.each_on(machine)))
        else:
            record = (catalog.service(subject[0]) or {}).get(subject[1])
            records = [] if record is None else [record]
        return [key_of(r) for r in records if r.health != "draining" and not is_unconfirmed(r)]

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
        catalog, machine = self._catalog(), _machine_of(report.subject)
        instances = self._instances_of(report.subject)
        if machine:
            share, host = catalog.owners.owned.get((NODE, machine)), ""
        elif instances:
            first = catalog.services.record(instances[0]).instance
            share, machine, host = catalog.owners.owned.get(instances[0]), first.node, first.host
        else:
            return None
        provider = _Provider(report.subject, host, has_agent=False)
        if (session := agent_session(catalog.checks.of_node(machine))) is not None:
            provider = _Provider(_agent_key(machine), session.check.registered_from, has_agent=True)
        now_ns, lease_ns = self._clock(), report.ttl_ms * 1_000_000
        since_ns = now_ns - report.silent_ms * 1_000_000
        limit_ns, owner = since_ns + lease_ns + PAUSE_NS, share.owner if share else ""
        silence = _Silence(report, now_ns, since_ns, lease_ns, limit_ns, owner, provider, instances)
        self._silences[report.subject] = silence
        self._count(silence, 1)
        return silence

    def _end(self, subject: Subject) -> None:
        if (silence := self._silences.pop(subject, None)) is not None:
            self._count(silence, -1)

    def _count(self, silence: _Silence, sign: int) -> None:
        second = silence.since_ns // _SECOND_NS
        owners = self._by_second.setdefault(second, {})
        _add(owners, silence.owner, silence.provider, sign)
        if not owners:
            del self._by_second[second]
        for service, instance_id in silence.instances:
            _add(self._by_service, service, instance_id, sign)
            self._versions.pop(service, None)
        self.instances_kept += sign * silence.is_kept * len(silence.instances)

    def _report(self, silence: _Silence, stage: SilenceStage) -> None:
        silent_ms = (self._clock() - silence.since_ns) // 1_000_000
        report = msgspec.structs.replace(silence.report, stage=stage, silent_ms=silent_ms)
        self._reports.append(report)


def _agent_key(machine: NodeName) -> CheckKey:
    """Return the key of the check that is the session of a machine's agent."""
    return "", "", machine, ALIVE


def _machine_of(subject: Subject) -> NodeName:
    """Return the machine if a subject is the session of an agent, and otherwise ""."""
    return subject[2] if not isinstance(subject, str) and subject[3] == ALIVE else ""


def _all_reported_ns(silence: _Silence, interval_ns: int) -> int:
    """Return the time by which all providers with the same lease and outage have been reported."""
    # The outage began before this provider's next renewal was due.
    outage_ns = silence.since_ns + min(interval_ns, silence.lease_ns)
    reported_ns = outage_ns + int(OVERDUE_SHARE * silence.lease_ns)
    return reported_ns + _DELIVERY_NS if reported_ns > silence.since_ns + silence.lease_ns else 0


def _add(counters: dict[_K, Counter[_V]], key: _K, name: _V, amount: int) -> None:
    """Add to a count, and remove the counts and counters that become empty."""
    counter = counters.setdefault(key, Counter())
    counter[name] += amount
    if not counter[name]:
        del counter[name]
    if not counter:
        del counters[key]
