"""Replace Nacos's default namespace with that of the client's identity."""

from waypost._compat.nacos.names import PUBLIC
from waypost._server.registry.auth.principals import Principal, identity_namespace


def namespace_for(requested: str | None, principal: Principal | None) -> str:
    """Return the namespace of a request. Clients send "public" if none is configured."""
    if requested and requested != PUBLIC:
        return requested
    return identity_namespace(principal) or PUBLIC
