"""The cache of DNS replies, keyed by the lowercased query without its id.

A typical query is not even parsed. It costs one dict lookup and one comparison of revisions.

A cached reply is served only while it is correct, with one exception. For a service with more than
``MANY`` instances, rebuilding the reply after every change would saturate the node. Such a reply
may therefore be stale for a short time after it was built (see ``STALE_PER_INSTANCE_S``).

Most clients use the first record of a reply, so the order must vary. Shuffling and encoding for
every query would be too slow. Up to ``ORDERS`` encoded orders are therefore served in rotation, and
one of them is replaced now and then. A reply with one of several records is cheap to encode, so
every query gets its own draw.
"""

import bisect
import itertools
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._server.api.dns.answers import (
    ID_BYTES,
    MANY,
    ZoneAnswer,
    fit,
    put_in_order,
    sample_first,
)
from waypost._server.api.dns.message import Question
from waypost._server.api.dns.zone import Zone, ZoneData
from waypost._server.registry.namespaces import DnsScope

# The number of different record orders to cache for each reply. More orders spread the traffic more
# evenly across instances but use more memory.
ORDERS: Final = 16

# The number of times a cached reply is served before one of its record orders is replaced.
_RESHUFFLE_EVERY: Final = 8

# The number of times a reply that is slow to shuffle is served before an order is replaced.
_RESHUFFLE_EVERY_IF_COSTLY: Final = 64

_SMALL_REPLY_BYTES: Final = 512  # The estimated size of a cached reply with at most one record.
_RECORD_BYTES: Final = 80  # The estimated size of one record in a cached reply.

# The size of the QTYPE and QCLASS fields, with which the question section ends.
TYPE_AND_CLASS_BYTES: Final = 4

# The maximum number of cached replies. Clients can query any number of distinct names, so the cache
# needs a limit. It is cleared when the limit is reached.
CACHE_ENTRIES_MAX: Final = 8_192

# How long the cache may grow before it is cleared, which frees the replies for unused names.
# Rebuilding each reply once in this time costs little.
CACHE_S: Final = 300.0

# The limit on the estimated size of the cache, in bytes. Limiting the number of entries is not
# enough, because the cached permutations of one large TCP reply can take 1 MiB.
CACHE_BYTES_MAX: Final = 64 << 20

# The time for which a stale answer for a large service may be served, in seconds per instance. The
# time to build an answer is also proportional to the number of instances. Scaling both in the same
# way limits the fraction of CPU time that is spent on rebuilding answers.
STALE_PER_INSTANCE_S: Final = 20e-6

# A query, and the scope (namespace and grants) of its client unless that sees everything.
_Key = bytes | tuple[DnsScope, bytes]


