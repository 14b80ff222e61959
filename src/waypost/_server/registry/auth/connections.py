"""Authenticate a node's client connections, and find the limits that apply to each.

All APIs use this module, so the following rules are implemented in one place:

- A client's credentials are checked, as is its use of TLS.
- A connection counts toward its identity's limits, or toward its network's limits until it
  authenticates. ``AccountTable`` finds the right counters, and ``holdings`` does the counting.
- A proxy may share an HTTP, xDS or Nacos connection among tenants, so there only a request or a
  stream has an identity.
- The memory that a connection holds counts in the same way, even if authentication is off.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, cast
from weakref import WeakValueDictionary

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._server.pki.node_keys import fingerprint_of
from waypost._server.registry.auth.access_warnings import AccessWarnings
from waypost._server.registry.auth.holdings import Holder, Holdings
from waypost._server.registry.auth.limits import Ledger, Limits, Usage
from waypost._server.registry.auth.principals import (
    IdentityExpired,
    Principal,
    identity_account,
    principal_of,
)
from waypost._server.registry.auth.seen_clients import (
    HTTP,
    NO_TLS,
    NO_TOKEN,
    Departures,
    SeenClients,
)
from waypost._server.registry.auth.token_expiry import has_passed
from waypost._server.registry.auth.unread import WRITE_BUFFER_BYTES
from waypost._server.registry.node import Node
from waypost._server.tenants import account_at
from waypost._server.transport.allowed_addresses import network_of
from waypost._server.transport.fd_limits import Files
from waypost.errors import Denied, Unauthenticated, WaypostError

# The advice for a protocol without a TLS port of its own. The part after '#' turns TLS on.
_USE_FINGERPRINT: Final = (
    "Use the full connection string printed by 'waypost allow', including the part after '#'."
)

# Hashes the tokens of deferred requests. A busy node defers many requests of few identities.
_recent_sha256_of: Final = lru_cache(64)(sha256_of)

NATIVE: Final = "native"


class ClientInfo(Holder):
    """The address, protocol and principal of a connection, or of its current request.

    An API uses this object in these steps:

    1. ``ConnectionTracker.enter`` creates it when a connection opens.
    2. ``count_as_unauthenticated`` applies the limits of the client's network.
    3. ``authenticate`` checks the credentials, and sets ``principal``.
    4. ``count_toward`` applies the limits of that principal instead.
    5. ``forget`` drops the principal, if each request brings its own credentials. The next request
       continues with step 3.
    6. ``leave`` releases all resources after the connection has closed.

    The base class counts the connection's units (see ``holdings``), and the bytes that it holds.
    These methods choose the accounts:

    ============================ ============================== ========================
    Method                       Units count toward             Held bytes count toward
    ============================ ============================== ========================
    ``count_as_unauthenticated`` the network                    (unchanged)
    ``count_by_token``           a token's identity, or network (unchanged)
    ``count_toward``             a principal                    that principal
    ``count_toward_account``     an account, given by name      that account
    ``count_only_bytes_toward``  nobody                         a principal, or network
    ============================ ============================== ========================
    """

    __slots__ = (
        "_tracker",
        "address",
        "client_id",
        "fingerprint",
        "insecure_reason",
        "is_counted",
        "is_exposed",
        "is_relayed",
        "principal",
    )

    def __init__(
        self,
        connection_tracker: ConnectionTracker,
        protocol: str,
        address: str,
        *,
        is_exposed: bool,
    ) -> None:
        super().__init__(connection_tracker, protocol)
        self._tracker = connection_tracker
        self.address = address

        # The fingerprint of the cluster secret that the TLS handshake has used, if any.
        self.fingerprint = ""

        self.client_id = ""  # The id that a native client uses on all of its connections.

        # True if the connection comes from another machine and does not use TLS.
        self.is_exposed = is_exposed

        # Whether the client is a proxy that sends requests on behalf of other clients.
        self.is_relayed = False

        self.principal: Principal | None = None
        self.is_counted = False  # True if the connection counts toward the limits of a principal.
        # Why the client would be rejected if authentication were enforced, or "" if it would not.
        self.insecure_reason = ""

    # Authentication

    def authenticate(self, token: str, token_hashes: Sequence[bytes] = ()) -> Principal | None:
        """Authenticate the client by its token, or by the token hashes of its certificate or login.

        Returns:
            The principal, or None if the client is anonymous and authentication is not enforced.

        Raises:
            Unauthenticated: The token is unknown or has expired, or a required token is missing.
            Denied: The client must use TLS.
        """
        return self._set_principal(self._check_credentials(token, token_hashes))

    def authenticate_and_count(
        self, token: str, token_hashes: Sequence[bytes] = ()
    ) -> Principal | None:
        """Combine ``authenticate`` and ``count_toward``. At a limit, the principal is not set."""
        principal = self._check_credentials(token, token_hashes)
        self.count_toward(principal)
        return self._set_principal(principal)

    def _check_credentials(self, token: str, token_hashes: Sequence[bytes]) -> Principal | None:
        """Return a principal that is set up for this client, or None if the client is anonymous."""
        tracker = self._tracker
        node = tracker.node
        is_local = not self.is_relayed and is_loopback(self.address)

        try:
            principal = find_principal(node, token, token_hashes, is_local=is_local)
        except Unauthenticated:
            # A missing TLS connection is reported in preference to a bad token.
            self.require_tls(None)
            if self.protocol == NATIVE or node.catalog.identities.is_enforced:
                raise
            # Treat the client as anonymous. Third-party clients are often still configured with a
            # token for the registry that they used before Waypost.
            return None

        self.require_tls(principal)
        if principal is not None:
            principal.protocol = self.protocol
            principal.address = principal.address or self.address
            principal.usage = tracker.accounts.usage_of_client(principal, self.address)
            if self.protocol == HTTP:
                principal.needs = tracker.clients.http_needs_of(principal.identity.name)
        return principal

    def require_tls(self, principal: Principal | None) -> None:
        """Raise ``Denied`` if the connection uses plaintext where TLS is required."""
        if not self.is_exposed:
            return

        tracker = self._tracker
        mode = tracker.node.catalog.mode
        if mode == "open":
            return
        way_to_tls = tracker.ways_to_tls.get(self.protocol)
        if way_to_tls is None and not tracker.node.keys.fingerprint:
            return  # A node without a certificate cannot offer TLS.

        if principal is not None and principal.has_token:
            tracker.warnings.exposed(principal, self.address)
        elif mode == "mixed":
            return

        # Don't redirect to TLS. The client would follow the redirect but keep sending its token in
        # plaintext first.
        raise Denied(
            "This registry requires a token and accepts tokens from other machines only over "
            f"TLS. {way_to_tls or _USE_FINGERPRINT}"
        )

    def _set_principal(self, principal: Principal | None) -> Principal | None:
        """Make a principal the client's own, record the login, and return the principal."""
        previous = self.principal
        self.principal = principal
        is_login = principal is not None and (
            previous is None or previous.identity is not principal.identity
        )
        if is_login:
            self.note("log-in")

        if principal is None:
            self.insecure_reason = NO_TOKEN
        else:
            self.insecure_reason = NO_TLS if self.is_exposed else ""

        # ``SeenClients`` must list a polling client even while it is disconnected. That includes
        # insecure clients of third-party protocols, because the node warns about them.
        is_polling = self.protocol == HTTP or (self.insecure_reason and self.protocol != NATIVE)
        if is_polling:
            self._tracker.clients.remember(self)
        return principal

    def forget(self) -> None:
        """Drop the principal at the end of a request, because the next one may have another.

        The connection keeps its units until the next request arrives or another client needs them.
        """
        principal = self.principal
        # A request can take minutes, so record its end too if the client is a polling one.
        if principal is not None and principal.last_request.at_ns:
            # A nonzero time means that ``SeenClients`` still lists this client, so only the time
            # is updated. Calling ``remember`` for each request would add 4% to a lookup.
            principal.last_request.at_ns = self._tracker.clients.clock()
        elif self.insecure_reason or (principal is not None and self.protocol == HTTP):
            # The client is anonymous, or ``SeenClients`` does not list it at the moment.
            self._tracker.clients.remember(self)

        if self._units_usage is not None:
            self._tracker.between_requests.add(self)

        self.principal = None
        self.is_counted = False
        self.insecure_reason = ""

    # Limits

    def count_as_unauthenticated(self) -> None:
        """Count an unauthenticated connection toward the connection limit of its source network.

        Raises:
            Overloaded: The network has too many connections.
        """
        if self._tracker.is_enforced or self._tracker.is_agent:
            self._count_units_toward(self._tracker.accounts.usage_of_client(None, self.address))

    def count_by_token(self, token: str) -> None:
        """Count the connection toward a valid token's identity, or else toward its network.

        The client stays unauthenticated, so it is neither logged nor listed among the seen clients.

        Raises:
            Overloaded: The identity or network has too many connections.
        """
        try:
            principal = principal_of(self._tracker.node, token) if token else None
        except Unauthenticated:
            principal = None

        accounts = self._tracker.accounts
        usage = None if principal is None else accounts.usage_of_client(principal, self.address)
        if usage is None:  # The token is missing or invalid, or an admin's, who has no counters.
            self.count_as_unauthenticated()
        else:
            self._count_units_toward(usage)

    def count_toward(self, principal: Principal | None) -> None:
        """Count the connection and its bytes toward a principal, or raise ``Overloaded``."""
        if principal is not None:
            self._count_units_and_bytes_toward(principal.usage)

    def count_toward_account(self, account: str) -> None:
        """Count the connection toward an identity that a node has confirmed to an agent."""
        self._count_units_and_bytes_toward(self._tracker.accounts.usage_of_account(account))

    def _count_units_and_bytes_toward(self, usage: Usage | None) -> None:
        """Count the connection and its bytes toward ``usage``, which is None for an admin."""
        self._count_units_toward(usage)
        self.is_counted = True
        if self._held_bytes:
            self._count_bytes_toward(usage)

    def count_only_bytes_toward(self, principal: Principal | None) -> None:
        """Set ``principal``, and count the connection's bytes toward it, or toward the network.

        The connection's units are released, so it no longer counts toward a connection limit.

        Raises:
            Overloaded: The principal or network has no room for the bytes.
        """
        self.principal = principal
        self._count_units_toward(None)
        # Stop counting the unread responses toward the previous account.
        if self._unread_usage is not self.usage:
            self.note_unread(0)
        self._count_bytes_toward(self.usage)

    @property
    def usage(self) -> Usage | None:
        """The counters that this client's memory counts toward, or None if it has no limits."""
        if self.principal is not None:
            return self.principal.usage
        # Between requests, the units still count toward the principal of the previous request.
        if self._units_usage is not None and self not in self._tracker.between_requests:
            return self._units_usage
        return self._tracker.accounts.usage_of_client(None, self.address)

    @property
    def account(self) -> str:
        """The account that this client's work counts toward in the node's fair scheduler."""
        if self.principal is None:
            return self._tracker.accounts.scheduler_account("", self.address)
        return identity_account(self.principal)

    # Events

    def note(self, what: str, about: str = "", *, by: str = "") -> None:
        """Record an event of this client in the access log. ``AuditTrail.saw`` has the details."""
        trail = self._tracker.node.audit_trail
        if trail is not None:
            if not by:
                by = ANYONE if self.principal is None else self.principal.identity.name
            trail.saw(by, what, self.protocol, self.address, about)

    def note_refusal(self, error: WaypostError) -> None:
        """Record that the client was rejected, and notify the observers of expired tokens."""
        if isinstance(error, IdentityExpired):
            for callback in self._tracker.on_expired_token:
                callback(error.name)
        self.note("refused", f"{self.address}: {error.code}", by=ANYONE)

    def leave(self) -> None:
        """Stop tracking this connection. Call this method after the connection has closed."""
        if self.client_id:
            self._tracker.departures.add(self)
        super().leave()
        self._tracker.present.discard(self)


