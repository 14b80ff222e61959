"""Check the HELLO frame that opens a native connection, and build the node's WELCOME response."""

from waypost._net.ip import is_loopback
from waypost._protocol.native import wire
from waypost._server.api.native.requester import Requester
from waypost._server.registry.auth.principals import Principal, identity_namespace, not_admitted
from waypost._server.registry.auth.token_expiry import left_ms
from waypost._server.registry.node import Node
from waypost.errors import Denied, ProtocolViolation, TokenExpired, Unauthenticated, Unavailable


def validate_hello(node: Node, hello: wire.Hello) -> None:
    """Raise an error if the protocol version is invalid, or the node cannot serve clients yet."""
    if hello.version < 1:
        raise ProtocolViolation(
            f"Protocol version {hello.version} is invalid. This node supports versions 1 to "
            f"{wire.PROTOCOL_VERSION}."
        )
    if node.is_blank:
        raise Unavailable(
            f"Node {node.name} has not yet received the catalog from the other nodes. "
            "Try another node, or retry later."
        )
    if node.startup.waits_until_secured:
        raise Unavailable(
            f"Node {node.name} does not accept clients until the registry is secured. "
            "Retry shortly."
        )


def identify(requester: Requester, token: str) -> Principal | None:
    """Return the principal of a token, or None for a client that may stay anonymous."""
    try:
        return requester.connection.client_info.authenticate_and_count(token)
    except TokenExpired:
        raise
    except (Denied, Unauthenticated) as error:
        # Raise Unauthenticated instead of Denied, so that the client keeps its cache and waits for
        # a new token.
        raise not_admitted(requester.node, error.message) from None


def welcome(requester: Requester, hello: wire.Hello) -> wire.Welcome:
    """Describe the node, the cluster and the connection's settings to a client."""
    node = requester.node
    principal = requester.principal
    token_left_ms = 0 if principal is None else left_ms(node, principal.until_ms)
    cut_off_ms = node.age_ms if node.is_cut_off else 0
    public_host = node.settings.public_host if is_loopback(requester.address) else ""
    traffic_interval_ms = requester.features.traffic.interval_ms if hello.traffic else 0

    return wire.Welcome(
        version=min(hello.version, wire.PROTOCOL_VERSION),
        node=node.name,
        cluster=node.cluster,
        revision=node.revision,
        ping_ms=wire.PING_MS,
        deadline_ms=wire.DEADLINE_MS,
        members=requester.connection.addresses,
        leader=node.leader,
        token_left_ms=token_left_ms,
        sites=requester.reads.site_names,
        stale_ms=cut_off_ms,
        public_host=public_host,
        traffic_ms=traffic_interval_ms,
        namespace=identity_namespace(principal),
        has_namespaces=node.catalog.identities.has_namespaces,
        site=node.settings.site,
    )
