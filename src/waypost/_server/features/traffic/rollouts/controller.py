"""Drive the active rollouts from a node's traffic reports.

Every node receives all reports and evaluates every rollout, so any node can show the progress, and
a new leader continues without a gap. Only one node writes its decisions. Each write is conditional
on the rule's revision, so it cannot undo an operator's request or the write of a later leader.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextvars import Context
from functools import partial
from typing import Final, NamedTuple

from waypost._protocol.commands import WHY_CRASHED, SetRouting
from waypost._protocol.identities import ANYONE
from waypost._protocol.rollouts import RolloutRequest, RolloutStatus
from waypost._protocol.routing import Rollout, RoutingRule
from waypost._protocol.traffic import REPORT_S, InstanceCounts, TrafficSource
from waypost._server.catalog.permissions import may
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.checks.webhooks import Webhooks
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.rollouts.automatic import Automatic
from waypost._server.features.traffic.rollouts.cleanup import Cleanup
from waypost._server.features.traffic.rollouts.external_checks import ExternalChecks
from waypost._server.features.traffic.rollouts.fleet import Fleet
from waypost._server.features.traffic.rollouts.progress import Progress
from waypost._server.features.traffic.rollouts.start import started
from waypost._server.features.traffic.rollouts.verdicts import status_of
from waypost._server.features.traffic.routing import RoutingOperations
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, batches, in_slices
from waypost._server.runtime.scheduler import scheduler
from waypost._server.tenants import tenant_of
from waypost.errors import WaypostError
from waypost.model import Revision, ServiceName

log = logging.getLogger("waypost.server")

DECIDE_NS: Final = 1_000_000_000
"""The interval between decisions. Reports from other nodes arrive at about the same interval."""
LISTEN_NS: Final = round(2 * REPORT_S * 1e9)
"""How long a node that has just started waits to learn a service's callers, who are witnesses."""


class _Ended(NamedTuple):
    cleanup: Cleanup
    revision: Revision | None
    fleet: Fleet
    """The instances at ``revision``."""


