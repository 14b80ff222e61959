"""Pause eviction while many providers are silent at the same time.

A provider that falls silent may only have lost its route to the registry, and that is the likely
cause if others fell silent with it. Such providers stay registered as suspects, which consumers use
only if a service has no other instance. A pause that was not needed therefore costs little.

A provider whose lease has ended is kept for any of these reasons, unless it was revoked:

- At least ``TOGETHER_MIN`` providers, of any services, fell silent together (see ``silences``), and
  too many instances of one of its services or versions are silent (see ``catalog.eviction``). An
  agent is one provider, together with everything on its machine, even if that is nothing.
- Two providers fell silent together, and they are all that a service has.
- Its token has expired (see ``expired_logins``).
- It has the last instances of a version, whose calls would go to a smaller share (see
  ``silent_versions``). That does not apply to an agent, because a single dead machine must lose its
  services on time.

A check whose probes cannot connect is silent too (see ``features.checks.silent_targets``). No token
explains that silence, and it holds a version's last instance only if the session is silent as well.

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

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from waypost._protocol.commands import ReportSilence, SilenceStage
from waypost._protocol.health_checks import (
    ALIVE,
    DIALLED_KINDS,
    CheckKey,
    NodeName,
    agent_session,
    is_paused_agent,
)
from waypost._protocol.problems import NodeProblem
from waypost._protocol.unconfirmed import is_unconfirmed
from waypost._server.catalog.eviction import exceeds_share
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.ownership import NODE
from waypost._server.catalog.tables.services import key_of
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.expired_logins import ExpiredLogins
from waypost._server.registry.sessions.silences import (
    SECOND_NS,
    Provider,
    Silence,
    Silences,
    Subject,
)
from waypost._server.registry.sessions.silent_versions import SilentVersions, silent_versions
from waypost.model import InstanceKey, ServiceName, is_lane, is_pickable, is_resolvable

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


class EvictionPause:
    """Decides which silent providers are kept, from the reports of the whole cluster."""

    def __init__(self, catalog: Callable[[], Catalog], clock: Callable[[], int]) -> None:
        self._catalog = catalog
        self._clock = clock
        self.logins = ExpiredLogins(catalog, clock)
        self._silences = Silences(TOGETHER_MIN)
        self._returned_until_ns: dict[Subject, int] = {}
        """The time until which each agent that was silent may still deliver renewals."""
        self._all_silent: set[ServiceName] = set()
        """The services that had no responsive instance when last examined, within this second."""
        self._versions: dict[ServiceName, SilentVersions] = {}
        """The results of ``_versions_of`` in this tick. Each one takes a scan of its service."""
        self._reports: list[ReportSilence] = []
        self._swept_ns = self._repeated_ns = 0

    @property
    def instances_kept(self) -> int:
        """The number of instances whose eviction is paused."""
        return self._silences.instances_kept

    def problems(self) -> list[NodeProblem]:
        """Return a problem for the status report if eviction is paused."""
        if not self.instances_kept:
            return []
        kept = [each for each in self._silences.values() if each.is_kept]
        left_s = max(0, max(map(_limit_ns, kept)) - self._clock()) // SECOND_NS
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

    # Calls from the code that monitors a session or a check

    def noticed_ns(self, subject: Subject) -> int | None:
        """Return the time at which this node learned that a subject is silent, if it is."""
        silence = self._silences.get(subject)
        return None if silence is None else silence.noticed_ns

    def overdue(self, subject: Subject, silent_ms: int, ttl_ms: int) -> None:
        """Report that a subject has been silent for most of its lease."""
        catalog = self._catalog()
        if self._silences.get(subject) is not None:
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
        silence = self._silences.get(subject)
        if silence is None:
            return False
        self._silences.update(silence, self._instances_of(subject), is_kept=silence.is_kept)
        is_needed = self._is_all_silent if only_if_all_silent else self._exceeds_silent_share
        is_kept = (
            bool(silence.instances)
            and self._clock() < _limit_ns(silence)
            and not self.logins.are_revoked(silence.owner)
            and (
                self._is_in_outage(silence, interval_ns, is_needed)
                or self._is_irreplaceable(silence)
            )
        )
        if is_kept != silence.is_kept:
            self._report(silence, "kept" if is_kept else "overdue")
        return is_kept

    def may_be_alive(self, subject: Subject) -> bool:
        """Return True if a subject that has lost its connection should get its whole lease.

        A subject gets the lease if it is irreplaceable, or if enough providers fell silent with it.
        A node cannot test the ports of many providers within their grace period.
        """
        silence = self._silences.get(subject)
        if silence is None:
            return False
        if self._is_irreplaceable(silence):
            return True
        count = self._silences.count_together(silence)
        return count >= TOGETHER_MIN or (
            count == TOGETHER_MIN - 1 and any(map(self._exceeds_silent_share, silence.services))
        )

    def has_no_substitute(self, subject: Subject) -> bool:
        """Return True if a silent subject's calls would go to no instance or to a smaller share."""
        return any(
            self._is_all_silent(record.instance.service)
            or record.instance.version in self._versions_of(record.instance.service).irreplaceable
            for record in map(self._catalog().services.record, self._instances_of(subject))
        )

    def waits_for_probes(self, key: CheckKey) -> bool:
        """Return True if a target is silent, and other probes may yet reveal a common cause."""
        silence = self._silences.get(key)
        return (
            silence is not None
            and self._is_probed(key)
            and self._clock() < silence.noticed_ns + silence.lease_ns + _DELIVERY_NS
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
                self._silences.end(report.subject)
            else:
                self._learn(report)
        if self._silences.values():
            evicted = {record.session for record, _ in applied.evicted}
            for session_id in applied.reattached:
                self._silences.end(session_id, is_evicted=session_id in evicted)

    def restored(self, own: Iterable[Session]) -> None:
        """Forget the reports of other nodes after a snapshot has replaced part of the log."""
        current = {(session.id, session.attachment) for session in own}
        for report in [silence.report for silence in self._silences.values()]:
            if (report.subject, report.attachment) not in current:
                self._silences.end(report.subject)

    def take_reports(self) -> list[ReportSilence]:
        """Return the reports that this node must write to the log."""
        now_ns = self._clock()
        if self.instances_kept and now_ns - self._repeated_ns >= SECOND_NS:
            self._repeated_ns = now_ns
            for silence in islice(self._due_for_repeat(now_ns), _REPEATS_MAX):
                silence.reported_ns = now_ns
                self._report(silence, "repeated")
        reports, self._reports = self._reports, []
        return reports

    def tick(self, now_ns: int) -> None:
        """Forget the reports that are obsolete."""
        self._versions.clear()
        if now_ns - self._swept_ns >= SECOND_NS:
            self._swept_ns = now_ns
            self._all_silent.clear()
            self._returned_until_ns = {
                agent: at_ns for agent, at_ns in self._returned_until_ns.items() if at_ns > now_ns
            }
            for subject in list(self._obsolete(now_ns)):
                self._silences.end(subject)

    def _due_for_repeat(self, now_ns: int) -> Iterator[Silence]:
        for silence in self._silences.values():
            due_ns = silence.reported_ns + silence.lease_ns // _REPEATS_PER_LEASE
            if silence.is_kept and due_ns <= now_ns < _limit_ns(silence):
                yield silence

    def _obsolete(self, now_ns: int) -> Iterator[Subject]:
        find = self._catalog().checks.find
        for silence in self._silences.values():
            subject = silence.report.subject
            is_removed = not isinstance(subject, str) and find(subject[:2], *subject[2:]) is None
            if is_removed or now_ns >= _limit_ns(silence) + RECOVERY_NS:
                yield subject

    # The conditions

    def _is_in_outage(
        self, silence: Silence, interval_ns: int, is_needed: Callable[[ServiceName], bool]
    ) -> bool:
        """Return True if an expired token or a common cause explains a silence, or recently did."""
        now_ns = self._clock()
        was_kept = silence.is_kept or self._is_paused_agent(silence.report.subject)
        # A pause that has begun continues while it is needed, even if some providers return.
        has_begun = was_kept and not silence.is_waiting
        together = TOGETHER_MIN if has_begun else self._silences.count_together(silence)
        silence.is_waiting = together < TOGETHER_MIN and not (
            together > 1 and self._shares_silent_service(silence)
        )
        is_common = together > 1 and any(map(is_needed, silence.services))
        if (is_common and not silence.is_waiting) or self._has_expired_login(silence):
            silence.keep_until_ns = now_ns + max(RECOVERY_NS, silence.lease_ns)
        awaits_reports = is_common and now_ns < _all_reported_ns(silence, interval_ns)
        return now_ns < silence.keep_until_ns or awaits_reports

    def _shares_silent_service(self, silence: Silence) -> bool:
        """Return True if one of a provider's services is all silent, and has another provider."""
        own = Counter(service for service, _ in silence.instances)
        return any(
            len(self._silences.of_service(service)) > count and self._is_all_silent(service)
            for service, count in own.items()
        )

    def _has_expired_login(self, silence: Silence) -> bool:
        if self._is_probed(silence.report.subject):
            return False
        return self.logins.explain(silence.owner, silence.since_ns, silence.lease_ns)

    def _is_probed(self, subject: Subject) -> bool:
        """Return True if a subject is a check whose target the nodes probe or mirror."""
        if isinstance(subject, str):
            return False
        state = self._catalog().checks.find(subject[:2], *subject[2:])
        return state is not None and state.check.kind in (*DIALLED_KINDS, "alias")

    def _exceeds_silent_share(self, service: ServiceName) -> bool:
        size = len(self._catalog().service(service) or ())
        silent = len(self._silences.of_service(service))
        return exceeds_share(silent, size) or self._versions_of(service).exceeds_share

    def _is_irreplaceable(self, silence: Silence) -> bool:
        """Return True if a provider's eviction would move calls to a smaller share."""
        if _machine_of(silence.report.subject):
            return False
        catalog, is_probed = self._catalog(), self._is_probed(silence.report.subject)
        for service, instance_id in silence.instances:
            versions = self._versions_of(service).irreplaceable
            record = (catalog.service(service) or {}).get(instance_id) if versions else None
            if record and is_resolvable(record) and record.instance.version in versions:
                return not is_probed or self._silences.get(record.session) is not None
        return False

    def _versions_of(self, service: ServiceName) -> SilentVersions:
        catalog = self._catalog()
        if (rule := catalog.routing(service)) is None:
            return SilentVersions()
        if service not in self._versions:
            silent = self._silences.of_service(service)
            self._versions[service] = silent_versions(rule, catalog.records(service), silent)
        return self._versions[service]

    def _is_all_silent(self, service: ServiceName) -> bool:
        silent = self._silences.of_service(service)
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
        """Return the instances that depend on a subject, except those that serve nobody.

        Drained and unconfirmed instances, and those in a lane, neither cause a pause nor are kept.
        """
        catalog = self._catalog()
        if isinstance(subject, str):
            session = catalog.sessions.find(subject)
            records = [] if session is None else catalog.held(session)
        elif _machine_of(subject) or (subject[2] and self._is_probed(subject)):
            records = list(map(catalog.services.record, catalog.nodes.each_on(subject[2])))
        else:
            record = (catalog.service(subject[0]) or {}).get(subject[1])
            records = [] if record is None else [record]
        keys = (key_of(r) for r in records if r.health != "draining" and not is_unconfirmed(r))
        return [key for key in keys if not is_lane(key[0])]

    def _learn(self, report: ReportSilence) -> None:
        now_ns, known = self._clock(), self._silences.get(report.subject)
        if known and known.since_ns > now_ns - report.silent_ms * 1_000_000 + SECOND_NS:
            # This node missed the start of the silence, from which the pause's limit is counted.
            self._silences.end(report.subject)
            known = None
        if (silence := known or self._begin(report)) is None:
            return
        silence.reported_ns = now_ns
        # Neither a repetition nor the first report of a restarted node is a new decision.
        is_first = report.stage == "overdue" and report.silent_ms < report.ttl_ms
        if known is None or not (is_first or report.stage == "repeated"):
            self._silences.update(silence, silence.instances, is_kept=report.stage != "overdue")

    def _begin(self, report: ReportSilence) -> Silence | None:
        catalog, machine = self._catalog(), _machine_of(report.subject)
        instances = self._instances_of(report.subject)
        if machine:
            provider = Provider(report.subject, "", has_agent=False)
        elif instances:
            # A session and the checks of its instances are one provider.
            first = catalog.services.record(instances[0])
            provider = Provider(first.session or instances[0], first.instance.host, has_agent=False)
            machine = first.instance.node
        else:
            return None
        is_of_node = not isinstance(report.subject, str) and report.subject[2]
        share = catalog.owners.owned.get((NODE, machine) if is_of_node else instances[0])
        if (session := agent_session(catalog.checks.of_node(machine))) is not None:
            provider = Provider(_agent_key(machine), session.check.registered_from, has_agent=True)
        now_ns, lease_ns = self._clock(), report.ttl_ms * 1_000_000
        since_ns = now_ns - report.silent_ms * 1_000_000
        owner = share.owner if share else ""
        silence = Silence(report, now_ns, since_ns, lease_ns, owner, provider, instances)
        self._silences.add(silence)
        return silence

    def _report(self, silence: Silence, stage: SilenceStage) -> None:
        silent_ms = (self._clock() - silence.since_ns) // 1_000_000
        report = msgspec.structs.replace(silence.report, stage=stage, silent_ms=silent_ms)
        self._reports.append(report)


def _agent_key(machine: NodeName) -> CheckKey:
    """Return the key of the check that is the session of a machine's agent."""
    return "", "", machine, ALIVE


def _machine_of(subject: Subject) -> NodeName:
    """Return the machine if a subject is the session of an agent, and otherwise ""."""
    return subject[2] if not isinstance(subject, str) and subject[3] == ALIVE else ""


def _limit_ns(silence: Silence) -> int:
    """Return the time at which a provider is evicted at the latest."""
    return silence.since_ns + silence.lease_ns + PAUSE_NS


def _all_reported_ns(silence: Silence, interval_ns: int) -> int:
    """Return the time by which all providers with the same lease and outage have been reported."""
    # The outage began before this provider's next renewal was due.
    outage_ns = silence.since_ns + min(interval_ns, silence.lease_ns)
    reported_ns = outage_ns + int(OVERDUE_SHARE * silence.lease_ns)
    return reported_ns + _DELIVERY_NS if reported_ns > silence.since_ns + silence.lease_ns else 0
