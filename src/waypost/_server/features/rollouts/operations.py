"""Start, pause, resume, abort and promote rollouts, and read their status.

A client may retry any action. Starting a rollout again has no effect while it is active.

Starting a newer version ends the active rollout. Each function in ``transitions`` takes a routing
rule, and returns the rule after one such change.
"""

import re
from collections.abc import Callable
from functools import partial
from shlex import quote
from typing import Final

from msgspec.structs import asdict, replace

from waypost._base.protocol.native.commands import SetRouting
from waypost._base.protocol.routing.rollout_plan import validate_plan
from waypost._base.protocol.routing.rollouts import (
    HOW_TO_REPORT,
    RolloutList,
    RolloutRequest,
    RolloutStatus,
)
from waypost._base.protocol.routing.rules import RoutingRule, validate_names, validate_rule
from waypost._server.catalog.routing import rollouts as transitions
from waypost._server.catalog.routing.rollouts import Running
from waypost._server.features.rollouts.controller import RolloutController
from waypost._server.features.rollouts.routing import RoutingOperations, take_listed
from waypost._server.registry.auth import principals
from waypost._server.registry.auth.principals import PRINCIPAL, is_allowed, require
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, in_slices
from waypost._server.tenants import tenant_of
from waypost._server.transport.webhooks import Webhooks
from waypost.errors import Invalid, Rejected, UnknownRollout
from waypost.model import ServiceName, validate_service
from waypost.model._names import command_argument

# How often an action is tried if the rule keeps changing. Even one such conflict is rare.
_ATTEMPTS: Final = 3


