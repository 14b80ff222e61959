"""Forward the reads of the Consul API to a node, and fall back on the cache during an outage.

If no node serves a read in time, the client gets the latest response to the same read with the same
token, marked as stale.

The client also gets the cached response if a node refuses its token, unless the refusal proves that
the token has lost its access. ``ConsulCache.honor_refusal`` drops the response in that case.

A cache key consists of a token key, which stands for the token, and a subject, which is the path
with the parameters that select the data. For example, ``/v1/health/service/web?passing&index=7``
and the same read without ``index`` have one subject.

Not every read may get a cached response:

- Lookups get one unless they ask for consistent data. So do the reads of the agent's own services
  and checks.
- Reads of KV keys, sessions and events get one only if they ask for stale data, because a lock
  holder relies on errors to learn of an outage.

The agent's HTTP port also serves the route from which the Traefik gateway polls its configuration.
That response lists the instances of services, so it is cached as a lookup.
"""

import asyncio
import math
import time
from functools import partial
from typing import Final

import msgspec

from waypost._base.protocol.native.change_counters import counter_of, stamp_of
from waypost._compat.agent import forwarding
from waypost._compat.agent.cache import Entry, Key
from waypost._compat.agent.forwarding import (
    is_ready_for,
    may_hold,
    path_of,
    unreachable,
    without_parameters,
)
from waypost._compat.agent.lookups import Lookups, NodeSnapshot
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import (
    BACKGROUND,
    USE_DEFAULT_TOKEN,
    NotSent,
    Request,
    has_expired_token,
)
from waypost._compat.consul.blocking_queries import JITTER
from waypost._compat.consul.errors import DENY_HEADER, UNKNOWN_ACL
from waypost._compat.consul.query import ConsulQuery
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import Unavailable

# The parameters that choose when and where a read is served, but not its subject.
_MODE_PARAMETERS: Final = ("cached", "consistent", "hash", "index", "max_stale", "stale", "wait")

# The routes that list the instances of one service, whose name follows the prefix.
_INSTANCE_LISTS: Final = ("/v1/catalog/service/", "/v1/health/service/")

# The delay between attempts of a blocking query that the cache can serve. It may last minutes.
POLL_S: Final = 1.0
# The statuses of a refused token. The REST API uses 401 for a token that it does not know.
_REFUSALS: Final = (401, 403)


class _Check(msgspec.Struct, rename="pascal"):
    status: str


class _Instance(msgspec.Struct, rename="pascal"):
    checks: list[_Check] = []


class ConsulCache:
    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups

    def key_of(self, request: Request) -> Key:
        """Return the cache key of a read, which ignores the spelling and the mode of its query."""
        path, _, query_string = request.target.partition(b"?")
        parameters = ConsulQuery(query_string, {}).normalized(without=_MODE_PARAMETERS)
        subject = path + b"?" + parameters if parameters else path
        return self._lookups.token_key_of(request.token), subject

    def find(self, path: str, key: Key, query: ConsulQuery) -> BufferedResponse | None:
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
        if not accepts_stale(query) and not _is_stale_by_default(path):
            return None

        headers |= {
            b"x-consul-knownleader": b"false",
            b"x-consul-lastcontact": b"%d" % math.ceil(age_s * 1000),
            b"x-consul-effective-consistency": b"stale",
            b"x-cache": b"HIT",
            b"age": b"%d" % age_s,
        }
        return BufferedResponse(entry.status, list(headers.items()), entry.body)

    def store(
        self,
        path: str,
        key: Key,
        request: Request,
        response: BufferedResponse,
        node: NodeSnapshot,
        *,
        allows_stale: bool,
    ) -> bool:
        """Cache a response. Return False if the client should get the older, cached one instead."""
        entry = self._new_entry(path, key, request, response, node)
        if not allows_stale and not _is_stale_by_default(path):
            # KV values can be secrets, and this reader has not asked for stale data. Keep the
            # response off the disk, and do not refresh it.
            entry.is_saved = False
            entry.request = b""

        if entry.is_lookup:
            is_usable = self._lookups.store_unless_worse(entry, test_if_empty=_has_no_instance)
        else:
            self._lookups.store(entry)
            is_usable = True

        cache = self._lookups.cache
        if request.token and cache.get(key) is not None:
            cache.tokens[entry.token_key] = request.token  # The refreshes need the token.
        return is_usable

    def _new_entry(
        self, path: str, key: Key, request: Request, response: BufferedResponse, node: NodeSnapshot
    ) -> Entry:
        token_key, subject = key
        is_nothing_found = response.status_code == 404 or response.body.strip() == b"[]"
        counters = tuple(counter_of(service) for service in _services_in(path, subject))
        return Entry(
            token_key=token_key,
            subject=subject,
            body=response.body,
            status=response.status_code,
            headers=response.headers,
            cluster=node.cluster,
            revision=index_of(response),
            # The entry uses the share of this identity or address. Within that share, a full cache
            # first evicts the empty results, and then the entries that are not lookups.
            account=self._session.accounts.of(request),
            is_disposable=is_nothing_found,
            is_minor=not _is_lookup(path),
            # A refresh repeats the request once the change counters of the services in it no longer
            # have the values in ``stamp``.
            request=subject,
            uses_default_token=not request.token,
            counters=counters,
            stamp=stamp_of(node.change_counters, counters),
        )

    def honor_refusal(self, key: Key, refusal: BufferedResponse, node: NodeSnapshot) -> None:
        """Drop the entries that a token may no longer read, after a node has refused a read."""
        cache = self._lookups.cache
        token_key, _ = key
        if has_expired_token(refusal):
            cache.tokens.pop(token_key, None)  # Keep the entries, but end their refreshes.
            return
        if not node.is_up_to_date:
            return  # A node that lags may lack a new token or grant.

        if _is_token_unknown(refusal):
            refused = cache.entries_for(token_key)
        else:
            # The token is valid, and only lacks the grant for this one read.
            refused = [entry for entry in cache.entries_for(token_key) if entry.key == key]

        was_allowed_by_this_registry = any(entry.cluster == node.cluster for entry in refused)
        if was_allowed_by_this_registry:
            cache.revoke(refused)
        else:
            # This registry may be a restored backup that predates the token or its grant. Keep the
            # lookups, which clients need most.
            cache.revoke([entry for entry in refused if not entry.is_lookup])