class CachedReply:
    """The encoded orders of a reply, and the fields with which ``ReplyCache`` validates it."""

    __slots__ = (
        "_cumulative_weights", "_drawn", "_is_cheap_to_shuffle", "_reshuffle_every", "_size_limit",
        "answer", "digest", "good_until_s", "orders", "query_tail", "question", "question_end",
        "revision", "served_count", "service_revisions", "size",
    )  # fmt: skip

    def __init__(
        self,
        query: bytes,
        question: Question,
        answer: ZoneAnswer,
        size_limit: int,
        revision: int,
        service_revisions: tuple[int | None, ...],
    ) -> None:
        """Create a reply that has no order yet. ``size_limit`` is its maximum size in bytes."""
        self.question = question
        self.question_end = question.end
        # The binary fields of the query, which follow the name.
        self.query_tail = query[question.end - TYPE_AND_CLASS_BYTES :]
        self.answer = answer
        self.digest = b""  # The answer's digest, or b"" until an agent needs it.

        # The latest catalog revision at which the reply is known to be correct.
        self.revision = revision

        self.service_revisions = service_revisions
        self.good_until_s = 0.0  # Until this monotonic time, even a stale reply may be served.

        # For each order, the header without the query id, and the bytes after the question.
        self.orders: list[tuple[bytes, bytes]] = []
        self._drawn: dict[int, tuple[bytes, bytes]] = {}  # The results of ``draw``, by record
        self.served_count = 0
        self._size_limit = size_limit

        # If only a few of many records fit in the reply, sampling them is cheaper than shuffling.
        items = answer.items

        # The running total of the weights if the records are sampled, or else an empty list.
        self._cumulative_weights: list[float] = []

        is_sampled = len(items) > MANY and 2 * self._records_that_fit() < len(items)
        if is_sampled or answer.takes_one:
            self._cumulative_weights = list(itertools.accumulate(item.weight for item in items))
        self._is_cheap_to_shuffle = len(items) <= MANY or is_sampled
        self._reshuffle_every = (
            _RESHUFFLE_EVERY if self._is_cheap_to_shuffle else _RESHUFFLE_EVERY_IF_COSTLY
        )

        # ``size`` is the estimated memory of all orders, which counts toward the cache's limit.
        if len(items) < 2:
            self.size = _SMALL_REPLY_BYTES
        elif answer.takes_one:
            self.size = len(items) * _SMALL_REPLY_BYTES
        else:
            self.size = ORDERS * min(size_limit, len(items) * _RECORD_BYTES)

    def _records_that_fit(self) -> int:
        """Estimate from the size of the first record how many fit in the reply, rounding up."""
        return self._size_limit // len(self.answer.items[0].record) + 1

    def draw(self, random: Callable[[], float], recursion: int) -> tuple[bytes, bytes]:
        """Return the encoded reply with one record, which is chosen by weight."""
        totals = self._cumulative_weights
        at = bisect.bisect(totals, random() * totals[-1], hi=len(totals) - 1)
        encoded = self._drawn.get(at)
        if encoded is None:
            chosen = self.answer.items[at : at + 1]
            encoded = fit(self.question, self.answer, chosen, self._size_limit, recursion)
            self._drawn[at] = encoded
        return encoded

    @property
    def wants_order(self) -> bool:
        """True if it is time to call ``add_order``."""
        if len(self.answer.items) < 2:
            return not self.orders
        is_due = self.served_count % self._reshuffle_every == 0
        # If orders are cheap, every query adds one until the list is full.
        return is_due or (self._is_cheap_to_shuffle and len(self.orders) < ORDERS)

    def add_order(self, random: Callable[[], float], recursion: int) -> None:
        """Encode the records in a new order. If there are ``ORDERS`` already, replace one.

        ``recursion`` is the reply's RA (recursion available) flag, or 0.
        """
        items = self.answer.items
        if self._cumulative_weights:
            items = sample_first(items, self._cumulative_weights, self._records_that_fit(), random)
        elif len(items) > 1:
            items = put_in_order(items, random)

        encoded = fit(self.question, self.answer, items, self._size_limit, recursion)
        if len(self.orders) < ORDERS:
            self.orders.append(encoded)
        else:
            shuffle_count = self.served_count // self._reshuffle_every
            self.orders[shuffle_count % ORDERS] = encoded


def _key_of(data: bytes, scope: DnsScope | None) -> _Key:
    query = data[ID_BYTES:].lower()
    return query if scope is None else (scope, query)


class Stamp(msgspec.Struct, frozen=True, gc=False):
    """The state of the node when a lookup began, which later shows if its answer is outdated."""

    revision: int

    # The revision of each service that the answer depends on.
    service_revisions: tuple[int | None, ...]

    generation: int  # The number of times that `ReplyCache.forget` had been called.


class ReplyCache:
    def __init__(self, catalog: ZoneData, zone: Zone, now_s: Callable[[], float]) -> None:
        self._catalog = catalog
        self._service_revision = catalog.service_revision
        self._zone = zone
        self._now_s = now_s
        self._udp_replies: dict[_Key, CachedReply] = {}
        self._tcp_replies: dict[_Key, CachedReply] = {}
        self._bytes = 0
        self._cleared_s = now_s()
        # Incremented by `forget`, so that a lookup that used outdated grants is not cached.
        self._generation = 0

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
