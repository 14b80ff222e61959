"""Begin, verify and end the sessions of the console.

A session is a text that names an identity and an expiry time. It is signed with the cluster secret
and the hash of the token that logged in, so every node can verify it, and it ends with that token.
A login writes nothing, because operators need the console most when the cluster has no quorum. Only
logouts are replicated.

The signature also covers ``page_key``, which the console's page keeps, and the text lacks.
Browsers send a cookie to every port of a host, so other applications there receive the text, and it
must be useless alone.
"""

import hmac
import re
import secrets
from itertools import product
from typing import Final

import msgspec

from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.native.commands import LogOut
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost.model import Revision

SESSION_S: Final = 12 * 3600  # The lifetime of a session, which covers a working day.
_FORM: Final = re.compile(
    r"(?P<payload>(?P<name>[\w.-]{1,64})\.(?P<ends_ms>[0-9]{1,15})\.(?P<nonce>[0-9]{1,19}))"
    r"\.(?P<signature>[0-9a-f]{64})",
    re.ASCII,
)


class Login(msgspec.Struct, frozen=True, gc=False):
    """A session with a valid signature."""

    name: str
    token_hash: bytes
    ends_ms: int
    nonce: int


class Logins:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    @property
    def cluster(self) -> str:
        """The id of the cluster whose nodes accept the sessions."""
        return self._node.cluster

    @property
    def mode(self) -> AuthMode:
        """The authentication mode. An open registry has no login."""
        return self._node.catalog.mode

    @property
    def https_port(self) -> int:
        """The port on which other machines can log in, or 0 if there is none."""
        return self._registry.port_of("https")

    def begin(self, name: str, token_hash: bytes, page_key: str) -> str:
        """Return the text of a new session for a token of the identity ``name``."""
        payload = f"{name}.{self._node.wall_ms() + SESSION_S * 1000}.{secrets.randbits(63)}"
        return f"{payload}.{_signature(self._node.operator_keys[0], token_hash, payload, page_key)}"

    def find(self, text: str, page_key: str) -> Login | None:
        """Return the session that a text stands for, or None if it is forged or has ended.

        The session's token may have expired, so that its client is refused for the right reason.
        """
        match = _FORM.fullmatch(text)
        if match is None:
            return None

        node = self._node
        table = node.catalog.identities
        payload = match["payload"]
        name = match["name"]
        ends_ms = int(match["ends_ms"])
        nonce = int(match["nonce"])

        identity = table.by_name.get(name)
        if (
            identity is None
            or ends_ms <= node.wall_ms()
            or table.is_logged_out(name, (ends_ms, nonce))
        ):
            return None

        for key, credential in product(node.operator_keys, identity.credentials + identity.expired):
            expected = _signature(key, credential.sha256, payload, page_key)
            if hmac.compare_digest(match["signature"], expected):
                return Login(name, credential.sha256, ends_ms, nonce)
        return None

    async def end(self, login: Login) -> Revision:
        """End a session on every node."""
        done = await self._registry.write([LogOut(login.name, login.ends_ms, login.nonce)])
        unwrap(done.outcomes[0])
        return done.revision


def _signature(key: bytes, token_hash: bytes, payload: str, page_key: str) -> str:
    # The token hash alone is not a sufficient key, because backups contain it.
    message = f"console session {payload} {page_key}".encode()
    return hmac.digest(key + token_hash, message, "sha256").hex()
