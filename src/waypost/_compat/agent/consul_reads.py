"""Forward the reads of the Consul API to a node, and fall back on the cache during an outage.

If no node serves a read in time, the client gets the latest response to the same read with the same
token, marked as stale. ``consul_cache`` decides which reads qualify.

The client also gets the cached response if a node refuses its token, unless the refusal proves that
the token has lost its access. ``ConsulCache.honor_refusal`` drops the response in that case.
"""

import asyncio
import time
from functools import partial
from typing import Final

import msgspec

from waypost._compat.agent import forwarding
from waypost._compat.agent.cache_entry import Entry
from waypost._compat.agent.consul_cache import ConsulCache, accepts_stale, index_of, is_cacheable
from waypost._compat.agent.forwarding import (
    is_ready_for,
    may_hold,
    path_of,
    unreachable,
    without_parameters,
)
from waypost._compat.agent.lookups import STALE_AFTER_S, Lookups, NodeSnapshot
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import BACKGROUND, USE_DEFAULT_TOKEN, NotSent, Request
from waypost._compat.consul.blocking_queries import JITTER
from waypost._compat.consul.errors import DENY_HEADER
from waypost._compat.consul.query import ConsulQuery
from waypost._protocol.native.change_counters import stamp_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import Unavailable

POLL_S: Final = 1.0
"""The delay between attempts of a blocking query that the cache can serve. It may last minutes."""
_REFUSALS: Final = (401, 403)
"""The statuses of a refused token. The REST API uses 401 for a token that it does not know."""


class _Fetched(msgspec.Struct, frozen=True, gc=False):
    response: BufferedResponse
    is_usable: bool
    """False if the client should rather get a cached response, provided that there is one."""


class _Failure(msgspec.Struct, frozen=True, gc=False):
    """An attempt that has produced no usable response."""

    reason: str
    unusable_response: BufferedResponse | None = None
    was_held_by_node: bool = False
    """True if the node had the request for a while before it failed, as with a blocking query."""


