"""Read, set and remove the routing rules of services."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from waypost._protocol import wire
from waypost._protocol.commands import Command, SetRouting
from waypost._protocol.routing import RoutingRule, validate_rule
from waypost._server.registry.auth.principals import require
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import Rejected
from waypost.model import Revision, validate_service

_ATTEMPTS: Final = 3
"""How often a split is written if the rule keeps changing. Even one such conflict is rare."""


class RoutingOperations:
    """The operations on routing rules that all APIs share."""

    def __init__(
        self,
        node: Node,
        write: Callable[[list[Command]], Awaitable[wire.Outcomes]],
        visible: Callable[[], ReadView],
    ) -> None:
        self._node, self._write, self._visible = node, write, visible

    def get(self, service: str) -> RoutingRule | None:
        """Return a service's rule as this node knows it, or raise ``Denied``."""
        return self._visible().catalog.routing(service)

    async def set_split(
        self, service: str, shares: Mapping[str, float], *, allows_pinning: bool = False
    ) -> Revision:
        """Replace a service's rule, or raise ``Rejected`` if its rollout is active."""
        return await self._replace(service, RoutingRule(dict(shares), allows_pinning))

    async def clear(self, service: str) -> Revision:
        """Remove a service's rule if it has one, or raise ``Rejected`` if its rollout is active."""
        return await self._replace(service, None)

    async def write(
        self, service: str, rule: RoutingRule | None, cas: Revision | None = None
    ) -> Revision:
        """Store or remove a rule for the current principal, or for the node if there is none.

        Raises:
            Invalid: The rule is malformed.
            Rejected: The stored rule does not have the revision ``cas``, or a quota is exceeded.
        """
        command = SetRouting(validate_service(service), rule and validate_rule(rule), cas)
        done = await self._write([command])
        unwrap(done.outcomes[0])
        return done.revision

    async def _replace(self, service: str, rule: RoutingRule | None) -> Revision:
        service, attempts = validate_service(service), 0
        require(SetRouting(service, rule))
        await self._node.barrier()
        while True:
            before = self.get(service)
            if before is not None and before.rollout is not None and before.rollout.is_active:
                raise Rejected(
                    f"A rollout of version {before.rollout.version} controls the split of "
                    f"{service!r}. Wait for it to end, or abort it."
                )
            try:
                return await self.write(service, rule, 0 if before is None else before.revision)
            except Rejected:
                attempts += 1
                await self._node.barrier()
                if attempts == _ATTEMPTS or self.get(service) == before:
                    raise
