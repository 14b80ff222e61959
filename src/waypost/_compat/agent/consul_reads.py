"""Forward the reads of the Consul API, cache the responses, and use them during an outage.

While no node can serve a read in time, it gets the latest response for the same token, marked as
stale. Reads of keys, sessions and events must allow stale data, because a lock holder relies on
errors to learn of an outage. A token that is refused, but not known to be revoked, still gets its
cached responses.

The ``cache`` module defines an entry's owner, subject and stamp.
"""

import asyncio
import math
import time
from functools import partial
from typing import Final

import msgspec

from waypost._compat.agent import cache, forwarding
from waypost._compat.agent.forwarding import (
    is_ready_for,
    may_hold,
    path_of,
    unreachable,
    without_parameters,
)
from waypost._compat.agent.lookups import STALE_AFTER_S, Lookups
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import (
    BACKGROUND,
    NotSent,
    Request,
    has_expired_token,
)
from waypost._compat.consul.blocking_queries import JITTER
from waypost._compat.consul.errors import DENY_HEADER, UNKNOWN_ACL
from waypost._compat.consul.query import ConsulQuery
from waypost._protocol.native.change_counters import counter_of, stamp_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import Unavailable

POLL_S: Final = 1.0
"""The delay between attempts of a blocking query that the cache can serve. It may last minutes."""
_MODE_PARAMETERS: Final = ("cached", "consistent", "hash", "index", "max_stale", "stale", "wait")
"""The parameters that choose when and where a read is served, but not its subject."""
_SERVICE_LOOKUPS: Final = ("/v1/catalog/service/", "/v1/health/service/")
_LOOKUPS: Final = ("/v1/catalog/", "/v1/health/", forwarding.TRAEFIK_PATH)
_ALWAYS_CACHED: Final = (
    *_LOOKUPS,
    "/v1/agent/self",
    "/v1/agent/service",
    "/v1/agent/checks",
)
_CACHED_IF_STALE: Final = ("/v1/kv/", "/v1/session/", "/v1/event/")
_CACHEABLE: Final = (*_ALWAYS_CACHED, *_CACHED_IF_STALE)
_REFUSALS: Final = (401, 403)
"""The statuses of a refused token. The REST API uses 401 for a token that it does not know."""


class _Check(msgspec.Struct, rename="pascal"):
    status: str


class _Instance(msgspec.Struct, rename="pascal"):
    checks: list[_Check] = []


