"""Translate between full service names and the names of a client that has a default namespace.

The catalog, the grants and the views use only full names, as does the native protocol. The other
APIs translate where they parse a name and where they render one. A cache of rendered names must
therefore have the namespace in its key.

A default namespace restricts nothing, because the grants do that.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.access.credentials import DNS
from waypost._base.protocol.access.identities import IMPLIED, Grants, Identity, sha256_of
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.registry.auth.principals import Principal, identity_grants
from waypost.model import ServiceName, namespace_of, qualified, validate_namespace, validate_service


def full_name(name: str, namespace: str) -> str:
    """Return the full form of a client's name for a service, in the client's letter case."""
    if not namespace or not name.strip(" "):
        return name
    return qualified(name, namespace)


def service_in(name: str, namespace: str) -> ServiceName:
    """Return the service that a client's name refers to, or raise ``Invalid``."""
    return validate_service(full_name(name, namespace))


def short_name(name: str, namespace: str) -> str:
    """Return a client's name for a service. This is the inverse of ``full_name``.

    For a client in the namespace "prod", "prod/orders" becomes "orders", and "test/orders" stays
    the same. "orders", which has no namespace, becomes "/orders".
    """
    if not namespace:
        return name

    # Drop the client's own namespace, unless the rest would then name another service. For example,
    # the rest of "prod/orders.service.test.ns" is the dotted spelling of "test/orders".
    prefix, _, rest = name.partition("/")
    is_in_own_namespace = prefix.lower() == namespace
    if is_in_own_namespace and full_name(rest, namespace) == f"{namespace}/{rest}":
        return rest

    # A leading slash keeps ``full_name`` from adding the namespace to a name that has none.
    is_unambiguous = full_name(name, namespace) == name
    return name if is_unambiguous else f"/{name}"


def is_listed(service: ServiceName, namespace: str) -> bool:
    """Return True if a client's list of all services includes a service.

    Gateways and scrapers use whatever a list contains, so a list never mixes environments. The
    namespace "/" selects only the services without one.
    """
    return not namespace or (namespace_of(service) or "/") == namespace


class AgentDefault(NamedTuple):
    """An agent's namespace, and the hash of the token that it adds to requests without one."""

    namespace: str = ""
    token_hash: bytes = b""


NO_AGENT: Final = AgentDefault()


def default_namespace(
    identities: IdentityTable, principal: Principal | None, token: str, agent: AgentDefault
) -> str:
    """Return the default namespace of a request, or "" if it has none.

    The first of these that is set applies: the namespace of a token that the client itself has
    sent, the namespace of the agent that forwards the request, and that of the principal.

    ``token`` is looked up only if there is no principal, as on an open registry. A client thus
    keeps its namespace when authentication is turned off.
    """
    token_hash = b""
    namespace = ""
    if principal is not None:
        token_hash = principal.sha256
        namespace = principal.identity.grants.namespace
    elif token:
        token_hash = sha256_of(token)
        if name := identities.by_token_hash.get(token_hash):
            namespace = identities.by_name[name].grants.namespace

    has_own_token = token_hash not in (b"", agent.token_hash)
    if has_own_token and namespace:
        return namespace
    return agent.namespace or namespace


class DnsScope(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """The namespace of some DNS clients, and the grants that apply to them. It is a cache key."""

    namespace: str
    grants: Grants

    @property
    def identity(self) -> Identity:
        return Identity(DNS, self.grants, generation=0)


def scope_of_node(identities: IdentityTable) -> DnsScope | None:
    """Return the scope of the clients on a node's own DNS ports, or None if they see everything."""
    dns = identities.by_name.get(DNS, IMPLIED[DNS]).grants
    # A node has no identity of its own, so it answers with the grants of the DNS identity.
    return _scope(
        dns, server=dns, client_namespace=dns.namespace, is_enforced=identities.is_enforced
    )


def scope_of_agent(
    identities: IdentityTable, namespace: str, principal: Principal | None
) -> DnsScope | None:
    """Return the scope of an agent's DNS clients. ``namespace`` is the agent's choice, or ""."""
    dns = identities.by_name.get(DNS, IMPLIED[DNS]).grants
    agent = identity_grants(principal)
    namespace = validate_namespace(namespace) if namespace else agent.namespace
    return _scope(dns, server=agent, client_namespace=namespace, is_enforced=identities.is_enforced)


@lru_cache(256)  # An agent's scope is needed for each of its queries.
def _scope(
    dns: Grants, *, server: Grants, client_namespace: str, is_enforced: bool
) -> DnsScope | None:
    """Build the scope of the DNS clients of a node or an agent, or None if they see everything.

    Args:
        dns: The grants of the DNS identity.
        server: The grants of the node or agent that answers the queries.
        client_namespace: The default namespace of the clients, or "".
        is_enforced: Whether authentication is enforced.
    """
    if not (is_enforced or client_namespace):
        return None

    # An agent can choose any namespace for its clients. In enforced mode, that choice must not
    # grant access, so the grants apply in the namespace of the agent's identity instead.
    target_namespace = server.namespace if is_enforced else client_namespace
    patterns = _moved_patterns(dns, target_namespace)

    # Within the server's own namespace, only the grants of the DNS identity decide what is visible.
    # For other namespaces, the clients also get the server's grants.
    patterns += [pattern for pattern in server.lookups if namespace_of(pattern) != server.namespace]

    if not is_enforced:  # The clients see their whole namespace.
        patterns.append(f"{client_namespace}/*")

    grants = Grants(resolve=tuple(patterns), namespace=client_namespace)
    return DnsScope(client_namespace, grants)


def _moved_patterns(grants: Grants, target_namespace: str) -> list[str]:
    """Return an identity's lookup patterns, with those for its own namespace moved to another.

    For an identity in "prod" and the target "test", "prod/web-*" becomes "test/web-*", whereas
    "shared/db" stays the same.
    """
    patterns: list[str] = []
    for pattern in grants.lookups:
        if namespace_of(pattern) == grants.namespace:
            short = pattern.removeprefix(f"{grants.namespace}/")
            patterns.append(f"{target_namespace}/{short}")
        else:
            patterns.append(pattern)
    return patterns
