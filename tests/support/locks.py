"""Send the requests of native locks straight to a node, without the client and its deadline."""

import asyncio
import secrets

from tests.support import access
from tests.support.waiting import wait_until
from waypost._base.protocol.native.locks import (
    LOCK_TTL_S,
    NONCE_BYTES,
    RENEW_S,
    LockAction,
    LockRequest,
)
from waypost._server.app import Server
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost.errors import Unavailable


class Contender:
    """One attempt to hold a lock."""

    def __init__(self, key: str = "/shop/report", ttl_s: float = LOCK_TTL_S) -> None:
        self.key = key
        self._ttl_ms = round(ttl_s * 1000)
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self.sent_at = 0.0
        """The event loop's time at which the latest request with a response was sent."""

    def request(self, action: LockAction, wait_s: float = 0) -> LockRequest:
        return LockRequest(action, self.key, self._nonce, self._ttl_ms, round(wait_s * 1000))

    async def send(self, server: Server, action: LockAction, wait_s: float = 0) -> int:
        """Send one request, and return the token or 0."""
        sent_at = asyncio.get_running_loop().time()
        principal = principal_of(server.node, access.CLIENT_TOKEN) if access.is_secured() else None
        with using_principal(principal):
            state = await server.features.locks.handle(self.request(action, wait_s))
        self.sent_at = sent_at
        return state.token

    async def succeed(self, server: Server, holder: Contender) -> float:
        """Wait for the lock, and return the seconds since the holder's last confirmed request."""

        async def has_lock() -> bool:
            try:
                return bool(await self.send(server, "acquire", RENEW_S))
            except Unavailable:
                return False

        await wait_until(has_lock, "the lock passes on", timeout_s=60)
        return asyncio.get_running_loop().time() - holder.sent_at