class ConnectionTracker(Holdings):
    """The client connections of one node or agent, across all APIs."""

    def __init__(
        self,
        limits: Limits,
        files: Files,
        clock: Callable[[], int],
        node: Node | None = None,
    ) -> None:
        """Create the tracker.

        An agent passes no ``node``. Its tracker limits client memory, but does not authenticate.
        """
        super().__init__(limits, files, clock)
        self._node = node
        self.present: set[ClientInfo] = set()
        if node is not None:
            self.clients = SeenClients(node, self.present, clock)
            self.departures = Departures(node)
            self.warnings = AccessWarnings(node, self.clients)
        # Instructions for switching a client to TLS, for each protocol that has a TLS port.
        self.ways_to_tls: dict[str, str] = {}

        # Callbacks that receive the identity of each expired token that is refused.
        self.on_expired_token: list[Callable[[str], None]] = []

        self.accounts = AccountTable(limits, self._ledger, node)

    @property
    def node(self) -> Node:
        assert self._node is not None, "Only a node authenticates its clients."
        return self._node

    @property
    def is_agent(self) -> bool:
        return self._node is None

    @property
    def is_enforced(self) -> bool:
        return self._node is not None and self._node.catalog.identities.is_enforced

    def enter(self, protocol: str, address: str, *, is_exposed: bool = False) -> ClientInfo:
        """Start tracking a new connection. Call ``leave`` on the result to stop tracking it."""
        client_info = ClientInfo(self, protocol, address, is_exposed=is_exposed)
        self.present.add(client_info)
        return client_info

    def enter_by(self, protocol: str, transport: asyncio.BaseTransport) -> ClientInfo:
        """Track a new connection, taking its address and TLS state from an asyncio transport."""
        peer_host = host_of(transport.get_extra_info("peername"))
        own_host = host_of(transport.get_extra_info("sockname"))
        is_same_machine = peer_host == own_host or is_loopback(peer_host)
        is_plain = transport.get_extra_info("ssl_object") is None

        client_info = self.enter(protocol, peer_host, is_exposed=is_plain and not is_same_machine)
        client_info.transport = transport
        client_info.fingerprint = fingerprint_of(transport)
        if not is_plain:  # TLS transports buffer eight times as much by default.
            cast("asyncio.WriteTransport", transport).set_write_buffer_limits(WRITE_BUFFER_BYTES)

        return client_info


