"""Store and remove routing rules.

A rule is independent of its service's instances, so it may precede and outlive them. It also
outlives the identity that wrote it, because a revocation must not move traffic.
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.commands import ActFor, Outcome, Refused, SetRouting
from waypost._protocol.routing import RoutingRule
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import ROUTING, Share
from waypost._server.catalog.tables.routing import RuleChange
from waypost.errors import Denied, Rejected
from waypost.model import ServiceName

RULES_MAX: Final = 4_096
"""The maximum number of rules in an open registry, which has no quotas."""
_AUTOMATIC_BYTES: Final = 2_048
"""The quota that a declaration's author pays for a rule of the registry, which fits a rollout."""
_THE_NODE: Final = ActFor("", 0)


def set_routing(catalog: Catalog, command: SetRouting) -> Outcome:
    service, rule, rules = command.service, command.rule, catalog.routing_rules
    before, author, applied = rules.get(service), catalog.services.author, catalog.applied
    if catalog.identities.is_enforced and author.is_anonymous_client:
        return Refused(Denied.code, "The registry is secured, so this write requires a token.")
    if command.cas not in (None, 0 if before is None else before.revision):
        return Refused(
            Rejected.code, f"The split of {service!r} has changed in the meantime. Try again."
        )
    rollout = None if before is None else before.rollout
    if rollout and rollout.is_active and command.cas is None and not (rule and rule.rollout):
        return Refused(
            Rejected.code,
            f"A rollout of version {rollout.version} controls the split of {service!r}. Wait for "
            f"it to end, or run 'waypost rollout abort {service}'.",
        )
    is_automatic = catalog.declarations.is_automatic(service)
    if rule is None and is_automatic:
        return Refused(
            Rejected.code,
            f"The service {service!r} rolls out automatically, and its split keeps calls from new "
            "versions. Set other shares, or apply 'automatic = false' first.",
        )
    if rule is None:
        if rules.pop(service, None) is None:
            return 0
        catalog.owners.release((ROUTING, service))
    elif before is None and len(rules) >= RULES_MAX and not catalog.isolates_tenants:
        return Refused(
            Rejected.code,
            f"The registry already has {RULES_MAX} splits. Remove one with 'waypost split NAME "
            "--remove'.",
        )
    else:
        held = tuple(
            name for name in rule.held if is_automatic and name not in rule.versions_in_use
        )
        rule = rules[service] = replace(rule, revision=catalog.revision, held=held)
    catalog.services.touch(service, catalog.revision)
    applied.rerouted.append(service)
    time_ms = applied.entry.wall_ms or catalog.now_ms
    past_rule = rule and rule.for_history()
    change = RuleChange(catalog.revision, time_ms, service, author, past_rule)
    if rule and before and author.is_node and _differs_only_in_held(before, rule):
        if held := tuple(version for version in rule.held if version not in before.held):
            catalog.rule_history.add(replace(change, held=held))
        return 1
    catalog.rule_history.add(change)
    if service in catalog.releases:
        _note_release(catalog, service, before, rule)
    if author.is_node:
        applied.attributed.append((_THE_NODE, [command], [1]))
    return 1


def _differs_only_in_held(before: RoutingRule, rule: RoutingRule) -> bool:
    is_same = (before.shares, before.rollout) == (rule.shares, rule.rollout)
    return is_same and before.held != rule.held


def _note_release(
    catalog: Catalog, service: ServiceName, before: RoutingRule | None, rule: RoutingRule | None
) -> None:
    """Remember the versions of a rule that has replaced another one."""
    if rule is None and not catalog.declarations.has_rollouts(service):
        del catalog.releases[service]
        return
    before, after = before or RoutingRule({}), rule or RoutingRule({})
    is_node, rollout = catalog.services.author.is_node, after.rollout
    releases = catalog.releases[service].knowing(after.shares)
    releases = replace(releases, is_adopted=is_node and rule is not None and rollout is None)
    if before.versions_in_use - after.versions_in_use:
        releases = replace(releases, retired_ms=catalog.now_ms)
    if rollout is not None and rollout.state == "rolled_back":
        releases = replace(releases, rolled_back=rollout.version, rolled_back_ms=rollout.since_ms)
    elif not is_node:
        releases = replace(releases, rolled_back="")
    catalog.releases[service] = releases
    resource, owners = (ROUTING, service), catalog.owners
    if rule and not owners.owner_of(resource) and releases.declarer in catalog.identities.by_name:
        owners.put(resource, Share(releases.declarer, bytes=_AUTOMATIC_BYTES))
