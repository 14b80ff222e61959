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
    """The principals that use one connection.

    The node's connection tracker enforces limits through *entries* (``ClientInfo`` objects). The
    connection has its own entry from the start, which holds the buffered bytes. A request has one
    of three kinds of principal:

    - None is an anonymous client, while authentication is not enforced. It uses the own entry.
    - A principal without a token has the access that needs no login. It also uses the own entry.
    - A principal with a token gets a further entry for its identity.
    """

    __slots__ = (
        "_cached_login",
        "_identity_entries",
        "_is_shared",
        "_node",
        "_own_entry",
        "_tracker",
        "principals",
    )

    def __init__(self, clients: ConnectedClients, own_entry: ClientInfo) -> None:
        self._node = clients.node
        self._tracker = clients.registry.connection_tracker
        self._own_entry = own_entry
        self._identity_entries: dict[str, ClientInfo] = {}
        """The entry of each identity that has sent a token, by name."""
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
            authenticated = self._own_entry.authenticate("", token_hashes)
            principal = self._admit(authenticated, connection)
        finally:
            self._attribute_buffered_bytes(principal)  # This is None if the token was rejected.

        self._cached_login = token, expiry_ms, principal
        return principal

    def entry_of(self, principal: Principal | None) -> ClientInfo:
        """Return the tracker entry of a principal's identity, or else the connection's own."""
        name = principal.identity.name if principal else ""
        return self._identity_entries.get(name, self._own_entry)

    def clear_cache(self) -> None:
        """Make the next request verify its token again."""
        self._cached_login = _NO_LOGIN

    def close(self) -> None:
        for entry in self._own_entry, *self._identity_entries.values():
            entry.leave()

    def _admit(self, principal: Principal | None, connection: Client) -> Principal | None:
        """Count the connection toward a principal, and return the stored one for its token."""
        key = None if principal is None else principal.sha256
        if key not in self.principals and len(self.principals) >= TOKENS_MAX:
            connection.send_away()
            raise Overloaded("This connection has used too many tokens. Open a new connection.")

        if principal is None or not principal.has_token:
            # After a login, the identities' entries already count this connection.
            if not self._identity_entries:
                self._own_entry.count_toward(principal)
        elif principal.identity.name not in self._identity_entries:
            self._add_identity(principal)

        return self.principals.setdefault(key, principal)

    def _attribute_buffered_bytes(self, principal: Principal | None) -> None:
        """Decide whose memory limit the buffered bytes count toward, after a request."""
        if not self._identity_entries:
            return  # Nobody has logged in yet.

        is_logged_in = principal is not None and principal.identity.name in self._identity_entries
        if len(self._identity_entries) > 1 or not is_logged_in:
            self._is_shared = True
        # Bytes that are held for no principal count toward the client's address.
        self._own_entry.count_only_bytes_toward(None if self._is_shared else principal)

    def _add_identity(self, principal: Principal) -> None:
        """Count the connection toward another identity, or raise ``Overloaded``."""
        identity_entry = self._tracker.enter(NACOS, self._own_entry.address)
        identity_entry.principal = principal
        try:
            identity_entry.count_toward(principal)
        except Overloaded:
            identity_entry.leave()
            # ``authenticate`` has stored the principal in the connection's own entry. Undo that.
            self._own_entry.principal = None
            raise
        self._identity_entries[principal.identity.name] = identity_entry
