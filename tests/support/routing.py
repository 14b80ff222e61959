"""Write a service's routing rule or call settings, and load a consumer's view of them."""

from typing import Any

import waypost
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.routing.rollout_plan import DURATION_MS_MAX, RolloutPlan
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._client.consumer.live_view import LiveView
from waypost._server.app import Server


def lasting_rollout(version: str, **fields: Any) -> Rollout:
    """Return a rollout at a step of 5%, whose hold does not end. Write it with ``cas``."""
    plan = RolloutPlan(hold_ms=DURATION_MS_MAX, stall_timeout_ms=DURATION_MS_MAX)
    return Rollout(version, **{"limit": 5.0, "plan": plan, "callers": ()} | fields)


def canary_rule(version: str, limit: float = 5, **fields: Any) -> RoutingRule:
    """Return a rule that gives a version at most ``limit`` percent of the calls."""
    return RoutingRule(rollout=lasting_rollout(version, limit=limit, **fields))


def rejecting_rule(version: str, **fields: Any) -> RoutingRule:
    """Return the rule that the rollback of a version leaves."""
    rollout = lasting_rollout(version, state="rolled_back", **fields)
    return RoutingRule(rollout=rollout, rejected=(version,))


async def write_rule(server: Server, service: str, rule: RoutingRule) -> int:
    """Replace a service's whole rule, and return the revision. The node leaves it as it is."""
    # A decision would raise the canary's limit at some time after an old instance has left.
    if (tick := server.features.rollouts._controller._tick) in server.node.on_tick:
        server.node.on_tick.remove(tick)
    before = server.node.catalog.routing_rules.get(service) or RoutingRule()
    return await server.features.routing.write(service, rule, before.revision)


async def declare_calls(server: Server, calls: CallSettings | None) -> None:
    files = Apply("git", {"orders": DeclaredService(calls=calls)})
    await server.features.apply.handle(ConfigurationRequest("apply", files))


async def loaded_view(client: waypost.Registry, name: str) -> LiveView:
    await (watch := client.watch(name)).ready()
    return watch._queue.live_view
