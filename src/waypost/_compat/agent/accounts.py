"""Find the account that a request to an agent counts toward (see ``tenants``).

An agent does not authenticate, so it requests the identity of each new token from the node. A token
that no node has confirmed counts as its sender's address, so inventing tokens gains nothing. The
entries of the cache and the journal record their accounts, which therefore survive a restart.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._base.protocol.access.identities import sha256_of
from waypost._compat.agent.tunnels import NO_TOKEN, Request
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.tasks import cancel_all
from waypost._server.tenants import SharedLimit, is_address
from waypost.errors import WaypostError

# The maximum number of remembered tokens, far more than the programs of one machine have.
TOKENS_MAX: Final = 8_192

# The maximum number of lookups in flight, which lets a short queue pass in one round trip.
LOOKUPS_MAX: Final = 64

# How long an unconfirmed token is not looked up again. A node that lags learns a new token in less
# time.
UNKNOWN_S: Final = 1.0

# The maximum number of remembered unconfirmed tokens. Forgetting one costs only another lookup.
_UNKNOWN_MAX: Final = 256


class Accounts:
    def __init__(
        self, look_up: Callable[[bytes], Awaitable[str]], default_token: Callable[[], str]
    ) -> None:
        """Set up the accounts.

        ``look_up`` returns the identity that has a token hash, or "" if none has.
        """
        self._look_up = look_up
        self._default_token = default_token
        self._known: dict[bytes, str] = {}
        # The time until which each unconfirmed token is not looked up again, oldest first.
        self._unknown: dict[bytes, float] = {}
        self._lookups: dict[bytes, asyncio.Task[None]] = {}
        self.slots = Slots(SharedLimit(per_tenant=LOOKUPS_MAX))  # The lookups in flight, by sender.

    def of(self, request: Request) -> str:
        """Return the identity of a request's token if it is known, or else the sender's account."""
        return self._known.get(self.hash_of(request), request.sender)

    def hash_of(self, request: Request) -> bytes:
        """Return the hash of the token with which a request is sent, or b"" if it has none."""
        token = request.token or self._default_token()
        return b"" if token in ("", NO_TOKEN) else sha256_of(token)

    def remember(self, token_hash: bytes, account: str) -> None:
        """Record a token's identity. If there are too many, forget the oldest."""
        is_identity = bool(account) and not is_address(account)
        if not token_hash or not is_identity or token_hash in self._known:
            return
        self._known[token_hash] = account
        if len(self._known) > TOKENS_MAX:
            del self._known[next(iter(self._known))]

    async def confirm(self, request: Request, timeout_s: float) -> None:
        """Look up a request's token if it is new. A lookup continues after the timeout."""
        token_hash = self.hash_of(request)
        sender = request.sender
        if not self._is_new(token_hash):
            return

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.slots.take(sender)
                # Another request may have begun or finished the same lookup during that wait.
                if self._is_new(token_hash) and token_hash not in self._lookups:
                    # The task takes over the slot, and releases it when the lookup ends.
                    self._lookups[token_hash] = asyncio.create_task(self._learn(token_hash, sender))
                else:
                    self.slots.release(sender)

                if token_hash in self._lookups:
                    await asyncio.wait([self._lookups[token_hash]])

    def _is_new(self, token_hash: bytes) -> bool:
        if not token_hash or token_hash in self._known:
            return False
        return self._unknown.get(token_hash, 0) <= time.monotonic()

    async def _learn(self, token_hash: bytes, sender: str) -> None:
        try:
            with contextlib.suppress(WaypostError):
                self.remember(token_hash, await self._look_up(token_hash))
        finally:
            del self._lookups[token_hash]
            self.slots.release(sender)

        if token_hash not in self._known:
            self._unknown.pop(token_hash, None)
            self._unknown[token_hash] = time.monotonic() + UNKNOWN_S
            if len(self._unknown) > _UNKNOWN_MAX:
                del self._unknown[next(iter(self._unknown))]

    async def stop(self) -> None:
        await cancel_all(self._lookups.values())
