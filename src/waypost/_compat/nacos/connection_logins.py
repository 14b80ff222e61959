"""Authenticate the requests of one Nacos gRPC connection, and apply the clients' limits.

Each request carries its own login token, so several identities can use one connection. The
connection counts once toward the connection limit of each of them.

Buffered bytes are harder to attribute, because they are read before their token is known. They
count toward the first identity that logs in, until a request arrives that is not from that
identity. From then on they count toward the client's address.
"""

from typing import Final

from waypost._compat.nacos.connected_clients import NACOS, Client, ConnectedClients
from waypost._compat.nacos.logins import token_hash_of
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import Principal
from waypost.errors import Overloaded

TOKENS_MAX: Final = 8
"""The number of access tokens that one connection may use. A client has one, until it is rotated.

The connection retains a principal for each, and checks all of them after each change of access.
"""
_NO_LOGIN: Final = ("", 0, None)
"""A cached login that has already expired, so that the next request is authenticated again."""


class ConnectionLogins:
    """The principals that use one connection. The principal None is an anonymous client."""

    __slots__ = (
        "_by_identity",
        "_cached_login",
        "_client_info",
        "_is_shared",
        "_node",
        "_tracker",
        "principals",
    )

    def __init__(self, clients: ConnectedClients, client_info: ClientInfo) -> None:
        self._node = clients.node
        self._tracker = clients.registry.connection_tracker
        self._client_info = client_info
        """The connection's own entry in the tracker, which holds the buffered bytes."""
        self._by_identity: dict[str, ClientInfo] = {}
        """A further entry in the tracker for each identity that has sent a token, by name."""
        self._is_shared = False
        """Whether a request with another identity, or with none, has followed the first login."""
        self._cached_login: tuple[str, int, Principal | None] = _NO_LOGIN
        """The most recently verified login, as (token, expiry in Unix milliseconds, principal)."""
        self.principals: dict[bytes | None, Principal | None] = {}
        """The principals that have used this connection, keyed by token hash."""

    def principal_of(self, token: str, connection: Client) -> Principal | None:
        """Authenticate a request's token, and count the connection toward its principal.

        Close the connection and raise ``Overloaded`` if it uses more than ``TOKENS_MAX`` tokens.
        """
        node = self._node
        if node.catalog.mode == "open":
            # Record the anonymous use, so that the client is disconnected if it becomes forbidden.
            return self.principals.setdefault(None, None)

        cached_token, expiry_ms, principal = self._cached_login
        if token == cached_token and node.wall_ms() < expiry_ms:
            return principal

        token_hash, expiry_ms = token_hash_of(node, token)
        self._cached_login = _NO_LOGIN
        principal = None
        try:
            token_hashes = [token_hash] if token else []
            principal = self._admit(self._client_info.authenticate("", token_hashes), connection)
        finally:
            # Decide whose limit the buffered bytes count toward, even if the token was rejected.
            if self._by_identity:
                is_anonymous = self.client_info_of(principal) is self._client_info
                if len(self._by_identity) > 1 or is_anonymous:
                    self._is_shared = True
                self._client_info.hold_for(None if self._is_shared else principal)

        self._cached_login = token, expiry_ms, principal
        return principal

    def client_info_of(self, principal: Principal | None) -> ClientInfo:
        """Return the tracker entry of a principal's identity, or else the connection's own."""
        name = principal.identity.name if principal else ""
        return self._by_identity.get(name, self._client_info)

    def clear_cache(self) -> None:
        """Make the next request verify its token again."""
        self._cached_login = _NO_LOGIN

    def close(self) -> None:
        """Stop counting the connection toward any limit."""
        for client_info in self._client_info, *self._by_identity.values():
            client_info.leave()

    def _admit(self, principal: Principal | None, connection: Client) -> Principal | None:
        """Count the connection toward a principal, and return the stored one for its token."""
        key = None if principal is None else principal.sha256
        if key not in self.principals and len(self.principals) >= TOKENS_MAX:
            connection.send_away()
            raise Overloaded("This connection has used too many tokens. Open a new connection.")

        if principal is None or not principal.has_token:
            if not self._by_identity:
                self._client_info.count_toward(principal)
        elif principal.identity.name not in self._by_identity:
            self._add_identity(principal)

        return self.principals.setdefault(key, principal)

    def _add_identity(self, principal: Principal) -> None:
        """Count the connection toward another identity, or raise ``Overloaded``."""
        client_info = self._tracker.enter(NACOS, self._client_info.address)
        client_info.principal = principal
        try:
            client_info.count_toward(principal)
        except Overloaded:
            client_info.leave()
            self._client_info.principal = None
            raise
        self._by_identity[principal.identity.name] = client_info