def host_of(end: tuple[str, int] | str | None) -> str:
    """Return the host of a socket address. Unix sockets count as loopback."""
    if end is None:
        return ""
    return end[0] if isinstance(end, tuple) else "127.0.0.1"


def find_principal(
    node: Node, token: str, token_hashes: Sequence[bytes], *, is_local: bool
) -> Principal | None:
    """Return the principal for some credentials, or None for an anonymous client.

    ``token_hashes`` are the hashes of the tokens that the client's certificate or login stands for.
    A ``token`` takes precedence over them. See ``principal_of`` for ``is_local`` and the errors.
    """
    if token_hashes and not token:
        principal: Principal | None = Principal(node.writes, _best_hash(node, token_hashes))
    else:
        principal = principal_of(node, token, is_local=is_local)

    # An identity with a rule name belongs to a workload that logged in by a trust rule. After an
    # outage, the catalog keeps its expired token for a moment, but only for open connections.
    if principal is not None and rule_name_of(principal.identity.name):
        has_expired = has_passed(node, principal.until_ms)
        if has_expired and not node.is_cut_off:  # Without a quorum, it could get no new token.
            raise IdentityExpired(principal.identity.name)
    return principal


def _best_hash(node: Node, token_hashes: Sequence[bytes]) -> bytes:
    """Prefer a valid hash, then an expired one, which gives a better error than an unknown one."""
    identities = node.catalog.identities
    for table in identities.by_token_hash, identities.by_expired_hash:
        for token_hash in token_hashes:
            if token_hash in table:
                return token_hash
    return token_hashes[0]


