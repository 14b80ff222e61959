"""Enforce authentication on a running node, with tokens that are derived from names."""

from tests.support.access import act_for, dismiss_test
from tests.support.nodes import LocalServer
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._server.registry.auth.principals import OperatorPrincipal, principal_of


def token_for(name: str) -> str:
    return token_of(name.encode().ljust(32, b"."))


ADMIN_TOKEN, ORDERS_TOKEN = token_for("ann"), token_for("orders")


def act_as(server: LocalServer, name: str) -> None:
    """Make the test's direct calls to the registry on behalf of an identity."""
    act_for(principal_of(server.node, token_for(name)))


async def enforce(server: LocalServer, grants: dict[str, Grants] | None = None) -> None:
    """Create identities and require tokens. The test then acts as the admin "ann".

    By default, the only other identity is "orders", which registers one service and resolves all.
    """
    if grants is None:
        grants = {"orders": Grants(register=("orders",), resolve=("*",))}
    dismiss_test(server.node)
    act_for(OperatorPrincipal(server.node.writes))
    handle = server.features.identities.handle
    for name, each in {"ann": Grants(admin=True), **grants}.items():
        await handle(AccessRequest("allow", name, each, sha256_of(token_for(name))))
        act_as(server, "ann")
    await handle(AccessRequest("enforce", anyway=True))