class RolloutController:
    """Evaluates the rollouts on one node."""

    def __init__(
        self, node: Node, routing: RoutingOperations, traffic: Traffic, webhooks: Webhooks
    ) -> None:
        self._node, self._routing = node, routing
        self._checks = ExternalChecks(node, webhooks, self._progress_of)
        self._active: dict[ServiceName, Progress] = {}
        self._fleets: dict[ServiceName, tuple[Revision | None, Fleet]] = {}
        """The instances of each service with an active rollout, and their revision."""
        self._ended: dict[ServiceName, _Ended] = {}
        self._automatic = defaultdict[ServiceName, Automatic](Automatic)
        self._traffic, self._informed_ns = traffic.store, node.clock() + LISTEN_NS
        self._writing: dict[ServiceName, asyncio.Task[None]] = {}
        self._due_ns: int | None = 0
        """The time of the next decisions, or None while they are being queued."""
        self._deciding = set[str]()
        """The tenants whose decisions are queued or being made."""
        node.on_tick.append(self._tick)
        node.observers.on_applied.append(self._note_crashes)
        traffic.on_counts.append(self._add)

    @property
    def now_ms(self) -> int:
        """The cluster time."""
        return self._node.writes.cluster_ms(self._node.clock())

    def status(self, service: ServiceName, rule: RoutingRule) -> RolloutStatus:
        """Return the status of the rollout in a service's current rule."""
        progress = self._progress_of(service)
        if progress is None:
            return status_of(service, rule, self.now_ms)
        return progress.status(service, self.now_ms)

    async def decide_now(self, service: ServiceName) -> None:
        """Evaluate a rollout that has just changed, so that its status says what it waits for."""
        if (progress := self._progress_of(service)) is not None:
            await in_slices(self._decide(service, progress))

    def scan(self, service: ServiceName) -> Steps[Fleet]:
        """Return the current instances of a service."""
        fleet = Fleet()
        for batch in batches(self._node.catalog.rows(service)):
            fleet.add(map(unpack, batch))
            yield
        return fleet

    def _progress_of(self, service: ServiceName) -> Progress | None:
        """Return the progress for a service's current rule, or None without an active rollout."""
        rule, progress = self._node.catalog.routing_rules.get(service), self._active.get(service)
        if rule is None or rule.rollout is None or not rule.rollout.is_active:
            self._active.pop(service, None)
            self._fleets.pop(service, None)
            self._checks.cancel(service)
            return None
        if progress is None or _attempt_of(progress.rollout) != _attempt_of(rule.rollout):
            may_operate = partial(self._may_operate, service)
            progress = self._active[service] = Progress(rule, self.now_ms, may_operate)
        elif progress.rollout is not rule.rollout:
            progress.follow(rule)
        return progress

    def _may_operate(self, service: ServiceName, name: str) -> bool:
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
        source: TrafficSource,
    ) -> None:
        if (progress := self._progress_of(service)) is not None:
            progress.add(identity or ANYONE, rows, source)

    def _note_crashes(self, _: Revision, applied: Applied) -> None:
        # An expired instance may only have lost the registry, so it counts once it is replaced.
        for last in applied.crashed:
            progress = self._active.get(last.instance.service)
            if progress is not None and last.why.startswith(WHY_CRASHED):
                progress.note_crash(last)

    def _tick(self) -> None:
        node = self._node
        # A node without a quorum misses reports and instances, which must not count as a stall.
        # A restored node first has to renew the deadlines in the backup.
        can_decide = not (node.is_cut_off or node.restore.is_pending)
        if self._due_ns is not None and node.clock() >= self._due_ns and can_decide:
            self._due_ns = None
            scheduler().run(self._decide_all())

    def _decide_all(self) -> Iterator[None]:
        """Begin a round of decisions for each tenant, so that no tenant delays another's."""
        catalog, services = self._node.catalog, defaultdict[str, list[ServiceName]](list)
        for service in [*(catalog.routing_rules | self._active | self._ended | self._automatic)]:
            yield
            services[tenant_of(catalog.owners.owner_of((ROUTING, service)))].append(service)
        for tenant in services.keys() - self._deciding:
            self._deciding.add(tenant)
            steps = self._decide_for(tenant, services[tenant])
            scheduler().defer(partial(scheduler().run, steps, tenant), account=tenant)
        self._due_ns = self._node.clock() + DECIDE_NS

    def _decide_for(self, tenant: str, services: Sequence[ServiceName]) -> Iterator[None]:
        try:
            for service in services:
                yield
                if not self._is_automatic(service):
                    self._automatic.pop(service, None)
                if (progress := self._progress_of(service)) is not None:
                    self._ended.pop(service, None)
                    yield from self._decide(service, progress)
                else:
                    yield from self._clean_up(service)
        finally:
            self._deciding.remove(tenant)

    def _decide(self, service: ServiceName, progress: Progress) -> Steps[None]:
        revision, scanned = self._node.catalog.service_revision(service), self._fleets.get(service)
        if scanned is None or scanned[0] != revision:
            scanned = revision, (yield from self.scan(service))
        if self._progress_of(service) is progress:
            self._fleets[service] = scanned
            fleet = scanned[1]
            self._write(service, progress.decide(self.now_ms, fleet) or self._held(service, fleet))
            self._checks.call_if_due(service, progress)

    def _clean_up(self, service: ServiceName) -> Steps[None]:
        node, ended = self._node, self._ended.pop(service, None)
        rule = node.catalog.routing_rules.get(service)
        revision = node.catalog.service_revision(service)
        if rule is None or not node.is_coordinator:
            return
        if not (self._is_automatic(service) or (rule.rollout and rule.shares)):
            return
        if ended is None or ended.revision != revision:
            fleet = yield from self.scan(service)
            ended = _Ended(Cleanup() if ended is None else ended.cleanup, revision, fleet)
        self._ended[service] = ended
        if node.catalog.routing_rules.get(service) is not rule:
            return
        fleet, is_automatic, changed = ended.fleet, self._is_automatic(service), None
        if rule.rollout is not None:
            cleanup = ended.cleanup
            changed = cleanup.decide(rule, fleet.usable, self.now_ms, keeps_shares=is_automatic)
        if changed is None and is_automatic:
            releases = node.catalog.releases[service]
            start = partial(self._start, service, rule, fleet)
            changed = self._automatic[service].next_rule(rule, releases, fleet, self.now_ms, start)
        self._write(service, changed or self._held(service, fleet))

    def _is_automatic(self, service: ServiceName) -> bool:
        """Return True if this node makes the decisions for a service's automatic rollouts."""
        return self._node.is_coordinator and self._node.catalog.declarations.is_automatic(service)

    def _start(
        self, service: ServiceName, rule: RoutingRule, fleet: Fleet, version: str
    ) -> RoutingRule | None:
        """Return the rule that starts an automatic rollout, unless it would lack the reports."""
        node, store = self._node, self._traffic
        is_informed = store.callers_of(service) or node.clock() >= self._informed_ns
        if not (node.settings.collects_traffic and is_informed):
            return None
        plan = node.catalog.declarations.plan_of(service)
        origin = node.catalog.declarations.origin_of(service)
        request = RolloutRequest(service, "start", version, plan)
        return started(request, rule, fleet, store, origin, self.now_ms)

    def _held(self, service: ServiceName, fleet: Fleet) -> RoutingRule | None:
        """Return the current rule with other held versions, or None if they have not changed."""
        catalog = self._node.catalog
        if not self._is_automatic(service) or (rule := catalog.routing_rules.get(service)) is None:
            return None
        releases, plan = catalog.releases[service], catalog.declarations.plan_of(service)
        return self._automatic[service].with_held(rule, releases, plan, fleet, self.now_ms)

    def _write(self, service: ServiceName, rule: RoutingRule | None) -> None:
        node = self._node
        if rule and node.is_coordinator and not node.is_stopping and service not in self._writing:
            # The empty context has no principal, so the node itself is the author.
            self._writing[service] = asyncio.create_task(
                self._store(service, rule), context=Context()
            )

    async def _store(self, service: ServiceName, rule: RoutingRule) -> None:
        before = self._node.catalog.routing_rules.get(service)
        was_active = service in self._active and before and before.rollout != rule.rollout
        try:
            await self._routing.write(service, rule, rule.revision)
        except WaypostError as error:  # The next decision is made on the current rule.
            log.warning("Cannot update the rollout of %s: %s", service, error)
        else:
            if was_active and rule.rollout and rule.rollout.state in ("rolled_back", "paused"):
                state = rule.rollout.state.replace("_", " ")
                log.warning("The rollout of %s was %s. %s", service, state, rule.rollout.why)
        finally:
            del self._writing[service]


def _attempt_of(rollout: Rollout) -> tuple[int, int]:
    """Return a key that changes when a rollout starts or resumes, which discards the evidence."""
    return rollout.started_ms, rollout.ends_ms
