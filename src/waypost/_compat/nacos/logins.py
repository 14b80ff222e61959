"""Issue and verify the login tokens of Nacos clients, and apply the limits of their identities.

A client's password is its access token. It sends the password in each request, or exchanges it for
a login token. HTTP clients put the login token in the URL, so it expires after a few minutes and no
other API accepts it. It contains an identity name and an expiry time, and is signed with the
cluster secret and the hash of the access token. Any node can therefore verify it without storing
state, and revoking the access token also invalidates it.

Each gRPC request carries its own credentials, so several identities can use one connection. The
connection counts once toward the connection limit of each of them.

Buffered bytes are harder to attribute, because they are read before their token is known. They
count toward the first identity that logs in, until a request arrives that is not from that
identity. From then on they count toward the client's address.
"""

import hmac
import itertools
import re
from typing import Final
from urllib.parse import quote, unquote

from waypost._compat.nacos.connected_clients import NACOS, Client, ConnectedClients
from waypost._compat.nacos.payloads import Password
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node
from waypost.errors import Overloaded

# The lifetime of a login token, as reported to the client. It is short, because clients put the
# token in URLs, which often end up in logs.
LOGIN_S: Final = 600

# The time for which a login token stays valid after its reported lifetime. The margin allows for
# clock skew between nodes.
_CLOCK_SKEW_S: Final = 60

# The format `NAME.EXPIRY.SIGNATURE`. The first group, `NAME.EXPIRY`, is the signed payload.
_LOGIN_TOKEN: Final = re.compile(r"((.{1,256})\.([0-9]{1,12}))\.([0-9a-f]{32})")

UNKNOWN_TOKEN_HASH: Final = b"?"  # A token hash that matches no identity.

# The access tokens that one connection may use. A client has one, until it is rotated. The
# connection retains a principal for each, and checks all of them after each change of access.
TOKENS_MAX: Final = 8

# A cached login that has already expired, so that the next request is authenticated again.
_NO_LOGIN: Final = ("", 0, None)


def login_token(node: Node, identity: str, token_hash: bytes) -> str:
    """Create a login token that is valid until it expires or the access token is revoked."""
    ends_s = node.wall_ms() // 1000 + LOGIN_S + _CLOCK_SKEW_S
    payload = f"{quote(identity[:256])}.{ends_s}"
    signing_key = _keys(node)[0]
    return f"{payload}.{_signature(signing_key, token_hash, payload)}"


def is_login_token(token: str) -> bool:
    return _LOGIN_TOKEN.fullmatch(token) is not None


def verify_password(node: Node, password: Password) -> bytes:
    """Return the hash of a password that is its user's token, or else ``UNKNOWN_TOKEN_HASH``."""
    is_own_token = node.catalog.identities.owner_of(password.sha256) == password.username
    return password.sha256 if is_own_token else UNKNOWN_TOKEN_HASH


def token_hash_of(node: Node, token: str) -> tuple[bytes, int]:
    """Verify a login token and return the hash of the access token that it was issued for.

    Also return the login token's expiry time in Unix milliseconds. If the login token is invalid or
    has expired, return ``(UNKNOWN_TOKEN_HASH, 0)``.

    If the access token itself has expired, its hash is returned even for an expired login token.
    The client then learns that it needs a new access token, and not only a new login.
    """
    match = _LOGIN_TOKEN.fullmatch(token)
    if match is None:
        return UNKNOWN_TOKEN_HASH, 0
    payload, name, ends_s, signature = match.groups()

    identity = node.catalog.identities.by_name.get(unquote(name))
    if identity is None:
        return UNKNOWN_TOKEN_HASH, 0

    ends_ms = int(ends_s) * 1000
    current = identity.credentials if ends_ms > node.wall_ms() else ()
    for key, credential in itertools.product(_keys(node), current + identity.expired):
        if hmac.compare_digest(signature, _signature(key, credential.sha256, payload)):
            return credential.sha256, ends_ms
    return UNKNOWN_TOKEN_HASH, 0


def _keys(node: Node) -> list[bytes]:
    """Return the keys that can verify a login token. The first key also signs new tokens.

    Most clients do not log in again when their token is rejected, so tokens must survive a rotation
    of the cluster secret. The list therefore includes the key derived from the previous secret.
    On a node without a secret, ``operator_keys`` supplies a random key.

    Signing with only the token hash would be unsafe, because backups contain that hash.
    """
    previous = node.keys.previous
    return node.operator_keys + ([] if previous is None else [previous.operator_key])


def _signature(key: bytes, token_hash: bytes, payload: str) -> str:
    return hmac.digest(key + token_hash, f"nacos login {payload}".encode(), "sha256")[:16].hex()


class ConnectionLogins:
    """The principals that use one connection.

    The node's connection tracker enforces limits through its entries, which are ``ClientInfo``
    objects. The connection has its own entry from the start, which holds the buffered bytes. A
    request has one of three kinds of principal:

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
        # The entry of each identity that has sent a token, by name.
        self._identity_entries: dict[str, ClientInfo] = {}

        # Whether a request with another identity, or with none, has followed the first login.
        self._is_shared = False

        # The latest verified login: (token, expiry in Unix milliseconds, principal).
        self._cached_login: tuple[str | Password, int, Principal | None] = _NO_LOGIN
        # The principals that have used this connection, by token hash.
        self.principals: dict[bytes | None, Principal | None] = {}

    def principal_of(self, token: str | Password, connection: Client) -> Principal | None:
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

        if isinstance(token, Password):
            token_hash = verify_password(node, token)
            expiry_ms = 0  # A password is cheap to verify, so it is not cached.
        else:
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
