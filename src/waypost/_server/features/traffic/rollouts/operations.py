"""Start, pause, resume and abort rollouts, and read their status.

Every action is idempotent, so a client may retry it, and a pipeline may run its command again.
"""

from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from waypost._protocol.commands import SetRouting
from waypost._protocol.rollouts import RolloutRequest, RolloutStatus
from waypost._protocol.routing import Rollout, RoutingRule
from waypost._server.features.traffic.rollouts.controller import RolloutController
from waypost._server.features.traffic.rollouts.progress import at_step, in_state
from waypost._server.features.traffic.routing import RoutingOperations
from waypost._server.registry.auth.principals import is_allowed, require
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, Rejected, UnknownRollout
from waypost.model import ServiceName, is_resolvable, validate_service
from waypost.model._limits import RULE_ITEMS_MAX

HOLD_MS_MAX: Final = 30 * 86_400_000
"""The longest hold time. A longer one is more likely a mistake in the unit than a plan."""
_ATTEMPTS: Final = 3
"""How often an action is tried if the rule keeps changing. Even one such conflict is rare."""


class RolloutOperations:
    """The operations on rollouts that all APIs share."""

    def __init__(
        self, node: Node, routing: RoutingOperations, controller: RolloutController
    ) -> None:
        self._node, self._routing = node, routing
        self._controller = controller

    async def handle(self, request: RolloutRequest) -> RolloutStatus:
        """Perform an action, and return the status of the service's rollout afterward.

        Raises:
            Invalid: The service name, the version, the steps or the hold time is invalid.
            Denied: The principal may not resolve the service, or may not operate it.
            UnknownRollout: The service has no rollout.
            Rejected: The action does not fit the rollout's state, or reports are switched off.
        """
        service = validate_service(request.service)
        if request.action == "status":
            await self._node.barrier()  # A stale "completed" could let a pipeline go on.
        elif request.action == "start":
            _validate(request)
            require(SetRouting(service, None))
            if not self._node.settings.collects_traffic:
                raise Rejected(
                    "A rollout needs traffic reports, which this node does not collect. Start "
                    "the nodes without --no-traffic, or set a split."
                )
            versions = await self._count_versions(service)
            await self._update(service, lambda rule: self._start(request, rule, versions))
        else:
            await self._update(service, lambda rule: self._act(request, rule))
        rule = self._routing.get(service)
        if rule is None or rule.rollout is None:
            raise _unknown(service)
        status = self._controller.status(service, rule)
        return status if is_allowed(SetRouting(service, None)) else replace(status, disputed_by="")

    async def _update(
        self, service: ServiceName, change: Callable[[RoutingRule | None], RoutingRule]
    ) -> None:
        """Store ``change(rule)`` unless it is the same rule, and repeat that after a conflict."""
        require(SetRouting(service, None))
        await self._node.barrier()
        for attempts_left in reversed(range(_ATTEMPTS)):
            before = self._routing.get(service)
            try:
                if (rule := change(before)) is not before:
                    await self._routing.write(service, rule, before.revision if before else 0)
                return
            except Rejected:
                await self._node.barrier()
                if not attempts_left or self._routing.get(service) == before:
                    raise

    async def _count_versions(self, service: ServiceName) -> Counter[str]:
        """Return the number of usable instances of each version."""
        await self._node.barrier()
        records = cooperatively(self._node.catalog.records(service))
        return Counter([each.instance.version async for each in records if is_resolvable(each)])

    def _start(
        self, request: RolloutRequest, rule: RoutingRule | None, versions: Counter[str]
    ) -> RoutingRule:
        rule, version = rule or RoutingRule({}), request.version
        if (before := rule.rollout) is not None:
            plan = before.version, before.steps, before.hold_ms
            if before.is_active and plan != (version, request.steps, request.hold_ms):
                raise Rejected(
                    f"A rollout of version {before.version} is already in progress, with another "
                    "plan. Wait for it to end, or abort it."
                )
            if before.is_active or (before.version == version and rule.shares.get(version) == 100):
                return rule
        others = versions.keys() - {version}
        if rule.shares_among(others):
            weights = rule.shares_among(rule.shares.keys() - {version})
        elif others and not rule.shares_among(versions):
            weights = {old: versions[old] for old in sorted(others)}
        else:
            raise Rejected(
                f"No version of {request.service!r} other than {version} receives traffic, so "
                "there is nothing to compare it with. Start the old version, or give it a share."
            )
        total, now_ms = sum(weights.values()), self._controller.now_ms
        baseline = {old: 100 * weight / total for old, weight in weights.items()}
        # Two rollouts must differ in their start time, even within one millisecond.
        started_ms = max(now_ms, 0 if before is None else before.started_ms + 1)
        rollout = Rollout(version, baseline, request.steps, request.hold_ms, started_ms=started_ms)
        return at_step(rule, rollout, 0, now_ms)

    def _act(self, request: RolloutRequest, rule: RoutingRule | None) -> RoutingRule:
        if rule is None or (rollout := rule.rollout) is None:
            raise _unknown(request.service)
        now_ms = self._controller.now_ms
        match request.action, rollout.state:
            case ("pause", "paused") | ("resume", "running") | ("abort", "aborted" | "rolled_back"):
                return rule
            case "pause", "running":
                return in_state(rule, "paused", "An operator paused the rollout.", now_ms)
            case "resume", "paused":
                overruled = (*rollout.overruled, *filter(None, [rollout.disputed_by]))
                rollout = replace(rollout, overruled=overruled[-RULE_ITEMS_MAX:])
                return in_state(replace(rule, rollout=rollout), "running", "", now_ms)
            case "abort", "running" | "paused":
                return in_state(rule, "aborted", "An operator aborted the rollout.", now_ms)
            case _:
                raise Rejected(
                    f"The rollout of version {rollout.version} has already ended. Start another "
                    "rollout, or set a split."
                )


def _validate(request: RolloutRequest) -> None:
    if not request.version:
        raise Invalid("The version is empty. Name the version to roll out.", field="version")
    steps = request.steps
    is_increasing = all(earlier < later for earlier, later in pairwise((0, *steps)))
    if not (steps and is_increasing and steps[0] < 100 and steps[-1] <= 100):
        raise Invalid(
            "The steps must be increasing percentages, and the first must be between 0 and 100. "
            "Use steps such as 1, 10, 50 and 100.",
            field="steps",
        )
    if not 0 <= request.hold_ms <= HOLD_MS_MAX:
        raise Invalid("The hold time is out of range. Use at most 30 days.", field="hold")


def _unknown(service: str) -> UnknownRollout:
    return UnknownRollout(f"The service {service!r} has no rollout. Check the name, or start one.")
