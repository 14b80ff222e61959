"""Sends idempotent requests, and retries them after temporary failures.

This covers reads and drains. Writes that must be applied exactly once go through ``write_sender``.
If the registry has several nodes, retries alternate between the current node and another node.

Retries are limited both by the request's deadline and by a retry budget that all requests share.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._base.net.backoff import Backoff
from waypost._base.os.client_thread import CLOSED
from waypost._base.os.rng import random
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native import wire
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.failover import describe_failures
from waypost.errors import Overloaded, TimedOut, Unavailable

# The backoff between retries. The first retry is immediate. The delays are short so that many
# attempts fit within the request timeout.
BACKOFF: Final = Backoff(base_ms=100, cap_ms=200)

# The number of tokens that each request adds to the retry budget. This limits the extra load from
# retries to 20%, as in Finagle.
EARNED_PER_REQUEST: Final = 0.2

# The maximum number of tokens in the retry budget. Each retry costs one token, so this value limits
# the burst of retries after a quiet period.
TOKENS_MAX: Final = 30.0

# The number of tokens that are added to the retry budget every second. This steady refill allows
# retries even if the client sends few requests.
TOKENS_PER_S: Final = 3.0


class RequestRetryBudget:
    """A token bucket that limits a client's retries, modeled on Finagle's ``RetryBudget``.

    Each request earns a fraction of a token, and each retry costs one token, so retries cannot
    multiply the load on a struggling registry. Times are in milliseconds on any monotonic clock.

    Invariant: ``0 <= _tokens <= TOKENS_MAX``.
    """

    def __init__(self, now_ms: int) -> None:
        self._tokens = TOKENS_MAX
        self._at_ms = now_ms

    def earn(self, now_ms: int) -> None:
        """Add tokens to the budget for a new request. Retries do not earn tokens."""
        self._refill(now_ms)
        self._tokens = min(TOKENS_MAX, self._tokens + EARNED_PER_REQUEST)

    def spend(self, now_ms: int) -> bool:
        """Try to consume a token for one retry. Return False if no token is available."""
        self._refill(now_ms)
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def _refill(self, now_ms: int) -> None:
        passed_ms = max(0, now_ms - self._at_ms)
        self._at_ms = max(self._at_ms, now_ms)
        self._tokens = min(TOKENS_MAX, self._tokens + passed_ms / 1000 * TOKENS_PER_S)


class RequestSender:
    def __init__(self, channel: Channel, timeout_s: float) -> None:
        self._channel = channel
        self._timeout_s = timeout_s
        self._budget = RequestRetryBudget(_now_ms())
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True

    def check_open(self) -> None:
        if self._is_closed:
            raise Unavailable(CLOSED)

    async def send(
        self,
        kind: int,
        request: Callable[[], object] | None = None,
        *,
        connect: Callable[[], Awaitable[NodeConnection]] | None = None,
        more_s: float = 0.0,
    ) -> bytes:
        """Send a request, retrying if necessary, and return the response body.

        Args:
            request: A function that builds the request for each attempt, or None for an empty body.
            connect: A function that waits for a connection while there is none. By default, the
                request waits until its timeout.
            more_s: Extra time to allow on top of the client's timeout, in seconds.
        """
        connect = connect or self._channel.connected
        timeout_s = self._timeout_s + more_s
        self.check_open()
        self._budget.earn(_now_ms())

        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        failures: list[tuple[Address, str]] = []
        last_error: Unavailable | None = None
        connection_to_avoid: NodeConnection | None = None

        try:
            async with asyncio.timeout_at(deadline):
                while True:
                    connection = self._channel.connection
                    if connection is None:
                        connection = await connect()

                    try:
                        # If the previous attempt failed on this connection, try another node.
                        if connection is connection_to_avoid and self._channel.has_choice:
                            connection_to_avoid = None  # The next attempt may use it again.
                            return await self._send_to_other_node(connection, kind, request)
                        connection_to_avoid = connection
                        return await connection.request(kind, _encoded(request))
                    except MissingSites:
                        raise  # A link to another site stays down for longer than retries take.
                    except Unavailable as error:
                        last_error = error
                        failures.append((connection.address, error.message))

                        wait_s = self._retry_delay_s(connection, error, len(failures), deadline)
                        if wait_s is not None:
                            await asyncio.sleep(wait_s)
                        elif len(failures) > 1:
                            raise _with_attempts(failures, error) from error
                        else:
                            raise
        except TimeoutError:
            if last_error is not None:
                raise _with_attempts(failures, last_error) from None
            problem = f"The registry did not respond within {timeout_s:g} s."
            raise TimedOut(self._channel.timeout_message(problem)) from None

    def _retry_delay_s(
        self, connection: NodeConnection, error: Unavailable, failure_count: int, deadline: float
    ) -> float | None:
        """Charge the budget, and return the delay before a retry, or None to give up."""
        wait_s = BACKOFF.wait_ms(failure_count - 1, random(), error) / 1000
        is_too_late = asyncio.get_running_loop().time() + wait_s >= deadline
        # Don't charge the retry budget if the connection was lost. Such a retry happens only once
        # per reconnect, so it cannot multiply the load.
        may_retry = not connection.is_open or self._budget.spend(_now_ms())
        return wait_s if may_retry and not is_too_late else None

    async def _send_to_other_node(
        self, current: NodeConnection, kind: int, request: Callable[[], object] | None
    ) -> bytes:
        other = await self._channel.node_search.connect_to_other_node(current)
        try:
            return await other.request(kind, _encoded(request))
        finally:
            other.abort("request completed")
            await other.closed


def _encoded(request: Callable[[], object] | None) -> bytes:
    return b"" if request is None else wire.encode(request())


def _with_attempts(tried: list[tuple[Address, str]], error: Unavailable) -> Unavailable:
    """Return a copy of the error whose message lists the failed attempts."""
    addresses = ", ".join(dict.fromkeys(str(address) for address, _ in tried))
    others = {address: why for address, why in tried if why != error.message}
    earlier = describe_failures("An earlier attempt failed", others)
    message = f"{error.message} Tried {len(tried)} times at {addresses}. {earlier}".rstrip()

    if isinstance(error, Overloaded):
        return Overloaded(message, retry_after=error.retry_after)
    return type(error)(message)


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
