"""Evaluate the alias checks, which have no probe and mirror the health of another instance.

A passing or warning target gives the check the same status, or makes it critical and silent if the
target is suspect. Any other health, or an unregistered target, makes the check critical. A check is
evaluated again whenever its target's service changes.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import NamedTuple

from waypost._base.protocol.health_checks import CheckState, CheckStatus, alias_target, worst
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.catalog.instances.sessions import has_suspect_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.indexes import discard_from
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively
from waypost.model import Health, Record, ServiceName


class _TargetState(NamedTuple):
    health: Health
    is_suspect: bool


def result_of_alias(catalog: Catalog, state: CheckState) -> ProbeResult:
    target_name = state.check.target
    service, instance_id = alias_target(state.check)
    target = catalog.find(service, instance_id)
    if target is None:
        return ProbeResult("critical", f"Instance {target_name} is not registered.")

    target_checks = catalog.checks.instances.get((service, instance_id))
    checked = catalog.find(state.service, state.id)  # The instance that has the alias check
    is_on_same_node = checked is not None and checked.instance.node == target.instance.node
    if target_checks is not None and is_on_same_node:
        # The node's checks already apply to that instance, so the alias check leaves them out.
        health, is_suspect = _state_without_node_checks(target, target_checks)
    else:
        health = target.health
        is_suspect = target.suspect

    is_usable = health in ("passing", "warning")
    status: CheckStatus = "critical"
    if is_usable and not is_suspect:
        status = "passing" if health == "passing" else "warning"
    output = f"Instance {target_name} is {'suspect' if is_suspect else health}."
    return ProbeResult(status, output, is_silent=is_suspect and is_usable)


def _state_without_node_checks(target: Record, own: CheckedInstance) -> _TargetState:
    """Return an instance's health and whether it is suspect, by its own checks and its session."""
    # A silent check at first only makes the instance suspect. It counts toward the health once the
    # silence has lasted too long, which ``is_evicted`` records.
    counted_checks = list[CheckState]()
    has_recent_silence = False
    for check in own.checks:
        if check.is_silent and not own.is_evicted:
            has_recent_silence = True
        else:
            counted_checks.append(check)

    health, _reason = worst(declared=own.declared, why="", checks=counted_checks)
    return _TargetState(health, is_suspect=has_recent_silence or has_suspect_session(target))


class AliasChecks:
    """The alias checks that are assigned to this node."""

    def __init__(
        self, node: Node, evaluate: Callable[[RosterEntry], None], tasks: set[asyncio.Task[None]]
    ) -> None:
        """Set up the alias checks.

        ``evaluate`` reports a check's result if it is new. The runner cancels ``tasks``.
        """
        self._node = node
        self._evaluate = evaluate
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        # The checks that mirror each service. The inner dicts serve as ordered sets.
        self._by_service: dict[ServiceName, dict[RosterEntry, None]] = {}
        # The services whose alias checks are waiting to be reevaluated, in order.
        self._changed: dict[ServiceName, None] = {}
        self._task: asyncio.Task[None] | None = None

    def add(self, entry: RosterEntry) -> None:
        """Start to follow the service that an alias check mirrors."""
        entry.alias_service, _ = alias_target(entry.state.check)
        self._by_service.setdefault(entry.alias_service, {})[entry] = None

    def discard(self, entry: RosterEntry) -> None:
        """Undo ``add``. This has no effect on a check that was not added."""
        discard_from(self._by_service, entry.alias_service, entry)
        entry.alias_service = ""

    def update(self, services: Iterable[ServiceName]) -> None:
        """Reevaluate the alias checks that mirror these services, in the background."""
        if not self._by_service:
            return

        self._changed |= {name: None for name in services if name in self._by_service}
        if self._changed and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._evaluate_changed())
            self._node.problems.watch(self._task, "mirroring of checks")
            self._tasks.add(self._task)
            self._task.add_done_callback(self._tasks.discard)

    async def _evaluate_changed(self) -> None:
        """Reevaluate alias checks in time slices, because a service can have thousands of them."""
        while self._changed:
            service = next(iter(self._changed))
            del self._changed[service]
            async for entry in cooperatively(list(self._by_service.get(service, ()))):
                if entry.alias_service:  # The check may have been discarded during a pause.
                    self._evaluate(entry)
