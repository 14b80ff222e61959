"""Drive the active rollouts from a node's traffic reports.

Every node receives all reports and evaluates every rollout, so any node can show the progress, and
a new leader continues without a gap. Only one node writes its decisions. Each write is conditional
on the rule's revision, so it cannot undo an operator's request or the write of a later leader.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from contextvars import Context
from typing import Final

from waypost._protocol.identities import ANYONE
from waypost._protocol.rollouts import RolloutStatus
from waypost._protocol.routing import RoutingRule
from waypost._protocol.traffic import Counts, TrafficSource
from waypost._server.catalog.rows import by_version, unpack
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.rollouts.progress import Progress, status_of
from waypost._server.features.traffic.routing import RoutingOperations
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, batches
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import WaypostError
from waypost.model import ServiceName, is_resolvable

log = logging.getLogger("waypost.server")

DECIDE_NS: Final = 1_000_000_000
"""The interval between decisions. Reports from other nodes arrive at about the same interval."""


class RolloutController:
    """Evaluates the active rollouts on one node."""

    def __init__(self, node: Node, routing: RoutingOperations, traffic: Traffic) -> None:
        self._node, self._routing = node, routing
        self._active: dict[ServiceName, Progress] = {}
        self._writing: dict[ServiceName, asyncio.Task[None]] = {}
        self._due_ns: int | None = 0
        """The time of the next decisions, or None while they are being made."""
        node.on_tick.append(self._tick)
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

    def _progress_of(self, service: ServiceName) -> Progress | None:
        """Return the progress for a service's current rule, or None without an active rollout."""
        rule, progress = self._node.catalog.routing_rules.get(service), self._active.get(service)
        if rule is None or rule.rollout is None or not rule.rollout.is_active:
            self._active.pop(service, None)
            return None
        if progress is None or progress.rollout.started_ms != rule.rollout.started_ms:
            progress = self._active[service] = Progress(rule, self.now_ms)
        elif progress.rollout is not rule.rollout:
            progress.follow(rule)
        return progress

    def _add(
        self,
        identity: str,
        service: ServiceName,
        counts: Mapping[str, Counts],
        source: TrafficSource,
    ) -> None:
        if (progress := self._progress_of(service)) is not None:
            progress.add(identity or ANYONE, counts, source)

    def _tick(self) -> None:
        node = self._node
        if self._due_ns is not None and node.clock() >= self._due_ns:
            self._due_ns = None
            scheduler().run(self._decide_all())

    def _decide_all(self) -> Iterator[None]:
        try:
            for service in [*(self._node.catalog.routing_rules | self._active)]:
                yield
                if (progress := self._progress_of(service)) is None:
                    continue
                usable, healthy = yield from self._versions_of(service)
                if self._progress_of(service) is progress:
                    self._decide(service, progress, usable, healthy)
        finally:
            self._due_ns = self._node.clock() + DECIDE_NS

    def _versions_of(self, service: ServiceName) -> Steps[tuple[set[str], set[str]]]:
        """Return the versions with a usable instance, and those with one that is not suspect."""
        usable, healthy = set[str](), set[str]()
        for batch in batches(self._node.catalog.rows(service)):
            for version, rows in by_version(batch).items():
                for record in filter(is_resolvable, map(unpack, rows)):
                    usable.add(version)
                    if not record.suspect:
                        healthy.add(version)
                        break
            yield
        return usable, healthy

    def _decide(
        self, service: ServiceName, progress: Progress, usable: set[str], healthy: set[str]
    ) -> None:
        node, rollout = self._node, progress.rollout
        rule = progress.decide(
            self.now_ms,
            has_instance=rollout.version in usable,
            is_confirmed=rollout.version in healthy and not healthy.isdisjoint(rollout.baseline),
        )
        if rule and node.is_coordinator and not node.is_stopping and service not in self._writing:
            # The empty context has no principal, so the node itself is the author.
            self._writing[service] = asyncio.create_task(
                self._store(service, rule), context=Context()
            )

    async def _store(self, service: ServiceName, rule: RoutingRule) -> None:
        assert rule.rollout is not None
        try:
            await self._routing.write(service, rule, rule.revision)
        except WaypostError as error:  # The next decision is made on the current rule.
            log.warning("Cannot update the rollout of %s: %s", service, error)
        else:
            if rule.rollout.state in ("rolled_back", "paused"):
                state = rule.rollout.state.replace("_", " ")
                log.warning("The rollout of %s was %s. %s", service, state, rule.rollout.why)
        finally:
            del self._writing[service]
