"""Manage the identities of an in-process node, and connect to it with a token."""

import contextlib
import secrets
from collections.abc import AsyncIterator
from typing import Any

from tests.support.native_peer import Peer
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.admin_wire import AccessRequest, AccessState
from waypost._base.protocol.native.commands import LogIn
from waypost._client.admin import request_access
from waypost._server.app import Server
from waypost._server.pki.operator_token import operator_token


def connection_string_for(node: Server, token: str = "") -> str:
    """Return the connection string for a token, which defaults to the operator's."""
    token = token or operator_token(node.node.operator_keys[0])
    return f"{token}@{node.native_address}#{node.node.fingerprint}".removesuffix("#")


async def administer(node: Server, *request: Any, **more: Any) -> AccessState:
    return await request_access(connection_string_for(node), AccessRequest(*request, **more))


async def allow(node: Server, name: str, **grants: Any) -> str:
    """Create an identity, and return its token."""
    token, defaults = secrets.token_hex(), {"register": (name,), "resolve": ("*",)}
    await administer(node, "allow", name, Grants(**defaults | grants), sha256_of(token))
    return token


async def subject(node: Server, name: str, **grants: Any) -> str:
    """Create the identity ``SUBJECT@RULE`` as a login would, and return its token."""
    token, rule_name = secrets.token_hex(), name.partition("@")[2]
    allowed = Grants(**{"register": ("*",), "resolve": ("*",)} | grants)
    if rule_name not in node.node.catalog.identities.rules:
        rule = TrustRule(rule_name, "https://127.0.0.1:1", "waypost", (("sub", "*"),), allowed)
        await administer(node, "trust", rule=rule)
    rule = node.node.catalog.identities.rules[rule_name]
    await node.registry.write_as_node([LogIn(name, "", rule, allowed, sha256_of(token), 2**50, "")])
    return token


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@contextlib.asynccontextmanager
async def connected(node: Server, token: str | None = None) -> AsyncIterator[Peer]:
    """Open a raw native connection. Complete the handshake unless ``token`` is None."""
    host, _, port = node.native_address.rpartition(":")
    peer = await Peer.connect((host, int(port)), 0)
    peer.responds_to_pings = True  # A test may take long enough for the node to send a ping.
    try:
        if token is not None:
            await peer.hello(token=token)
        yield peer
    finally:
        peer.abort()
