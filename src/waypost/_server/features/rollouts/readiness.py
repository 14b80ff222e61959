"""Decide whether an instance is ready, which is rule 5 of ``docs/explanation/rollouts.md``.

The instances and the rule come from one revision of this site's catalog. A version becomes a canary
in the log entry that registers it, so it cannot appear as accepted in between.
"""

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.readiness import (
    REASONS,
    ReadyRequest,
    ReadyState,
    ReadyStatus,
    is_readiness_url,
)
from waypost._base.protocol.routing.rollouts import after_rejection
from waypost._base.protocol.routing.rules import RoutingRule, state_text
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.principals import require_request
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid
from waypost.model import Record, ServiceName, validate_service
from waypost.model._names import command_argument


async def readiness_of(node: Node, request: ReadyRequest) -> ReadyStatus:
    """Return "ready" if a matching instance is healthy, and all matching versions are accepted.

    Raises:
        Invalid: The request names neither a version nor an instance.
        Denied: The principal may neither register nor resolve the service.
        Unavailable: The node cannot confirm that it is up to date.
    """
    service = validate_service(request.service)
    require_request(wire.READY, "resolve", service)
    if not (request.version or request.instance):
        raise Invalid(
            "The version and the instance are both empty. Name at least one.", field="version"
        )

    await node.barrier()  # A node that lags may have missed the start of a rollout.
    rule = node.catalog.rule_of(service)
    state, versions = await _state_of(node.catalog, service, rule, request)
    is_automatic = node.catalog.declarations.of(service).automatic
    return _explained(state, service, versions, rule, is_automatic=is_automatic)


def _explained(
    state: ReadyState,
    service: ServiceName,
    versions: set[str],
    rule: RoutingRule,
    *,
    is_automatic: bool,
) -> ReadyStatus:
    """Return the status for a state, with its reason and any advice for the operator."""
    why = REASONS[state]
    warning = ""
    rollout = rule.rollout if rule.rollout and rule.rollout.version in versions else None
    if rollout and state == "ready" and rollout.label == "not measured":
        warning = f"Version {rollout.version} was accepted, but not measured. {rollout.why}"
    elif rollout and state in ("canary", "rejected", "ready"):
        result = state_text(rollout.state, rollout.label)
        why = f"{why} Rollout of {rollout.version}: {result}. {rollout.why}".strip()
    elif is_automatic and state == "ready":
        warning = (
            "This deploy had no canary, so it was not measured. Only a new version that starts "
            "beside another one, and without a split, is a canary."
        )

    if state == "canary":
        why += f" For an urgent fix, run 'waypost rollout promote {command_argument(service)}'."
    if state == "rejected":
        rejected = versions.intersection(rule.rejected)
        why += f" {after_rejection(service, min(rejected))}"
    return ReadyStatus(state, why, warning)


async def _state_of(
    catalog: Catalog, service: ServiceName, rule: RoutingRule, request: ReadyRequest
) -> tuple[ReadyState, set[str]]:
    """Return the state, and the versions that it is about.

    The state is "circular" if an unhealthy instance has a health check that requests a readiness
    URL. Such a check can never pass, because readiness in turn waits for the check.
    """
    # Every hook polls with its id, which must not need a scan of a large service.
    record_by_id = catalog.find(service, request.instance)
    is_named_by_id = record_by_id is not None
    versions = set[str]()
    is_healthy = False
    is_circular = False

    records = [record_by_id] if record_by_id else catalog.records(service)
    async for record in cooperatively(records):
        if not _matches(record, request):
            continue
        if record.health == "draining" and not is_named_by_id:
            continue

        versions.add(record.instance.version)
        if record.health in ("passing", "warning") and not record.suspect:
            is_healthy = True
        checks = catalog.checks.own((service, record.instance.id))
        if any(is_readiness_url(state.check.target) for state in checks):
            is_circular = True

    # A version that was rejected for its crashes may have no instance left.
    judged = versions or {request.version}
    verdicts = set(map(rule.verdict_on, judged))
    if "rejected" in verdicts:
        return "rejected", judged
    if not versions:
        return "unregistered", judged
    if not is_healthy:
        return "circular" if is_circular else "unhealthy", judged
    return "canary" if "canary" in verdicts else "ready", judged


def _matches(record: Record, request: ReadyRequest) -> bool:
    instance = record.instance
    names = "", instance.id, instance.host, join_host_port(instance.host, instance.port)
    return request.version in ("", instance.version) and request.instance in names
