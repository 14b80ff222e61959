"""Report the rollouts as metrics, and the rollouts and splits that need attention as problems.

A problem depends only on the catalog and on the cluster time. All nodes therefore agree, even after
a restart. The problems are warnings, because the registry works.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, get_args

from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rollouts import RolloutStatus, VersionShare
from waypost._base.protocol.routing.rules import RolloutState, RoutingRule
from waypost._server.features.rollouts.controller import RolloutController
from waypost._server.features.rollouts.explanations import versions_of
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.registry.metrics import SERVICES_MAX, Metric, Samples, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices
from waypost._server.runtime.problems import Shows, per_service
from waypost.model import ServiceName

# A rollback is reported for at least this long, so that its alert reaches a person.
RECENT_MS: Final = 900_000

_MESSAGES: Final = {
    "RolloutRolledBack": "The rollout of {} was rolled back.",
    "RolloutPaused": "The rollout of {} is paused.",
    "RolloutStuck": "The rollout of {} is still waiting for its first instance.",
    "InstancesUnused": "Most healthy instances of {} get no calls because of their version.",
}
# The alert RolloutRolledBack covers every rejected version. These were not rolled back, or their
# rollout has been replaced, so that it is unknown how it ended.
_REJECTIONS: Final = {
    "aborted": "The rollout of {} was aborted, but that version still runs.",
    "rejected": "The rejected version {} still runs.",
}


def _problems_of(rule: RoutingRule, fleet: Fleet, now_ms: int) -> dict[str, str]:
    """Return the kinds of a service's problems, each with the version that it is about, or ""."""
    problems = dict[str, str]()
    shares = fleet.shares(rule)
    unused = sum(count for version, count in fleet.healthy.items() if not shares[version])
    if unused > fleet.healthy.total() / 2:
        problems["InstancesUnused"] = ""

    still_running = [version for version in rule.rejected if version in fleet.running]
    if still_running:
        problems["RolloutRolledBack"] = still_running[-1]

    rollout = rule.rollout
    if rollout is not None:
        age_ms = now_ms - rollout.since_ms
        if rollout.state == "rolled_back" and age_ms < RECENT_MS:
            problems["RolloutRolledBack"] = rollout.version
        elif rollout.state == "paused":
            problems["RolloutPaused"] = rollout.version
        elif rollout.is_active and not rollout.has_begun and age_ms > rollout.plan.stall_timeout_ms:
            problems["RolloutStuck"] = rollout.version
    return problems


def _add_progress(
    samples: defaultdict[str, Samples], service: ServiceName, status: RolloutStatus
) -> None:
    """Add the state, the step and the traffic share of a rollout to the samples by metric name."""
    labels = {"service": service, "version": status.version}
    for state in get_args(RolloutState):
        is_current = state == status.state
        samples["waypost_rollout_state"].append((labels | {"state": state}, float(is_current)))

    step = status.step + 1 if status.has_begun else 0
    samples["waypost_rollout_step"].append((labels, step))
    share = status.shares[status.version] / 100
    samples["waypost_rollout_share_ratio"].append((labels, share))


class RolloutSurvey:
    """The services whose rules needed attention at the latest ``update``."""

    def __init__(self, node: Node, controller: RolloutController) -> None:
        self._node = node
        self._controller = controller
        # The result of `_problems_of` for each service that has a problem.
        self._problems: dict[ServiceName, dict[str, str]] = {}

    def attach(self) -> None:
        self._node.problems.add_filtered(self.problems)

    def update(self) -> Steps[None]:
        by_service = dict[ServiceName, dict[str, str]]()
        for service, rule in list(self._node.catalog.routing_rules.items()):
            fleet = yield from self._controller.fleet_of(service)
            if problems := _problems_of(rule, fleet, self._controller.now_ms):
                by_service[service] = problems
            yield
        self._problems = by_service

    async def versions(self, service: ServiceName) -> list[VersionShare]:
        """Return the running versions of a service, each with its share and the reason."""
        fleet = await in_slices(self._controller.fleet_of(service))
        return versions_of(self._node.catalog.rule_of(service), fleet)

    def problems(self, shows: Shows, _: Shows | None) -> Iterator[NodeProblem]:
        if self._node.is_cut_off:
            return

        problems = self._problems
        visible = sorted(filter(shows, problems))
        for kind, message in _MESSAGES.items():
            versions = {name: problems[name][kind] for name in visible if kind in problems[name]}
            by_subject = defaultdict[str, dict[str, str]](dict)
            for name, version in versions.items():
                subject = self._rejection(name, version) if kind == "RolloutRolledBack" else ""
                by_subject[subject][name] = version
            for subject, notes in by_subject.items():
                text = _REJECTIONS.get(subject, message)
                yield from per_service(kind, "warning", subject, text, notes)

    def _rejection(self, service: ServiceName, version: str) -> str:
        """Return the key in ``_REJECTIONS`` of a rejected version, or "" after a rollback."""
        rollout = self._node.catalog.rule_of(service).rollout
        state = rollout.state if rollout is not None and rollout.version == version else ""
        return {"rolled_back": "", "aborted": "aborted"}.get(state, "rejected")

    async def metrics(self, shows: Shows) -> list[Metric]:
        """Return the metrics of the services that the reader may see."""
        catalog = self._node.catalog
        problems = self._problems
        # These tuples sort the urgent services first, and then those with the newest rules.
        ranked = list[tuple[bool, int, ServiceName]]()
        samples = defaultdict[str, Samples](list)

        async for service, rule in cooperatively(list(catalog.routing_rules.items())):
            if (rule.rollout or service in problems) and shows(service):
                is_urgent = service in problems or rule.active_rollout is not None
                ranked.append((not is_urgent, -rule.revision, service))
                # Alerts depend on this metric, so it covers every service.
                for kind, version in problems.get(service, {}).items():
                    labels = {"service": service, "version": version, "kind": kind}
                    samples["waypost_rollout_problem"].append((labels, 1.0))

        # The other metrics cover only the first services, to bound the number of series.
        async for _, _, service in cooperatively(sorted(ranked)[:SERVICES_MAX]):
            status = await in_slices(self._controller.status(service))
            if status is not None:
                _add_progress(samples, service, status)

        return [metric(name, values) for name, values in samples.items() if values]
