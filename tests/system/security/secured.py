"""Helpers for a secured in-process node that serves all APIs."""

import contextlib
import secrets
from collections.abc import AsyncIterator
from typing import Any

from tests.unit.server.api.native.peer import Peer
from waypost._client.admin import request_access
from waypost._protocol.identities import Grants, sha256_of
from waypost._protocol.wire import AccessRequest, AccessState
from waypost._server.app import Server
from waypost._server.pki.operator_token import operator_token


def connection_string_for(node: Server, token: str = "") -> str:
    """The connection string of a token, or of the operator."""
    token = token or operator_token(node.node.operator_keys[0])
    return f"{token}@{node.native_address}#{node.node.fingerprint}".removesuffix("#")


async def administer(node: Server, *request: Any, **more: Any) -> AccessState:
    return await request_access(connection_string_for(node), AccessRequest(*request, **more))


async def allow(node: Server, name: str, **grants: Any) -> str:
    """Make an identity, and return its token."""
    token, usual = secrets.token_hex(), {"register": (name,), "resolve": ("*",)}
    await administer(node, "allow", name, Grants(**usual | grants), sha256_of(token))
    return token


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@contextlib.asynccontextmanager
async def connected(node: Server, token: str | None = None) -> AsyncIterator[Peer]:
    """A raw connection to the native port, greeted if there is a token."""
    host, _, port = node.native_address.rpartition(":")
    peer = await Peer.connect((host, int(port)), 0)
    peer.is_polite = True  # a test may take long enough for the node to ping
    try:
        if token is not None:
            await peer.hello(token=token)
        yield peer
    finally:
        peer.abort()
