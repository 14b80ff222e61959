"""Report the rollouts as metrics, and those that need attention as problems.

Whether a rollout needs attention depends only on its replicated rule and on the cluster time. All
nodes therefore agree, even after a restart. The problems are warnings, because the registry works.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, get_args

from waypost._protocol.problems import NodeProblem
from waypost._protocol.routing import RolloutState, RoutingRule
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.catalog.tables.releases import Releases
from waypost._server.features.diagnostics.node_metrics import SERVICES_MAX
from waypost._server.features.traffic.rollouts.controller import RolloutController
from waypost._server.features.traffic.rollouts.transitions import is_returning
from waypost._server.registry.metrics import Metric, Samples, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively
from waypost._server.runtime.problems import Shows, listed
from waypost._server.tenants import in_turns
from waypost.model import ServiceName

RECENT_MS: Final = 900_000
"""How long a rollback is reported, so that its alert reaches a person. The alert has this value."""
STUCK_MS: Final = 300_000
"""How long a step may be overdue. That is enough to start more instances."""
STUCK_SHARE: Final = 0.1
"""The share of the allowed time by which a step may be overdue, so alerts precede the deadline."""

_STATES: Final[tuple[RolloutState, ...]] = get_args(RolloutState)
_MESSAGES: Final = {
    "RolloutRolledBack": "The rollout of {} was rolled back.",
    "RolloutPaused": "The rollout of {} is paused.",
    "RolloutStuck": "The rollout of {} cannot take its next step.",
    "RolloutHeld": "A version of {} was deployed, but gets no calls.",
}


def _problem_of(rule: RoutingRule, now_ms: int) -> str:
    """Return the kind of problem that a rule's rollout has, or ""."""
    if (rollout := rule.rollout) is None:
        return ""
    plan, age_ms = rollout.plan, now_ms - rollout.since_ms
    if rollout.state == "running":
        planned_ms = plan.hold_ms + plan.warm_up_ms if rollout.has_begun else 0
        is_stuck = age_ms - planned_ms > min(STUCK_MS, STUCK_SHARE * plan.allowed_ms)
        return "RolloutStuck" if is_stuck else ""
    if rollout.state == "rolled_back" and (age_ms < RECENT_MS or is_returning(rule)):
        return "RolloutRolledBack"
    return "RolloutPaused" if rollout.state == "paused" else ""


def _earlier_rollback(releases: Releases | None, rule: RoutingRule, now_ms: int) -> str:
    """Return a version that was rolled back recently, and whose rollout the rule no longer has.

    The registry may replace a rollout at once, before any alert has reported its rollback.
    """
    if releases is None or now_ms - releases.rolled_back_ms >= RECENT_MS:
        return ""
    is_current = rule.rollout is not None and rule.rollout.version == releases.rolled_back
    return "" if is_current else releases.rolled_back


def _failed_version(releases: Releases | None, rule: RoutingRule, now_ms: int) -> str:
    """Return the latest version whose rollback is reported."""
    if rule.rollout is not None and _problem_of(rule, now_ms) == "RolloutRolledBack":
        return rule.rollout.version
    return _earlier_rollback(releases, rule, now_ms)


def _problems_of(node: Node, service: ServiceName, rule: RoutingRule, now_ms: int) -> set[str]:
    kinds = {_problem_of(rule, now_ms), "RolloutHeld" if rule.held else ""}
    if _earlier_rollback(node.catalog.releases.get(service), rule, now_ms):
        kinds.add("RolloutRolledBack")
    return kinds - {""}


class RolloutSurvey:
    """The rollouts that needed attention at the latest ``update``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._services: dict[str, dict[ServiceName, str]] = {}
        """The services with each kind of problem, and the text that names each in a message."""

    def update(self) -> Steps[None]:
        node, found = self._node, dict[str, dict[ServiceName, str]]()
        now_ms = node.writes.cluster_ms(node.clock())
        for service, rule in list(node.catalog.routing_rules.items()):
            for kind in sorted(_problems_of(node, service, rule, now_ms)):
                label = service
                if kind == "RolloutRolledBack":  # The latest rollout may be another one.
                    label += f" {_failed_version(node.catalog.releases.get(service), rule, now_ms)}"
                found.setdefault(kind, {})[service] = label
            yield
        self._services = found

    def problems(self, shows: Shows, _with_private: bool) -> Iterator[NodeProblem]:
        if self._node.is_cut_off:
            return
        for kind, services in self._services.items():
            if names := sorted(filter(shows, services)):
                message = _MESSAGES[kind].format(listed([services[name] for name in names]))
                name = names[0] if len(names) == 1 else "NAME"
                fix = f"Run 'waypost history {name}' or 'waypost rollout status {name}' to see why."
                yield NodeProblem(kind, "warning", f"{message} {fix}")


async def rollout_metrics(node: Node, controller: RolloutController, shows: Shows) -> list[Metric]:
    """Return the metrics of the latest rollouts of the services that the reader may see."""
    now_ms, owners = controller.now_ms, node.catalog.owners
    ranked = list[tuple[bool, int, ServiceName]]()
    async for service, rule in cooperatively(list(node.catalog.routing_rules.items())):
        rollout, has_problem = rule.rollout, bool(_problems_of(node, service, rule, now_ms))
        if (rollout or has_problem) and shows(service):
            is_urgent = has_problem or (rollout is not None and rollout.is_active)
            ranked.append((not is_urgent, -rollout.since_ms if rollout else -now_ms, service))
    ranked.sort()
    services = in_turns((each[-1] for each in ranked), lambda it: owners.owner_of((ROUTING, it)))
    samples = defaultdict[str, Samples](list)
    async for service in cooperatively(services[:SERVICES_MAX]):
        current = node.catalog.routing_rules.get(service)
        if current is None:
            continue
        samples["waypost_rollout_held"] += (
            ({"service": service, "version": version}, 1.0) for version in current.held
        )
        releases = node.catalog.releases.get(service)
        if releases and (version := _earlier_rollback(releases, current, now_ms)):
            labels = {"service": service, "version": version}
            age_s = max(0, now_ms - releases.rolled_back_ms) // 1000
            samples["waypost_rollout_state"].append((labels | {"state": "rolled_back"}, 1.0))
            samples["waypost_rollout_change_age_seconds"].append((labels, float(age_s)))
        if current.rollout is None:
            continue
        status = controller.status(service, current)
        labels = {"service": service, "version": status.version}
        samples["waypost_rollout_state"] += (
            (labels | {"state": state}, float(state == status.state)) for state in _STATES
        )
        age_ms = max(0, now_ms - current.rollout.since_ms)
        gauges = {
            "waypost_rollout_step": status.step + 1 if status.has_begun else 0,
            "waypost_rollout_share_ratio": status.shares.get(status.version, 0) / 100,
            "waypost_rollout_waiting": bool(status.waiting),
            "waypost_rollout_stuck": _problem_of(current, now_ms) == "RolloutStuck",
            "waypost_rollout_warning": bool(status.warning),
            "waypost_rollout_change_age_seconds": age_ms // 1000,
        }
        for name, value in gauges.items():
            samples[name].append((labels, float(value)))
    return [metric(name, each) for name, each in samples.items() if each]
