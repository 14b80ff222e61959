"""The cache of DNS replies, keyed by the lowercased query without its id.

A typical query is not even parsed. It costs one dict lookup and one comparison of revisions.

A cached reply is served only while it is correct, with one exception. For a service with more than
``MANY`` instances, rebuilding the reply after every change would saturate the node. Such a reply
may therefore be stale for a short time after it was built (see ``STALE_PER_INSTANCE_S``).
"""

from collections.abc import Callable
from typing import Final

import msgspec

from waypost._server.api.dns.cached_reply import TYPE_AND_CLASS_BYTES, CachedReply
from waypost._server.api.dns.encoding import ID_BYTES
from waypost._server.api.dns.zone import Zone
from waypost._server.api.dns.zone_data import ZoneData
from waypost._server.registry.namespaces import DnsScope

CACHE_ENTRIES_MAX: Final = 8_192
"""The maximum number of cached replies.

Clients can query any number of distinct names, so the cache needs a limit. It is cleared when the
limit is reached.
"""
CACHE_S: Final = 300.0
"""How long the cache may grow before it is cleared, which frees the replies for unused names.

Rebuilding each reply once in this time costs little.
"""
CACHE_BYTES_MAX: Final = 64 << 20
"""The limit on the estimated size of the cache, in bytes.

Limiting the number of entries is not enough, because the cached permutations of one large TCP reply
can take 1 MiB.
"""
STALE_PER_INSTANCE_S: Final = 20e-6
"""The time for which a stale answer for a large service may be served, in seconds per instance.

The time to build an answer is also proportional to the number of instances. Scaling both in the
same way limits the fraction of CPU time that is spent on rebuilding answers.
"""

_Key = bytes | tuple[DnsScope, bytes]
"""A query, and the scope (namespace and grants) of its client unless that sees everything."""


def _key_of(data: bytes, scope: DnsScope | None) -> _Key:
    query = data[ID_BYTES:].lower()
    return query if scope is None else (scope, query)


class Stamp(msgspec.Struct, frozen=True, gc=False):
    """The state of the node when a lookup began, which later shows if its answer is outdated."""

    revision: int
    """The revision of the whole catalog."""
    service_revisions: tuple[int | None, ...]
    """The revision of each service that the answer depends on."""
    generation: int
    """The number of times that ``ReplyCache.forget`` had been called."""


class ReplyCache:
    """The cached replies of one node."""

    def __init__(self, catalog: ZoneData, zone: Zone, now_s: Callable[[], float]) -> None:
        self._catalog = catalog
        self._service_revision = catalog.service_revision
        self._zone = zone
        self._now_s = now_s
        self._udp_replies: dict[_Key, CachedReply] = {}
        self._tcp_replies: dict[_Key, CachedReply] = {}
        self._bytes = 0
        self._cleared_s = now_s()
        self._generation = 0
        """Incremented by ``forget``, so that a lookup that used outdated grants is not cached."""

    def find(self, data: bytes, over_tcp: bool, scope: DnsScope | None) -> CachedReply | None:
        """Return the cached reply to a query if it may be served."""
        replies = self._tcp_replies if over_tcp else self._udp_replies
        cached = replies.get(_key_of(data, scope))
        if cached is None:
            return None

        is_current = cached.revision == self._catalog.revision
        if not is_current and not self._revalidate(cached):
            return None
        # A node whose data has become too old must answer SERVFAIL instead of a cached NXDOMAIN.
        if cached.answer.is_negative and not self._zone.may_deny:
            return None

        # Lowercasing the key can make different binary fields look equal, so compare them again.
        is_same_query = data[cached.question_end - TYPE_AND_CLASS_BYTES :] == cached.query_tail
        return cached if is_same_query else None

    def peek(self, data: bytes, over_tcp: bool, scope: DnsScope | None) -> CachedReply | None:
        """Return the cached reply to a query without checking that it may be served."""
        replies = self._tcp_replies if over_tcp else self._udp_replies
        return replies.get(_key_of(data, scope))

    def _revalidate(self, cached: CachedReply) -> bool:
        """Return True if a reply may still be served, although the catalog has changed."""
        answer = cached.answer
        if answer.depends_on_all:
            return False

        if cached.service_revisions != tuple(map(self._service_revision, answer.services)):
            return self._now_s() < cached.good_until_s

        # Only other services have changed. The next query can skip this check.
        cached.revision = self._catalog.revision
        return True

    def stamp(self, services: tuple[str, ...]) -> Stamp:
        """Return the current state, for an answer that depends on these services."""
        service_revisions = tuple(map(self._service_revision, services))
        return Stamp(self._catalog.revision, service_revisions, self._generation)

    def store(
        self, data: bytes, over_tcp: bool, scope: DnsScope | None, cached: CachedReply, stamp: Stamp
    ) -> None:
        """Cache the reply to a query, unless ``forget`` was called since its lookup began."""
        if stamp.generation != self._generation:
            return

        key = _key_of(data, scope)
        replies = self._tcp_replies if over_tcp else self._udp_replies
        replaced = replies.pop(key, None)
        if replaced is not None:
            self._bytes -= replaced.size

        entry_count = len(self._udp_replies) + len(self._tcp_replies)
        if entry_count >= CACHE_ENTRIES_MAX or self._bytes + cached.size > CACHE_BYTES_MAX:
            self._clear()

        replies[key] = cached
        self._bytes += cached.size

    def expire(self) -> None:
        """Clear the cache if it has grown for ``CACHE_S``."""
        if self._now_s() - self._cleared_s > CACHE_S:
            self._clear()

    def forget(self) -> None:
        """Clear the cache, and keep the answers of unfinished lookups out of it."""
        self._generation += 1
        self._clear()

    def _clear(self) -> None:
        self._udp_replies.clear()
        self._tcp_replies.clear()
        self._bytes = 0
        self._cleared_s = self._now_s()