class ConsulReads:
    """The reads of one agent, and their entries in its cache."""

    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups

    async def read(self, path: str, request: Request, query: ConsulQuery) -> BufferedResponse:
        """Return a node's response, or a cached one if no node responds in time.

        Each round tries the node, and then the cache. The read waits for another round if the
        outage may be short, or if it is a blocking query and the cache has nothing new for it.
        """
        session = self._session
        failing_since_s = time.monotonic()
        is_blocking = is_blocking_query(query)
        deadline_s = failing_since_s + (query.wait_s if is_blocking else 0)

        while True:
            await pause(Priority.INPUT)  # A failover wakes all reads together.

            # Try the node.
            sent_s = time.monotonic()
            response = None
            failure = session.problem
            try:
                response, is_usable = await self._ask_node(
                    path, request, query, deadline_s - sent_s
                )
                if is_usable:
                    return response
            except TimeoutError:
                pass
            except Unavailable as error:
                failure = error.message
                was_sent = not isinstance(error, NotSent)
                if was_sent and time.monotonic() - sent_s > forwarding.RETRY_S:
                    # The node held this query until now, so the outage has only just begun.
                    failing_since_s = time.monotonic()

            # Fall back on the cache.
            left_s = deadline_s - time.monotonic()
            cached = self._find(path, self._key_of(request), query)
            if cached is not None:
                if _is_due(cached, query, left_s):
                    return cached
                delay_s = min(left_s, POLL_S)
            elif response is not None:
                return response
            elif may_hold(session, "consul", failing_since_s):
                delay_s = forwarding.RETRY_S
            else:
                raise unreachable(failure)

            await session.wait_for_change(delay_s)
            if is_blocking:
                request = _with_wait(request, deadline_s - time.monotonic())

    async def _ask_node(
        self, path: str, request: Request, query: ConsulQuery, left_s: float
    ) -> tuple[BufferedResponse, bool]:
        """Call ``_fetch``, with a timeout if the cache could serve the read instead.

        ``left_s`` is the time for which the read may still block.
        """
        key = self._key_of(request)
        fetch = partial(self._fetch, path, request, allows_stale=_allows_stale(query))

        cached = self._find(path, key, query)
        if cached is None:
            return await fetch()
        if _is_due(cached, query, left_s):
            return await self._lookups.promptly(key, fetch)

        longest_wait_s = left_s * (1 + 1 / JITTER)  # The node adds jitter to the wait.
        async with asyncio.timeout(longest_wait_s + STALE_AFTER_S):
            return await fetch()

    async def refresh(self, entry: cache.Entry) -> None:
        """Replace a cached response with the current one."""
        stored = self._lookups.cache
        token = "" if entry.uses_default_token else stored.tokens.get(entry.owner)
        if token is None:
            return

        request = Request("GET", entry.request, token, sender=entry.account)
        key = self._key_of(request)
        stamp = stamp_of(self._session.changes, entry.counters)
        path = path_of(entry.subject)
        response, is_usable = await self._fetch(path, request, BACKGROUND, allows_stale=True)
        if _is_refusal(response):
            entry.stamp = stamp  # Mark the entry as current, as another attempt would fail too.
        elif is_usable and key != entry.key:
            stored.drop(entry.key)  # The default token was added or removed.

    def logged_out(self, request: Request) -> None:
        """Drop the entries of a request's token."""
        stored = self._lookups.cache
        owner, _ = self._key_of(request)
        stored.revoke(stored.owned_by(owner))

    def _key_of(self, request: Request) -> cache.Key:
        """Return the cache key of a read, which ignores the spelling and the mode of its query."""
        path, _, query_string = request.target.partition(b"?")
        parameters = ConsulQuery(query_string, {}).normalized(without=_MODE_PARAMETERS)
        subject = path + b"?" + parameters if parameters else path
        return self._lookups.owner_of(request.token), subject

    async def _fetch(
        self, path: str, request: Request, account: str | None = None, *, allows_stale: bool
    ) -> tuple[BufferedResponse, bool]:
        """Send a read to the node, and cache the response.

        ``account`` is the account that the request counts toward, or None for that of its token.
        Return the response and whether it is usable. It is unusable if the client should rather
        get a cached response.
        """
        session = self._session
        lookups = self._lookups
        key = self._key_of(request)
        owner, subject = key

        # Read the session's state first, because it may change while the request is in flight.
        changes = session.changes
        cluster = session.cluster
        is_node_current = session.has_current_node

        response = await self._forward(path, request, account)
        status = response.status_code

        if _is_refusal(response):
            if has_expired_token(response):
                lookups.cache.tokens.pop(owner, None)  # Keep the entries, but end their refreshes.
            elif is_node_current:  # A node that lags may lack a new token or grant.
                self._honor_refusal(key, response, cluster)
            return response, False

        is_cacheable = status in (200, 404) and path.startswith(_CACHEABLE)
        if not is_cacheable:
            is_temporary_error = status >= 500 or status == 429
            return response, not is_temporary_error

        # Keys can hold secrets, so they reach the disk only if their reader can use the cache.
        is_saved = allows_stale or path.startswith(_ALWAYS_CACHED)
        counters = tuple(counter_of(service) for service in _services_in(path, subject))
        entry = cache.Entry(
            owner=owner,
            account=session.accounts.of(request),
            subject=subject,
            body=response.body,
            status=status,
            headers=response.headers,
            cluster=cluster,
            revision=_index_of(response),
            request=subject if is_saved else b"",
            uses_default_token=not request.token,
            is_minor=not path.startswith(_LOOKUPS),
            is_disposable=status == 404 or response.body.strip() == b"[]",
            is_saved=is_saved,
            counters=counters,
            stamp=stamp_of(changes, counters),
        )

        # With ``is_empty``, an empty lookup cannot replace a cached one just after an outage.
        is_stored = lookups.store(entry, is_empty=None if entry.is_minor else _has_no_instance)
        if request.token and lookups.cache.get(key) is not None:
            lookups.cache.tokens[owner] = request.token
        return response, is_stored

    def _honor_refusal(self, key: cache.Key, response: BufferedResponse, cluster: str) -> None:
        """Drop the entries that a token may no longer read."""
        stored = self._lookups.cache
        owner, _ = key
        entries = stored.owned_by(owner)

        # An unknown token loses all of its entries. A known one only lacks the grant for this read.
        is_token_unknown = response.status_code == 401 or response.body.startswith(
            UNKNOWN_ACL.encode()
        )
        if not is_token_unknown:
            entries = [entry for entry in entries if entry.key == key]

        is_same_registry = any(entry.cluster == cluster for entry in entries)
        if not is_same_registry:
            # A restored backup can predate the token or its grant, so keep the lookups.
            entries = [entry for entry in entries if entry.is_minor]

        stored.revoke(entries)

    async def _forward(self, path: str, request: Request, account: str | None) -> BufferedResponse:
        """Send a read to the node, or raise ``NotSent`` if the node cannot serve it now."""
        session = self._session
        # A node lists this machine's services completely only after it has received the journal.
        needs_journal = path.startswith("/v1/agent/") and not is_ready_for(session, request)
        if needs_journal and (session.refusal or session.outage_s < forwarding.HOLD_S):
            raise NotSent(session.problem)
        return await session.send(request, account)

    def _find(self, path: str, key: cache.Key, query: ConsulQuery) -> BufferedResponse | None:
        """Return the cached response with the headers of a stale read, if the query allows it."""
        entry = self._lookups.find(key)
        if entry is None or query.consistency == "consistent":
            return None

        headers = dict(entry.headers)
        age_at_node_s = int(headers.get(b"x-consul-lastcontact", 0)) / 1000
        age_s = time.monotonic() - entry.fetched_s + age_at_node_s
        has_age_limit = query.max_stale_ms >= 0
        if has_age_limit and age_s * 1000 > query.max_stale_ms:
            return None
        if not _allows_stale(query) and not path.startswith(_ALWAYS_CACHED):
            return None

        headers |= {
            b"x-consul-knownleader": b"false",
            b"x-consul-lastcontact": b"%d" % math.ceil(age_s * 1000),
            b"x-consul-effective-consistency": b"stale",
            b"x-cache": b"HIT",
            b"age": b"%d" % age_s,
        }
        return BufferedResponse(entry.status, list(headers.items()), entry.body)