def is_cacheable(path: str, response: BufferedResponse) -> bool:
    if response.status_code not in (200, 404):
        return False
    return _is_stale_by_default(path) or path.startswith(("/v1/kv/", "/v1/session/", "/v1/event/"))


def _is_lookup(path: str) -> bool:
    return path.startswith(("/v1/catalog/", "/v1/health/", forwarding.TRAEFIK_PATH))


def _is_stale_by_default(path: str) -> bool:
    """Return True if a read may get a cached response without asking for stale data."""
    reads_own_machine = path.startswith(("/v1/agent/self", "/v1/agent/service", "/v1/agent/checks"))
    return reads_own_machine or _is_lookup(path)


def accepts_stale(query: ConsulQuery) -> bool:
    return "stale" in query or "max_stale" in query or query.is_cached


def index_of(response: BufferedResponse) -> int:
    return int(dict(response.headers).get(b"x-consul-index", 0))


def _is_token_unknown(refusal: BufferedResponse) -> bool:
    return refusal.status_code == 401 or refusal.body.startswith(UNKNOWN_ACL.encode())


def _services_in(path: str, target: bytes) -> list[str]:
    """Return the services whose changes outdate the response to a read."""
    if path == forwarding.TRAEFIK_PATH:
        _, _, query_string = target.partition(b"?")
        return ConsulQuery(query_string, {}).all("service")
    prefixes = (*_INSTANCE_LISTS, "/v1/health/checks/")
    return [path.removeprefix(prefix) for prefix in prefixes if path.startswith(prefix)]


def _has_no_instance(entry: Entry) -> bool:
    """Return True if an entry is the lookup of a service, and all its instances are critical."""
    path = path_of(entry.subject)
    if path == forwarding.TRAEFIK_PATH:
        return b'"servers":[]' in entry.body
    if entry.status != 200 or not path.startswith(_INSTANCE_LISTS):
        return False

    instances = msgspec.json.decode(entry.body, type=list[_Instance])
    return all(_is_critical(instance) for instance in instances)


def _is_critical(instance: _Instance) -> bool:
    return any(check.status == "critical" for check in instance.checks)


class _Fetched(msgspec.Struct, frozen=True, gc=False):
    response: BufferedResponse
    # False if the client should rather get a cached response, provided that there is one.
    is_usable: bool


class _Failure(msgspec.Struct, frozen=True, gc=False):
    """An attempt that has produced no usable response."""

    reason: str
    unusable_response: BufferedResponse | None = None
    # True if the node had the request for a while before it failed, as with a blocking query.
    was_held_by_node: bool = False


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
        async with asyncio.timeout(longest_wait_s + self._lookups.stale_after_s):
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
