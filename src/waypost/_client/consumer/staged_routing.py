"""Holds the routing that a node has sent on a watch, until the event that it belongs to arrives.

If a write changes both a service's routing rule and its instances, the node sends a ``RULE`` frame
and then a ``CHANGES`` frame. The view applies the rule only with the changes, so that subscribers
never see the new rule together with the old instances.
"""

from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._protocol.routing.rules import RoutingRule
from waypost.model import ServiceName


class StagedRouting:
    """The routing that takes effect with the next event of a watch."""

    def __init__(
        self, rule: RoutingRule | None = None, calls: CallSettings = NO_CALL_SETTINGS
    ) -> None:
        self.rule = rule
        """The routing rule, in a view of one service."""
        self.calls = calls
        """The call settings, in a view of one service."""
        self.rule_changes: dict[ServiceName, RoutingRule | None] = {}
        """The rules that have changed, in a view of all services. None removes a rule."""

    def remove_omitted(self, rules: dict[ServiceName, RoutingRule]) -> None:
        """Stage the removal of those ``rules`` that the node has not sent again."""
        self.rule_changes = dict.fromkeys(rules) | self.rule_changes

    def apply_rule_changes(self, rules: dict[ServiceName, RoutingRule]) -> list[ServiceName]:
        """Move ``rule_changes`` into ``rules``, and return the services whose rule differs now."""
        changes = self.rule_changes
        self.rule_changes = {}

        rerouted = [name for name, rule in changes.items() if rule != rules.get(name)]
        for name in rerouted:
            if rule := changes[name]:
                rules[name] = rule
            else:
                del rules[name]
        return rerouted