class RolloutOperations:
    def __init__(
        self,
        node: Node,
        routing: RoutingOperations,
        controller: RolloutController,
        webhooks: Webhooks,
    ) -> None:
        self._node = node
        self._routing = routing
        self._controller = controller
        self._webhooks = webhooks

    async def handle(self, request: RolloutRequest, client: str = "") -> RolloutStatus:
        """Perform an action, and return the status of the service's rollout afterward.

        ``client`` is the address that sent the request, or "" if it came through a proxy.

        Raises:
            Invalid: The service name, the version or the plan is invalid, or a webhook is blocked.
            Denied: The principal may not resolve the service, or may not operate it.
            UnknownRollout: The service has no rollout.
            Rejected: The action does not fit the rollout's state.
        """
        service = validate_service(request.service)
        validate_names((request.version,), "version")
        request = replace(request, service=service)

        if request.action != "status":
            require(SetRouting(service, None))
        await self._node.barrier()  # A stale "completed" could let a pipeline go on.

        was_accepted = request.version in self._node.catalog.rule_of(service).accepted
        if request.action == "start":
            await self._start(self._with_declared_plan(request), client)
        elif request.action == "cancel":
            await self._cancel(service, request.version)
        elif request.action != "status":
            await self._update(service, lambda rule, _: self._act(request, rule))

        if self._routing.get(service) is None:
            raise _unknown(service)
        status = await self._status(service)
        if status is None:
            raise _unknown(service)
        if request.action == "start":
            return await self._with_warning(status, was_accepted=was_accepted)
        return status

    async def listed(self) -> RolloutList:
        """Return the latest rollout of each service that the principal may resolve."""
        await self._node.barrier()
        rules = dict(await self._routing.visible_rules())
        # If the list is too long, the rollouts that have ended are left out first.
        services = sorted(rules, key=lambda service: rules[service].active_rollout is None)
        statuses = [await self._status(service) async for service in cooperatively(services)]
        return RolloutList(*await take_listed(filter(None, statuses)))

    async def _status(self, service: ServiceName) -> RolloutStatus | None:
        if (status := await in_slices(self._controller.status(service))) is None:
            return None
        if not is_allowed(SetRouting(service, None)):
            return status.anonymous()
        # Pipelines log the status, and the path of a webhook is often its only credential.
        check_url = _only_host(status.check_url)
        notify_url = _only_host(status.notify_url)
        return replace(status, check_url=check_url, notify_url=notify_url)

    async def _update(
        self, service: ServiceName, change: Callable[[RoutingRule, Running], RoutingRule]
    ) -> None:
        """Store the result of ``change`` unless it is the same rule. Retry after a conflict.

        ``change`` gets the current rule, and the number of healthy instances of each version that
        runs. A version whose instances are all unhealthy is included, with 0.
        """
        for attempts_left in reversed(range(_ATTEMPTS)):
            before = self._node.catalog.rule_of(service)
            fleet = await in_slices(self._controller.fleet_of(service))
            try:
                if (rule := change(before, fleet.healthy)) is not before:
                    await self._routing.write(service, rule, before.revision)
                return
            except Rejected:
                # If the rule is unchanged, the action itself was rejected, so a retry cannot help.
                await self._node.barrier()
                if not attempts_left or self._node.catalog.rule_of(service) == before:
                    raise

    async def _start(self, request: RolloutRequest, client: str) -> None:
        """End the rollout of any other version, and start the requested one, in two writes."""
        service = request.service
        version = request.version
        origin = await self._admit_webhooks(service, request, client)
        now_ms = self._controller.now_ms

        # Check the request before the first write, or an invalid one would end the other rollout.
        validate_rule(transitions.started(RoutingRule(), version, request.plan, origin, now_ms))
        await self._require_newer_than_canary(service, version)

        # The other rollout ends in a separate write, so that its end has its own history entry.
        await self._update(
            service, lambda rule, running: transitions.overtaken(rule, version, running, now_ms)
        )
        await self._update(service, partial(self._with_new_rollout, request, origin, now_ms))

    async def _require_newer_than_canary(self, service: ServiceName, version: str) -> None:
        """Raise ``Rejected`` if another version runs as the canary, and this one is not newer.

        Overtaking a running canary can accept it. A typo, or an attempt to go back to an old
        version, must not have that effect, so the version must have registered after the canary.
        """
        canary = self._node.catalog.rule_of(service).canary
        fleet = await in_slices(self._controller.fleet_of(service))
        is_other_running = canary != version and canary in fleet.running
        if canary and is_other_running and not fleet.is_newer(version, canary):
            raise Rejected(
                f"Version {canary} is being rolled out, and version {version} has not started "
                f"since. First run 'waypost rollout abort {command_argument(service)}', "
                "or promote the canary."
            )

    def _with_new_rollout(
        self, request: RolloutRequest, origin: str, now_ms: int, rule: RoutingRule, running: Running
    ) -> RoutingRule:
        """Return the rule with the requested rollout, or the same rule if it is already active."""
        version = request.version
        active = rule.active_rollout
        if active is not None and (active.version, active.plan) == (version, request.plan):
            return rule

        # Yet another rollout may have started since the first write, so end that one too.
        rule = transitions.overtaken(rule, version, running, now_ms)
        # The rollout decides the shares from now on, so it replaces any split that was set by hand.
        rule = replace(rule, shares={})
        rule = transitions.started(rule, version, request.plan, origin, now_ms)
        if version not in running:
            return rule  # The version does not run yet, so the rollout waits for an instance.

        callers = self._controller.callers_of(request.service)
        return transitions.begun(rule, running, now_ms).with_rollout(callers=callers)

    async def _cancel(self, service: ServiceName, version: str) -> None:
        def cancel(rule: RoutingRule, running: Running) -> RoutingRule:
            if version in running:  # Without a rollout, nothing would limit its share.
                raise Rejected(f"Version {version} still runs. Stop it, or abort its rollout.")
            return transitions.canceled(rule, version, self._controller.now_ms)

        await self._update(service, cancel)

    def _with_declared_plan(self, request: RolloutRequest) -> RolloutRequest:
        """Fill in a request's omitted fields from the declared plan, or raise ``Invalid``."""
        if not request.version:
            raise Invalid("The version is empty. Name the version to roll out.", field="version")
        declared = self._node.catalog.declarations.plan_of(request.service)
        omitted = {
            name: value for name, value in asdict(declared).items() if name in request.omitted
        }
        plan = replace(request.plan, **omitted)
        validate_plan(plan)
        return replace(request, plan=plan)

    async def _admit_webhooks(
        self, service: ServiceName, request: RolloutRequest, client: str
    ) -> str:
        """Validate the URLs of a plan, and return the origin for their requests."""
        plan = request.plan
        before = self._node.catalog.rule_of(service).active_rollout
        if before and (before.version, before.plan) == (request.version, plan):
            return before.origin  # A repeated request must succeed even if a lookup fails now.

        origin = self._webhook_origin(request, client)
        for field, url in (("check_url", plan.check_url), ("notify_url", plan.notify_url)):
            if url:
                await self._webhooks.validate(url, origin, field)
        return origin

    def _webhook_origin(self, request: RolloutRequest, client: str) -> str:
        """Return the origin of whoever has chosen the URLs of a request's plan."""
        client_origin = principals.origin_of(client, PRINCIPAL.get())
        # A loopback address becomes this node's host, because another node may send the requests.
        requester_origin = self._webhooks.origin_of(client_origin)

        declarations = self._node.catalog.declarations
        declared = declarations.plan_of(request.service)
        declared_urls = (declared.check_url, declared.notify_url)
        requested_urls = (request.plan.check_url, request.plan.notify_url)
        if any(url and url not in declared_urls for url in requested_urls):
            return requester_origin
        # The request adds no URL, so the origin of the declaration applies, if it has one.
        return declarations.of(request.service).origin or requester_origin

    def _act(self, request: RolloutRequest, rule: RoutingRule) -> RoutingRule:
        """Return the rule after a pause, resume, abort or promote request.

        The result is the same object if the rollout is already in the requested state.
        """
        now_ms = self._controller.now_ms
        latest = rule.rollout
        is_other_version = request.version and (latest is None or request.version != latest.version)
        if request.action == "promote" and is_other_version:
            # The version has no rollout yet, so create one, which is completed below.
            if latest is not None and latest.is_active:
                raise Rejected(
                    f"Version {latest.version} is being rolled out. Abort or promote it first."
                )
            declarations = self._node.catalog.declarations
            service = request.service
            plan = declarations.plan_of(service)
            origin = declarations.of(service).origin
            rule = transitions.started(rule, request.version, plan, origin, now_ms)

        if (rollout := rule.rollout) is None:
            raise _unknown(request.service)
        if request.version not in ("", rollout.version):
            raise Rejected(
                f"The latest rollout has version {rollout.version}, not {request.version}. "
                "Check the rollout's status before you retry."
            )

        match request.action, rollout.state:
            case ("pause", "paused") | ("resume", "running") | ("promote", "completed"):
                return rule
            case "abort", "aborted" | "rolled_back":
                return rule
            case "pause", "running":
                return transitions.in_state(
                    rule, "paused", "An operator paused the rollout.", now_ms
                )
            case "resume", "paused":
                rule = rule.with_rollout(resumptions=rollout.resumptions + 1, has_failed=False)
                return transitions.in_state(rule, "running", "", now_ms)
            case "abort", "running" | "paused":
                return transitions.in_state(
                    rule, "aborted", "An operator aborted the rollout.", now_ms
                )
            case "promote", "aborted" | "rolled_back" if not request.version:
                # The rejection may have happened after the operator last read the status.
                raise Rejected(
                    f"Version {rollout.version} was rejected. To accept it anyway, name it, as in "
                    f"'waypost rollout promote {command_argument(request.service)} "
                    f"{quote(rollout.version)}'."
                )
            case "promote", _:
                why = "An operator accepted the version."
                return transitions.in_state(rule, "completed", why, now_ms, label="promoted")
            case _:
                raise Rejected(
                    f"The rollout of version {rollout.version} has already ended. To go back, "
                    "deploy the old version again, or set a split if it still runs."
                )

    async def _with_warning(self, status: RolloutStatus, *, was_accepted: bool) -> RolloutStatus:
        """Warn if a rollout that has just started looks like a mistake, or may not be measured.

        The warning does not say whether a witness exists, because only admins may know that.
        """
        callers = self._controller.callers_of(status.service)
        warning = ""
        fleet = await in_slices(self._controller.fleet_of(status.service))
        version = status.version
        others = [other for other, share in status.shares.items() if share and other != version]

        if not fleet.running:
            warning = f"The service {status.service!r} has no instances. Check its name."
        elif version in fleet.running and any(fleet.is_newer(other, version) for other in others):
            warning = (
                f"Version {version} is now the canary, so a newer version gets most calls. To go "
                "back instead, promote this canary, and then set a split or stop the newer version."
            )
        elif was_accepted and version in fleet.running and others:
            warning = (
                f"Version {version} was already accepted. As a canary, it gets fewer calls again. "
                f"To undo that, run 'waypost rollout promote {command_argument(status.service)}'."
            )
        elif silent := [name for name in status.witnesses if tenant_of(name) not in callers]:
            warning = (
                f"No calls from the witness {' or '.join(map(repr, silent))} were reported. "
                "Check that each name is an identity or @RULE that calls the service."
            )
        elif not callers:
            warning = (
                f"No caller has reported calls, so the version may not be measured. {HOW_TO_REPORT}"
            )
        return replace(status, warning=warning)


def _only_host(url: str) -> str:
    """Return a URL without its user, password, path and query."""
    parts = re.match(r"(\w+://)(?:[^/?#]*@)?([^/?#]*)", url)
    if parts is None:
        return "..." if url else ""
    scheme, host = parts.groups()
    return f"{scheme}{host}/..."


def _unknown(service: str) -> UnknownRollout:
    return UnknownRollout(f"The service {service!r} has no rollout. Check the name, or start one.")
