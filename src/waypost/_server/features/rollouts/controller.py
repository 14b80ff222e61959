"""Drive the active rollouts from a node's traffic reports.

Every node receives all reports and evaluates every rollout, so any node can show the progress, and
a new coordinator continues without a gap.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextvars import Context
from functools import partial
from typing import Final

from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.native.commands import SetRouting
from waypost._base.protocol.reports.traffic import InstanceCounts, TrafficSource
from waypost._base.protocol.routing.rollouts import RolloutStatus
from waypost._base.protocol.routing.rules import Rollout, RoutingRule, validate_rule
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.rollouts.decisions import current_status, decide
from waypost._server.features.rollouts.explanations import status_of
from waypost._server.features.rollouts.external_checks import ExternalChecks
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.features.rollouts.progress import Progress, has_calls
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, batches
from waypost._server.runtime.scheduler import scheduler
from waypost._server.tenants import tenant_of
from waypost._server.transport.webhooks import Webhooks
from waypost.errors import Rejected, Unavailable
from waypost.model import Revision, ServiceName
from waypost.model._limits import RULE_ITEMS_MAX

log = logging.getLogger("waypost.server")

# The interval between decisions. Reports from other nodes arrive at about the same interval.
DECIDE_NS: Final = 1_000_000_000
# How long a node needs after its start to learn the callers, which must reconnect and report.
LISTEN_NS: Final = 30_000_000_000


class RolloutController:
    """Evaluates the rollouts on one node.

    Each service with a canary has a ``Progress``, which collects reports and crashes as they
    arrive. About once a second, ``_tick`` starts a round of decisions. A decision may result in
    a new routing rule, which the coordinator writes.
    """

    def __init__(self, node: Node, webhooks: Webhooks) -> None:
        self._node = node
        self._checks = ExternalChecks(node, webhooks, self._refresh_progress)

        # The progress of each service that has a canary. `_refresh_progress` maintains it.
        self._active: dict[ServiceName, Progress] = {}

        # The instances of the services that have a rule, each with the service's revision.
        self._fleets: dict[ServiceName, tuple[Revision | None, Fleet]] = {}
        # The tenants that last called each service, however long ago, oldest first.
        self._callers: dict[ServiceName, list[str]] = {}
        # From this time on, `_callers` is complete enough to be stored in a rollout.
        self._knows_callers_at_ns = node.clock() + LISTEN_NS
        # The time of each service's latest report of a call.
        self._called_ns: dict[ServiceName, int] = {}
        # Since this time, the node has missed no reports, so silence means no calls.
        self._hearing_since_ns = self._knows_callers_at_ns

        # The write in progress for each service. Further decisions are dropped until it ends.
        self._writing: dict[ServiceName, asyncio.Task[None]] = {}
        # The time of the next decisions, or None while they are being queued.
        self._due_ns: int | None = 0
        self._deciding = set[str]()  # The tenants whose decisions are queued or being made.

    def attach(self, traffic: Traffic) -> None:
        """Follow the reports and the crashes, and decide about once a second."""
        node = self._node
        self._checks.attach()
        node.on_tick.append(self._tick)
        node.observers.on_applied.append(self._note_crashes)
        node.observers.on_services_changed.append(self._forget_callers)
        traffic.on_counts.append(self._add)

    @property
    def now_ms(self) -> int:
        return self._node.writes.cluster_ms(self._node.clock())

    def status(self, service: ServiceName) -> Steps[RolloutStatus | None]:
        """Return the status of a service's latest rollout, if it has one."""
        fleet = yield from self.fleet_of(service)
        if (progress := self._refresh_progress(service)) is not None:
            progress.set_fleet(fleet)
            return current_status(progress, service)

        rule = self._node.catalog.routing_rules.get(service)
        return status_of(service, rule, fleet) if rule and rule.rollout else None

    def fleet_of(self, service: ServiceName) -> Steps[Fleet]:
        """Return a service's instances. The object stays the same while they do not change."""
        catalog = self._node.catalog
        revision = catalog.service_revision(service)
        if service in self._fleets:
            cached_revision, cached = self._fleets[service]
            if cached_revision == revision:
                return cached

        fleet = Fleet()
        for batch in batches(catalog.rows(service)):
            fleet.add(map(unpack, batch))
            yield

        if service in catalog.routing_rules:
            self._fleets[service] = revision, fleet
        return fleet

    def callers_of(self, service: ServiceName) -> tuple[str, ...]:
        """Return the latest tenants that have reported calls since this node started."""
        return tuple(self._callers.get(service, ()))

    def _refresh_progress(self, service: ServiceName) -> Progress | None:
        """Bring a service's entry in ``_active`` in line with its current rule, and return it.

        The entry is replaced if the rollout has started or resumed. If the service has no canary,
        the entry is removed, its external check is canceled, and the result is None.
        """
        rule = self._node.catalog.routing_rules.get(service)
        progress = self._active.get(service)
        if rule is None or rule.rollout is None or not rule.canary:
            self._active.pop(service, None)
            self._checks.cancel(service)
            return None

        if progress is None or _attempt_of(progress.rollout) != _attempt_of(rule.rollout):
            may_operate = partial(self._may_operate, service)
            progress = Progress(rule, self.now_ms, may_operate, idle_ms=self._idle_ms(service))
            self._active[service] = progress
        else:
            progress.follow(rule)
        return progress

    def _idle_ms(self, service: ServiceName) -> int:
        """Return the time for which a service is known to have had no calls."""
        since_ns = max(self._called_ns.get(service, 0), self._hearing_since_ns)
        return max(0, self._node.clock() - since_ns) // 10**6

    def _may_operate(self, service: ServiceName, name: str) -> bool:
        """Return True if the identity ``name`` may change a service's routing rule."""
        identities = self._node.catalog.identities
        if not identities.is_enforced:
            return True
        identity = identities.by_name.get(name)
        return identity is not None and may(identity, SetRouting(service, None))

    def _add(
        self,
        identity: str,
        service: ServiceName,
        rows: Sequence[InstanceCounts],
        reporter_kind: TrafficSource,
        age_s: float,
    ) -> None:
        """Take a report's rows for one service: note the call and the caller, and add evidence."""
        identity = identity or ANYONE
        if has_calls(rows) and self._exists(service):
            self._called_ns[service] = self._node.clock()

        if reporter_kind != "provider" and self._exists(service):
            tenant = tenant_of(identity)
            others = (caller for caller in self._callers.get(service, ()) if caller != tenant)
            self._callers[service] = [*others, tenant][-RULE_ITEMS_MAX:]

        if (progress := self._refresh_progress(service)) is not None:
            progress.add(identity, rows, reporter_kind, began_ms=self.now_ms - int(age_s * 1000))

    def _exists(self, service: ServiceName) -> bool:
        catalog = self._node.catalog
        return service in catalog.services.by_name or service in catalog.routing_rules

    def _forget_callers(self, changed: Collection[ServiceName]) -> None:
        for service in changed:
            if not self._exists(service):
                self._callers.pop(service, None)
                self._called_ns.pop(service, None)

    def _note_crashes(self, _: Revision, applied: Applied) -> None:
        # ``applied.crashed`` also lists instances whose lease has expired, which may still be
        # running. Count only the crashes that a provider has reported. ``fleet.Restarts`` counts
        # an expired instance later, if another one replaces it.
        for last in applied.crashed:
            progress = self._refresh_progress(last.instance.service)
            if progress is not None and last.cause == "crashed":
                progress.note_crash(last)

    def _tick(self) -> None:
        node = self._node
        # A node without a quorum misses reports and registrations, so it could wrongly conclude
        # that a canary has stalled. A node that was restored from a backup must not decide either,
        # until the rollouts in that backup have been paused.
        can_decide = not (node.is_cut_off or node.restore.is_pending)
        if not can_decide:
            self._hearing_since_ns = max(self._hearing_since_ns, node.clock())

        is_due = self._due_ns is not None and node.clock() >= self._due_ns
        if is_due and can_decide:
            self._due_ns = None
            scheduler().run(self._decide_all())

    def _decide_all(self) -> Iterator[None]:
        """Begin a round of decisions for each tenant, so that no tenant delays another's."""
        catalog = self._node.catalog
        services = defaultdict[str, list[ServiceName]](list)
        # Also visit the services whose rule is gone, so that their entries are removed.
        known_services = list(catalog.routing_rules | self._active | self._fleets)
        for service in known_services:
            yield
            if service not in catalog.routing_rules:
                self._fleets.pop(service, None)
            if self._refresh_progress(service) is not None:
                owner = catalog.owners.owner_of((ROUTING, service))
                services[tenant_of(owner)].append(service)

        # A tenant whose previous round is still running skips this one.
        for tenant in services.keys() - self._deciding:
            self._deciding.add(tenant)
            steps = self._decide_for(tenant, services[tenant])
            scheduler().defer(partial(scheduler().run, steps, tenant), account=tenant)
        self._due_ns = self._node.clock() + DECIDE_NS

    def _decide_for(self, tenant: str, services: Sequence[ServiceName]) -> Iterator[None]:
        try:
            for service in services:
                yield
                yield from self._decide(service)
        finally:
            self._deciding.remove(tenant)

    def _decide(self, service: ServiceName) -> Steps[None]:
        progress = self._refresh_progress(service)
        fleet = yield from self.fleet_of(service)
        if progress is None or progress is not self._refresh_progress(service):
            return  # The rollout may have ended or restarted while ``fleet_of`` was yielding.

        rule = decide(progress, self.now_ms, fleet)
        # When a registration begins a canary, the catalog cannot record the callers, because it
        # sees no reports. Add them to the rule here.
        if progress.rollout.callers is None and self._node.clock() >= self._knows_callers_at_ns:
            rule = rule or self._node.catalog.routing_rules[service]
            rule = rule.with_rollout(callers=self.callers_of(service))

        self._write(service, rule)
        self._checks.call_if_due(service, progress)

    def _write(self, service: ServiceName, rule: RoutingRule | None) -> None:
        """Start to store a decision, if there is one and this node is the coordinator."""
        node = self._node
        may_write = node.is_coordinator and not node.is_stopping
        if rule and may_write and service not in self._writing:
            task = asyncio.create_task(self._store(service, rule), context=Context())
            self._writing[service] = node.problems.watch(task, "write of a rollout")

    async def _store(self, service: ServiceName, rule: RoutingRule) -> None:
        try:
            await self._node.write_own([SetRouting(service, validate_rule(rule), rule.revision)])
        except (Rejected, Unavailable) as error:  # The next decision is made on the current rule.
            log.warning("Cannot update the rollout of %s: %s", service, error)
        else:
            if rule.rollout and rule.rollout.has_failed:
                state = rule.rollout.state.replace("_", " ")
                log.warning("The rollout of %s was %s. %s", service, state, rule.rollout.why)
        finally:
            del self._writing[service]


def _attempt_of(rollout: Rollout) -> tuple[int, int]:
    """Return a key that changes when a rollout starts or resumes, which discards the evidence."""
    return rollout.started_ms, rollout.resumptions
