"""Translate between full service names and the names of a client that has a default namespace.

The catalog, the grants and the views use only full names, as does the native protocol. The other
APIs translate where they parse a name and where they render one. A cache of rendered names must
therefore have the namespace in its key.

A default namespace restricts nothing, because the grants do that. DNS clients have no grants of
their own, so they are the exception.
"""

from typing import Final, NamedTuple

import msgspec

from waypost._protocol.identities import Grants, covers_all_services, covers_service, sha256_of
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.registry.auth.principals import Principal, identity_namespace
from waypost.model import (
    AT_SITE,
    ServiceName,
    namespace_of,
    qualified,
    validate_namespace,
    validate_service,
)


class Namespace(msgspec.Struct, frozen=True, gc=False):
    """A client's default namespace. The value is false if the client has none."""

    name: str = ""

    def __bool__(self) -> bool:
        return bool(self.name)


NO_NAMESPACE: Final = Namespace()


def full_name(name: str, namespace: Namespace) -> str:
    """Return the full form of a client's name for a service, in the client's letter case."""
    if not namespace.name or not name.strip(" "):
        return name
    return qualified(name, namespace.name)


def service_in(name: str, namespace: Namespace) -> ServiceName:
    """Return the service that a client's name refers to, or raise ``Invalid``."""
    return validate_service(full_name(name, namespace))


def short_name(name: str, namespace: Namespace) -> str:
    """Return a client's name for a service. This is the inverse of ``full_name``."""
    if not namespace:
        return name
    prefix, _, rest = name.partition("/")
    if (
        prefix.lower() == namespace.name
        and full_name(rest, namespace) == f"{prefix.lower()}/{rest}"
    ):
        return rest
    return name if full_name(name, namespace) == name else f"/{name}"


def is_listed(service: ServiceName, namespace: Namespace) -> bool:
    """Return True if a client's list of all services includes a service.

    Gateways and scrapers use whatever a list contains, so a list never mixes environments.
    """
    return not namespace or namespace_of(service) == namespace.name


class AgentDefault(NamedTuple):
    """An agent's namespace, and the hash of the token that it adds to requests without one."""

    namespace: str = ""
    token_hash: bytes = b""


NO_AGENT: Final = AgentDefault()


def default_namespace(
    identities: IdentityTable, principal: Principal | None, token: str, agent: AgentDefault
) -> str:
    """Return the namespace of a request: that of its own token, its agent or its principal.

    ``token`` counts only without a principal. An open registry does not authenticate, but opening
    a registry must not change a client's environment.
    """
    token_hash, namespace = b"", ""
    if principal is not None:
        token_hash, namespace = principal.sha256, principal.identity.grants.namespace
    elif token and (name := identities.by_token_hash.get(token_hash := sha256_of(token))):
        namespace = identities.by_name[name].grants.namespace
    has_own_token = token_hash not in (b"", agent.token_hash)
    return namespace if has_own_token and namespace else agent.namespace or namespace


class DnsScope(NamedTuple):
    """The namespace of some DNS clients, and the services that they may look up.

    The grants of the ``dns`` identity apply in addition.
    """

    namespace: Namespace
    patterns: tuple[str, ...]

    def includes(self, name: ServiceName) -> bool:
        """Return True if the clients may look up a full name, which may select a site."""
        return covers_service(self.patterns, name.partition(AT_SITE)[0])


def scope_of_node(grants: Grants) -> DnsScope | None:
    """Return the scope of the clients on a node's own DNS ports, given the grants of ``dns``."""
    if not grants.namespace:
        return None
    # The agents of all environments need the grant '/*'. It makes no exception here, because the
    # machines of every environment can reach these ports without a token.
    others = (each for each in grants.resolve if not covers_all_services((each,)))
    return DnsScope(Namespace(grants.namespace), (f"{grants.namespace}/*", *others))


def scope_of_agent(namespace: str, principal: Principal | None) -> DnsScope | None:
    """Return the scope of an agent's DNS clients, or None if the agent has no namespace."""
    of_identity = identity_namespace(principal)
    if not (namespace := validate_namespace(namespace) if namespace else of_identity):
        return None
    # Grants that were written without a namespace, such as '*', make no deliberate exception.
    others = principal.identity.grants.resolve if principal and of_identity else ()
    # The agent chooses its namespace, so that choice must not open another environment.
    return DnsScope(Namespace(namespace), (f"{of_identity or namespace}/*", *others))
