"""Read, set and remove the routing rules of services."""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import SetRouting
from waypost._base.protocol.routing.rules import RoutingRule, SplitList, split_of, validate_rule
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.errors import Invalid
from waypost.model import Revision, ServiceName, validate_service

# The maximum size of a list. It fits about 8,000 splits without rollouts, or 1,500 rollouts.
LISTED_BYTES_MAX: Final = 1 << 20


class RoutingOperations:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    def get(self, service: str) -> RoutingRule | None:
        """Return a service's rule as this node knows it, or raise ``Denied``."""
        return self._registry.visible().catalog.routing(service)

    def followed(self, name: str) -> RoutingRule | None:
        """Return the rule that the calls to a validated service name follow.

        A name such as "orders.b" selects the service "orders" at the site "b", and gets its rule.
        """
        across = self._registry.visible().across_sites()
        selects_site = bool(across.site_names) and across.locate(name).service != name
        if selects_site:
            return across.catalog.routing(name)
        return self.get(name)

    async def listed(self, service: str = "") -> SplitList:
        """Return the split of a service, or all visible splits if the name is empty."""
        rules = await self.visible_rules(service)
        splits = (split_of(name, rule) for name, rule in rules if rule.shares)
        return SplitList(*await take_listed(splits))

    async def visible_rules(self, service: str = "") -> list[tuple[ServiceName, RoutingRule]]:
        """Return the rule of a service, or all visible rules by name if the name is empty."""
        self._node.admit("list")
        names: Iterable[str]
        if service:
            names = [service]
        else:
            names = await sorted_cooperatively(list(self._node.catalog.routing_rules))

        catalog = self._registry.visible().catalog
        rules = list[tuple[ServiceName, RoutingRule]]()
        async for name in cooperatively(names):
            if not service and not catalog.shows(name):
                continue
            if rule := catalog.routing(name):
                rules.append((name, rule))
        return rules

    async def set_split(self, service: str, shares: Mapping[str, float]) -> Revision:
        """Set a service's split, or raise ``Rejected`` if its rollout is active."""
        return await self.write(service, RoutingRule(dict(shares)))

    async def clear(self, service: str) -> Revision:
        """Remove a service's split, or raise ``Rejected`` if its rollout is active."""
        return await self.write(service, None)

    async def write(
        self, service: str, rule: RoutingRule | None, cas: Revision | None = None
    ) -> Revision:
        """Store or remove a rule for the current principal.

        Raises:
            Invalid: The rule is malformed.
            Rejected: A condition of ``SetRouting`` does not hold, or a quota is exceeded.
        """
        service = validate_service(service)
        if rule is not None:
            rule = validate_rule(rule)

        done = await self._registry.write_setting([SetRouting(service, rule, cas)])
        unwrap(done.outcomes[0])
        return done.revision


async def take_listed[T](items: Iterable[T]) -> tuple[list[T], bool]:
    """Return the first items that fit in a list, and whether any were left out."""
    listed = list[T]()
    size = 0
    async for item in cooperatively(items):
        size += len(msgspec.json.encode(item))
        if size > LISTED_BYTES_MAX:
            return listed, True
        listed.append(item)
    return listed, False


def validate_split(command: SetRouting) -> None:
    """Raise ``Invalid`` unless a native client may send this command."""
    rule = command.rule
    if command.cas is not None or (rule is not None and rule != RoutingRule(rule.shares)):
        raise Invalid(
            "A client can only set or remove shares. Omit 'cas' and the rule's other fields.",
            field="rule",
        )
    if rule is not None:
        validate_rule(rule)