class AccountTable:
    """The counters of the accounts on one node, or on an agent if ``node`` is None."""

    def __init__(self, limits: Limits, ledger: Ledger, node: Node | None) -> None:
        self.limits = limits
        self._ledger = ledger
        self._node = node

        # The counters of identities, which are kept between their connections.
        self._by_identity: dict[str, Usage] = {}

        # The counters from `usage_of_account`, which vanish with their last reference.
        self._in_use: WeakValueDictionary[str, Usage] = WeakValueDictionary()

    def network_of(self, address: str) -> str:
        """Return the key that groups the clients at an address.

        An agent treats all loopback addresses as one, because a local program can use any of them.
        """
        return "127.0.0.1" if self._node is None and is_loopback(address) else network_of(address)

    def usage_of_client(self, principal: Principal | None, address: str) -> Usage | None:
        """Return the usage counters of a principal, or of the client's network if it has no token.

        Return None for an admin, because admins have no limits.
        """
        if principal is None or not principal.has_token:
            # Where a node needs no token, each network is a tenant of its own. In enforced mode
            # and on an agent, all clients without a token share the limits of one tenant.
            is_tenant = self._node is not None and not self._node.catalog.identities.is_enforced
            return self.usage_of_account(account_at(self.network_of(address), is_tenant=is_tenant))

        if principal.identity.grants.admin:
            return None

        account = principal.identity.name
        if account not in self._by_identity:
            self._forget_revoked()
            self._by_identity[account] = Usage(account, self.limits, self._ledger)
        return self._by_identity[account]

    def scheduler_account(self, token: str, address: str) -> str:
        """Return the account under which a request waits for its turn, before it is authenticated.

        The account is "" unless authentication is enforced.
        """
        if self._node is None:
            return ""
        identities = self._node.catalog.identities
        if not identities.is_enforced:
            return ""

        name = identities.by_token_hash.get(_recent_sha256_of(token)) if token else None
        return name or account_at(self.network_of(address))

    def usage_of_account(self, account: str) -> Usage:
        """Return the counters of an account, which exist only while they are in use."""
        usage = self._in_use.get(account)
        if usage is None:
            usage = Usage(account, self.limits, self._ledger)
            self._in_use[account] = usage
        return usage

    def _forget_revoked(self) -> None:
        """Drop the counters of revoked identities, once they outnumber the existing ones."""
        assert self._node is not None, "Only a node authenticates its clients."
        names = self._node.catalog.identities.by_name
        if len(self._by_identity) > 2 * len(names):
            self._by_identity = {
                name: usage for name, usage in self._by_identity.items() if name in names
            }
