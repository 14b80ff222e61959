"""Store the responses to Consul's reads in the agent's cache, and find them during an outage.

A cache key consists of an *owner*, which stands for the token, and a *subject*, which is the path
with the parameters that select the data. For example, ``/v1/health/service/web?passing&index=7``
and the same read without ``index`` have one subject.

Not every read may get a cached response:

- *Lookups* of services, and reads of the agent's own services and checks, get one unless they ask
  for consistent data.
- Reads of KV keys, sessions and events get one only if they ask for stale data, because a lock
  holder relies on errors to learn of an outage.
"""

import math
import time
from typing import Final

import msgspec

from waypost._compat.agent import forwarding
from waypost._compat.agent.cache import Entry, Key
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


class _Check(msgspec.Struct, rename="pascal"):
    status: str


class _Instance(msgspec.Struct, rename="pascal"):
    checks: list[_Check] = []


class ConsulCache:
    """The entries of the Consul API in an agent's cache."""

    def __init__(self, session: AgentSession, lookups: Lookups) -> None:
        self._session = session
        self._lookups = lookups

    def key_of(self, request: Request) -> Key:
        """Return the cache key of a read, which ignores the spelling and the mode of its query."""
        path, _, query_string = request.target.partition(b"?")
        parameters = ConsulQuery(query_string, {}).normalized(without=_MODE_PARAMETERS)
        subject = path + b"?" + parameters if parameters else path
        return self._lookups.owner_of(request.token), subject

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
        if not accepts_stale(query) and not path.startswith(_ALWAYS_CACHED):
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
        owner, subject = key
        is_lookup = path.startswith(_LOOKUPS)
        # KV values can be secrets. They are written to the disk and refreshed only if their reader
        # accepts stale data, and so could ever get them from the cache.
        is_saved = allows_stale or path.startswith(_ALWAYS_CACHED)
        is_nothing_found = response.status_code == 404 or response.body.strip() == b"[]"
        counters = tuple(counter_of(service) for service in _services_in(path, subject))
        entry = Entry(
            owner=owner,
            account=self._session.accounts.of(request),
            subject=subject,
            body=response.body,
            status=response.status_code,
            headers=response.headers,
            cluster=node.cluster,
            revision=index_of(response),
            request=subject if is_saved else b"",
            uses_default_token=not request.token,
            is_minor=not is_lookup,
            is_disposable=is_nothing_found,
            is_saved=is_saved,
            counters=counters,
            stamp=stamp_of(node.changes, counters),
        )

        if is_lookup:
            # Just after an outage, a lookup without instances does not replace a cached one.
            is_usable = self._lookups.store(entry, is_empty=_has_no_instance)
        else:
            is_usable = self._lookups.store(entry)

        cache = self._lookups.cache
        if request.token and cache.get(key) is not None:
            cache.tokens[owner] = request.token  # The refreshes in the background need the token.
        return is_usable

    def honor_refusal(self, key: Key, refusal: BufferedResponse, node: NodeSnapshot) -> None:
        """Drop the entries that a token may no longer read, after a node has refused a read."""
        cache = self._lookups.cache
        owner, _ = key
        if has_expired_token(refusal):
            cache.tokens.pop(owner, None)  # Keep the entries, but end their refreshes.
            return
        if not node.is_current:
            return  # A node that lags may lack a new token or grant.

        # An unknown token loses all of its entries. A known one only lacks the grant for this read.
        refused = cache.owned_by(owner)
        if not _is_token_unknown(refusal):
            refused = [entry for entry in refused if entry.key == key]

        # A registry with another id may be a restored backup that predates the token or its grant.
        # Clients need their lookups most, so those survive the refusal by such a registry.
        is_same_registry = any(entry.cluster == node.cluster for entry in refused)
        cache.revoke([entry for entry in refused if is_same_registry or not entry.is_lookup])


def is_cacheable(path: str, response: BufferedResponse) -> bool:
    return response.status_code in (200, 404) and path.startswith(_CACHEABLE)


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
    prefixes = (*_SERVICE_LOOKUPS, "/v1/health/checks/")
    return [path.removeprefix(prefix) for prefix in prefixes if path.startswith(prefix)]


def _has_no_instance(entry: Entry) -> bool:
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
