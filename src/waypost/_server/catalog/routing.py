"""Store and remove routing rules.

A rule is independent of its service's instances, so it may precede and outlive them. It also
outlives the identity that wrote it, because a revocation must not move traffic.
"""

from typing import Final

from msgspec.structs import replace

from waypost._protocol.commands import ActFor, Outcome, Refused, SetRouting
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.catalog.tables.routing import RuleChange
from waypost.errors import Denied, Rejected

RULES_MAX: Final = 4_096
"""The maximum number of rules in an open registry, which has no quotas."""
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
        rule = rules[service] = replace(rule, revision=catalog.revision)
    time_ms = applied.entry.wall_ms or catalog.now_ms
    past_rule = rule and rule.for_history()
    catalog.rule_history.add(RuleChange(catalog.revision, time_ms, service, author, past_rule))
    catalog.services.touch(service, catalog.revision)
    applied.rerouted.append(service)
    if author.is_node:
        applied.attributed.append((_THE_NODE, [command], [1]))
    return 1
