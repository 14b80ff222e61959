"""Store the responses to Consul's reads in the agent's cache, and find them during an outage.

A cache key consists of a *token key*, which stands for the token, and a *subject*, which is the
path with the parameters that select the data. For example,
``/v1/health/service/web?passing&index=7`` and the same read without ``index`` have one subject.

Not every read may get a cached response:

- *Lookups*, which find services or their instances, get one unless they ask for consistent data.
  So do the reads of the agent's own services and checks.
- Reads of KV keys, sessions and events get one only if they ask for stale data, because a lock
  holder relies on errors to learn of an outage.

The agent's HTTP port also serves the route from which the Traefik gateway polls its configuration.
That response lists the instances of services, so it is cached as a lookup.
"""

import math
import time
from typing import Final

import msgspec

from waypost._compat.agent import forwarding
from waypost._compat.agent.cache_entry import Entry, Key
from waypost._compat.agent.forwarding import path_of
from waypost._compat.agent.lookups import Lookups, NodeSnapshot
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import Request, has_expired_token
from waypost._compat.consul.errors import UNKNOWN_ACL
from waypost._compat.consul.query import ConsulQuery
from waypost._protocol.native.change_counters import counter_of, stamp_of
from waypost._server.api.http_server.responses import BufferedResponse

_MODE_PARAMETERS: Final = ("cached", "consistent", "hash", "index", "max_stale", "stale", "wait")
"""The parameters that choose when and where a read is served, but not its subject."""
_INSTANCE_LISTS: Final = ("/v1/catalog/service/", "/v1/health/service/")
"""The routes that list the instances of one service, whose name follows the prefix."""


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
