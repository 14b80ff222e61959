"""Start, pause, resume and abort rollouts, and read their status.

Every action is idempotent, so a client may retry it, and a pipeline may run its command again.
"""

import re
from collections.abc import Callable
from typing import Final

from msgspec.structs import asdict, replace

from waypost._protocol.commands import SetRouting
from waypost._protocol.rollout_plan import validate_plan
from waypost._protocol.rollouts import RolloutList, RolloutRequest, RolloutStatus
from waypost._protocol.routing import Rollout, RoutingRule
from waypost._server.features.checks.webhooks import Webhooks
from waypost._server.features.traffic.rollouts.controller import RolloutController
from waypost._server.features.traffic.rollouts.fleet import Fleet
from waypost._server.features.traffic.rollouts.start import started
from waypost._server.features.traffic.rollouts.transitions import (
    in_state,
    within_capacity,
)
from waypost._server.features.traffic.rollouts.verdicts import PAUSED
from waypost._server.features.traffic.routing import RoutingOperations, take_listed
from waypost._server.features.traffic.store import TrafficStore
from waypost._server.registry.auth.principals import PRINCIPAL, is_allowed, origin_of, require
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import in_slices
from waypost._server.tenants import tenant_of
from waypost.errors import Invalid, Rejected, UnknownRollout
from waypost.model import ServiceName, validate_service
from waypost.model._limits import RULE_ITEMS_MAX

_ATTEMPTS: Final = 3
"""How often an action is tried if the rule keeps changing. Even one such conflict is rare."""