class ConsulReads:
    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups
        self._cache = ConsulCache(session, lookups)

    async def read(self, path: str, request: Request, query: ConsulQuery) -> BufferedResponse:
        """Return a node's response, or a cached one if no node responds in time.

        Each round tries the node, and then the cache. The read waits for another round if the
        outage may be short, or if it is a blocking query and the cache has nothing new for it. The
        first wait counts from ``failing_since_s``, and the second ends at ``blocks_until_s``.
        """
        failing_since_s = time.monotonic()
        is_blocking = is_blocking_query(query)
        blocks_until_s = failing_since_s + (query.wait_s if is_blocking else 0)

        while True:
            await pause(Priority.INPUT)  # A failover wakes all reads together.
            outcome = await self._try_node(path, request, query, blocks_until_s)
            if not isinstance(outcome, _Failure):
                return outcome
            if outcome.was_held_by_node:
                failing_since_s = time.monotonic()  # The outage has only just begun.

            left_s = blocks_until_s - time.monotonic()
            cached = self._cache.find(path, self._cache.key_of(request), query)
            if cached is not None:
                if _can_answer_now(cached, query, left_s):
                    return cached
                delay_s = min(left_s, POLL_S)
            elif outcome.unusable_response is not None:
                return outcome.unusable_response  # The cache has nothing better.
            elif may_hold(self._session, "consul", failing_since_s):
                delay_s = forwarding.RETRY_S
            else:
                raise unreachable(outcome.reason)

            await self._session.wait_for_change(delay_s)
            if is_blocking:
                request = _with_wait(request, blocks_until_s - time.monotonic())

    async def _try_node(
        self, path: str, request: Request, query: ConsulQuery, blocks_until_s: float
    ) -> BufferedResponse | _Failure:
        """Send a read once, and return the node's response if it is usable."""
        sent_s = time.monotonic()
        problem = self._session.problem
        try:
            fetched = await self._fetch_in_time(path, request, query, blocks_until_s - sent_s)
        except TimeoutError:
            return _Failure(problem)
        except Unavailable as error:
            was_sent = not isinstance(error, NotSent)
            was_held = was_sent and time.monotonic() - sent_s > forwarding.RETRY_S
            return _Failure(error.message, was_held_by_node=was_held)

        if fetched.is_usable:
            return fetched.response
        return _Failure(problem, unusable_response=fetched.response)

    async def _fetch_in_time(
        self, path: str, request: Request, query: ConsulQuery, left_s: float
    ) -> _Fetched:
        """Call ``_fetch``, with a timeout if the cache could serve the read instead.

        ``left_s`` is the time for which the read may still block.
        """
        key = self._cache.key_of(request)
        fetch = partial(self._fetch, path, request, allows_stale=accepts_stale(query))

        cached = self._cache.find(path, key, query)
        if cached is None:
            return await fetch()
        if _can_answer_now(cached, query, left_s):
            return await self._lookups.fetch_with_short_timeout(key, fetch)

        longest_wait_s = left_s * (1 + 1 / JITTER)  # The node adds jitter to the wait.
        async with asyncio.timeout(longest_wait_s + STALE_AFTER_S):
            return await fetch()

    async def _fetch(
        self, path: str, request: Request, account: str | None = None, *, allows_stale: bool
    ) -> _Fetched:
        """Send a read to the node, and update the cache from the response.

        ``account`` overrides whose share of the connections the request uses (see ``tenants``).
        """
        session = self._session
        key = self._cache.key_of(request)
        node = NodeSnapshot(
            session.cluster, session.reporter.change_counters, session.reporter.is_node_up_to_date
        )

        if self._must_wait_for_registrations(path, request):
            raise NotSent(session.problem)
        response = await session.send(request, account)

        if _is_refusal(response):
            self._cache.honor_refusal(key, response, node)
            return _Fetched(response, is_usable=False)
        if not is_cacheable(path, response):
            is_temporary_error = response.status_code >= 500 or response.status_code == 429
            return _Fetched(response, is_usable=not is_temporary_error)

        is_usable = self._cache.store(path, key, request, response, node, allows_stale=allows_stale)
        return _Fetched(response, is_usable)

    def _must_wait_for_registrations(self, path: str, request: Request) -> bool:
        """Return True if a read of this machine's services should not be sent to the node yet.

        The node's list is incomplete until the agent has sent its pending registrations. If that
        takes longer than ``HOLD_S``, the read is sent anyway, unless the agent has been refused.
        """
        session = self._session
        if not path.startswith("/v1/agent/") or is_ready_for(session, request):
            return False
        return session.reporter.refusal is not None or session.outage_s < forwarding.HOLD_S

    async def refresh(self, entry: Entry) -> None:
        """Replace a cached response with the current one, by repeating the read with its token."""
        cache = self._lookups.cache
        token = USE_DEFAULT_TOKEN if entry.uses_default_token else cache.tokens.get(entry.token_key)
        if token is None:
            return  # The token has expired, or no client has sent it since the agent started.

        request = Request("GET", target=entry.request, token=token, sender=entry.account)
        key = self._cache.key_of(request)
        # An entry counts as outdated while its stamp differs from its services' change counters.
        stamp_before = stamp_of(self._session.reporter.change_counters, entry.counters)
        fetched = await self._fetch(path_of(entry.subject), request, BACKGROUND, allows_stale=True)

        if _is_refusal(fetched.response):
            # Another attempt would fail too, so mark the entry as current until the next change.
            entry.stamp = stamp_before
        elif fetched.is_usable and key != entry.key:
            # The key of a read without a token depends on whether the agent has a default token.
            # That has changed, so the new response is under another key than the old one.
            cache.drop(entry.key)

    def logged_out(self, request: Request) -> None:
        """Drop the entries of a request's token."""
        cache = self._lookups.cache
        token_key, _ = self._cache.key_of(request)
        cache.revoke(cache.entries_for(token_key))


def is_blocking_query(query: ConsulQuery) -> bool:
    return bool(query.index or query.one("hash"))


def _can_answer_now(cached: BufferedResponse, query: ConsulQuery, left_s: float) -> bool:
    """Return True if a read need not block: its wait is over, or the cache has newer data."""
    if left_s <= 0:
        return True
    return 0 < query.index < index_of(cached)


def _is_refusal(response: BufferedResponse) -> bool:
    return response.status_code in _REFUSALS or DENY_HEADER in response.headers


def _with_wait(request: Request, wait_s: float) -> Request:
    wait = b"&wait=%dms" % max(1, round(wait_s * 1000))
    return msgspec.structs.replace(
        request, target=without_parameters(request.target, (b"wait",)) + wait
    )