def is_blocking_query(query: ConsulQuery) -> bool:
    """Return True if a read waits for a change."""
    return bool(query.index or query.one("hash"))


def _is_due(cached: BufferedResponse, query: ConsulQuery, left_s: float) -> bool:
    """Return True if a read need not block: its wait is over, or the cache has newer data."""
    if left_s <= 0:
        return True
    return 0 < query.index < _index_of(cached)


def _is_refusal(response: BufferedResponse) -> bool:
    return response.status_code in _REFUSALS or DENY_HEADER in response.headers


def _allows_stale(query: ConsulQuery) -> bool:
    return "stale" in query or "max_stale" in query or query.is_cached


def _services_in(path: str, target: bytes) -> list[str]:
    """Return the services whose changes outdate the response to a read."""
    if path == forwarding.TRAEFIK_PATH:
        _, _, query_string = target.partition(b"?")
        return ConsulQuery(query_string, {}).all("service")
    prefixes = (*_SERVICE_LOOKUPS, "/v1/health/checks/")
    return [path.removeprefix(prefix) for prefix in prefixes if path.startswith(prefix)]


def _has_no_instance(entry: cache.Entry) -> bool:
    """Return True if an entry is the lookup of a service, and all its instances are critical."""
    path = path_of(entry.subject)
    if path == forwarding.TRAEFIK_PATH:
        return b'"servers":[]' in entry.body
    if entry.status != 200 or not path.startswith(_SERVICE_LOOKUPS):
        return False

    instances = msgspec.json.decode(entry.body, type=list[_Instance])
    return all(_is_critical(instance) for instance in instances)


def _is_critical(instance: _Instance) -> bool:
    return any(check.status == "critical" for check in instance.checks)


def _with_wait(request: Request, wait_s: float) -> Request:
    """Return a copy of a blocking query with another ``wait`` parameter."""
    wait = b"&wait=%dms" % max(1, round(wait_s * 1000))
    return msgspec.structs.replace(
        request, target=without_parameters(request.target, (b"wait",)) + wait
    )


def _index_of(response: BufferedResponse) -> int:
    return int(dict(response.headers).get(b"x-consul-index", 0))