class RolloutOperations:
    """The operations on rollouts that all APIs share."""

    def __init__(
        self,
        node: Node,
        routing: RoutingOperations,
        controller: RolloutController,
        store: TrafficStore,
        webhooks: Webhooks,
    ) -> None:
        self._node, self._routing = node, routing
        self._controller, self._store, self._webhooks = controller, store, webhooks

    async def handle(self, request: RolloutRequest, client: str = "") -> RolloutStatus:
        """Perform an action, and return the status of the service's rollout afterward.

        ``client`` is the address that sent the request, or "" if it came through a proxy.

        Raises:
            Invalid: The service name, the version or the plan is invalid, or a webhook is blocked.
            Denied: The principal may not resolve the service, or may not operate it.
            UnknownRollout: The service has no rollout.
            Rejected: The action does not fit the rollout's state, or reports are switched off.
        """
        service = validate_service(request.service)
        if request.action == "status":
            await self._node.barrier()  # A stale "completed" could let a pipeline go on.
        elif request.action == "start":
            fleet = await self._scan(service)
            request = self._completed(replace(request, service=service))
            if not self._node.settings.collects_traffic:
                raise Rejected(
                    "A rollout needs traffic reports, which this node does not collect. Start "
                    "the nodes without --no-traffic, or set a split."
                )
            origin = await self._admit_webhooks(service, request, client)
            now_ms = self._controller.now_ms
            await self._update(
                service, lambda rule: started(request, rule, fleet, self._store, origin, now_ms)
            )
        else:
            fleet = await self._scan(service)
            await self._update(service, lambda rule: self._act(request, rule, fleet))
        if request.action != "status":
            await self._controller.decide_now(service)
        rule = self._routing.get(service)
        if rule is None or rule.rollout is None:
            raise _unknown(service)
        status = self._status(service, rule)
        return _with_witness_warning(status, rule.rollout) if request.action == "start" else status

    async def listed(self) -> RolloutList:
        """Return the latest rollout of each service that the principal may resolve."""
        await self._node.barrier()
        rules = await self._routing.visible_rules()
        # If the list is too long, the rollouts that have ended are left out first.
        statuses = (
            self._status(service, rule)
            for is_active in (True, False)
            for service, rule in rules
            if rule.rollout is not None and rule.rollout.is_active == is_active
        )
        return RolloutList(*await take_listed(statuses))

    def _status(self, service: ServiceName, rule: RoutingRule) -> RolloutStatus:
        status = self._controller.status(service, rule)
        if not is_allowed(SetRouting(service, None)):
            return status.anonymous()
        # Pipelines log the status, and the path of a webhook is often its only credential.
        check_url, notify_url = _only_host(status.check_url), _only_host(status.notify_url)
        return replace(status, check_url=check_url, notify_url=notify_url)

    async def _update(
        self, service: ServiceName, change: Callable[[RoutingRule | None], RoutingRule]
    ) -> None:
        """Store ``change(rule)`` unless it is the same rule, and repeat that after a conflict."""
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

    async def _scan(self, service: ServiceName) -> Fleet:
        require(SetRouting(service, None))
        await self._node.barrier()
        return await in_slices(self._controller.scan(service))

    def _completed(self, request: RolloutRequest) -> RolloutRequest:
        """Return a start with the declared values for its omitted fields, or raise ``Invalid``."""
        if not request.version:
            raise Invalid("The version is empty. Name the version to roll out.", field="version")
        declared = self._node.catalog.declarations.plan_of(request.service)
        omitted = {name: v for name, v in asdict(declared).items() if name in request.omitted}
        validate_plan(plan := replace(request.plan, **omitted))
        return replace(request, plan=plan)

    async def _admit_webhooks(
        self, service: ServiceName, request: RolloutRequest, client: str
    ) -> str:
        """Validate the URLs of a plan, and return the origin for their requests."""
        plan, rule = request.plan, self._routing.get(service)
        before = rule.rollout if rule else None
        if before and before.is_active and (before.version, before.plan) == (request.version, plan):
            return before.origin  # A repeated request must succeed even if a lookup fails now.
        origin = self._webhooks.origin_of(origin_of(client, PRINCIPAL.get()))
        catalog = self._node.catalog
        declared = catalog.declarations.plan_of(service)
        own_urls = {plan.check_url, plan.notify_url} - {"", declared.check_url, declared.notify_url}
        if not own_urls:
            origin = catalog.declarations.origin_of(service) or origin
        for field, url in (("check_url", plan.check_url), ("notify_url", plan.notify_url)):
            if url:
                await self._webhooks.validate(url, origin, field)
        return origin

    def _act(self, request: RolloutRequest, rule: RoutingRule | None, fleet: Fleet) -> RoutingRule:
        if rule is None or (rollout := rule.rollout) is None:
            raise _unknown(request.service)
        now_ms = self._controller.now_ms
        match request.action, rollout.state:
            case ("pause", "paused") | ("resume", "running") | ("abort", "aborted" | "rolled_back"):
                return rule
            case "pause", "running":
                return in_state(rule, "paused", PAUSED, now_ms)
            case "resume", "paused":
                overruled = (*rollout.overruled, *filter(None, [rollout.disputed_by]))
                ends_ms = max(now_ms + rollout.plan.allowed_ms, rollout.ends_ms + 1)
                rollout = replace(rollout, overruled=overruled[-RULE_ITEMS_MAX:], ends_ms=ends_ms)
                return in_state(replace(rule, rollout=rollout), "running", "", now_ms)
            case "abort", "running" | "paused":
                aborted = in_state(rule, "aborted", "An operator aborted the rollout.", now_ms)
                return within_capacity(aborted, rule.shares[rollout.version], fleet.usable)
            case _:
                raise Rejected(
                    f"The rollout of version {rollout.version} has already ended. Start another "
                    "rollout, or set a split."
                )


def _with_witness_warning(status: RolloutStatus, rollout: Rollout) -> RolloutStatus:
    """Warn of the named witnesses that were not calling the service, which may be misspelled.

    The warning is not stored, because only operators may see the names. It does not say whether an
    identity exists, because only admins may know that.
    """
    silent = [name for name in status.witnesses if tenant_of(name) not in rollout.callers]
    if not (silent and rollout.is_active):
        return status
    warning = (
        f"No calls from the witness {' or '.join(map(repr, silent))} were reported in the hour "
        "before the rollout. Check that each name is an identity or @RULE that calls the service."
    )
    return replace(status, warning=f"{status.warning} {warning}".strip())


def _only_host(url: str) -> str:
    """Return a URL without its user, password, path and query."""
    parts = re.match(r"(\w+://)(?:[^/?#]*@)?([^/?#]*)", url)
    return f"{parts[1]}{parts[2]}/..." if parts else url and "..."


def _unknown(service: str) -> UnknownRollout:
    return UnknownRollout(f"The service {service!r} has no rollout. Check the name, or start one.")
