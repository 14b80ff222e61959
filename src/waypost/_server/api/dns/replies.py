"""Encode, cache and shuffle DNS replies. This module does no I/O.

An *answer* is the result of a lookup in the zone, with all of its records. A *reply* is the message
for one query, which has the records that fit, in one *order*. A client's *scope* is its namespace
and its grants, or None if it sees everything.

The cache key is the lowercased query without its id, so a typical query costs one lookup, one
revision comparison and one concatenation. The reply always echoes the name with its original case.
A reply with several records is cached in several weighted random orders, which are gradually
replaced so that the first record varies.

If the answers do not all fit in a datagram, the reply has as many as fit and sets the TC flag.
Additional records are omitted without setting it (RFC 2181, section 9).

A cached reply is always current, with one exception. For a service with more than ``MANY``
instances, it may be stale by ``STALE_PER_INSTANCE_S`` per instance, because rebuilding it after
every change would saturate the node. That time begins when the reply has been built.
"""

import bisect
import itertools
import math
from collections.abc import Callable, Hashable, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from waypost._server.api.dns.message import (
    AA,
    AAAA,
    CD,
    HEADER,
    NOERROR,
    QR,
    QUESTION_AT,
    RA,
    RD,
    REFUSED,
    TC,
    A,
    Bad,
    Question,
    read_query,
    write_bad,
    write_opt,
)
from waypost._server.api.dns.zone import DnsRecord, LargeAnswer, Zone, ZoneAnswer, ZoneData
from waypost._server.registry.auth.needs import NEEDS_MAX
from waypost._server.registry.namespaces import DnsScope
from waypost._server.runtime.chunking import Steps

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
ORDERS: Final = 16
"""The number of different record orders to cache for each reply.

More orders spread the traffic more evenly across instances but use more memory.
"""
_RESHUFFLE_EVERY: Final = 8
"""The number of times a cached reply is served before one of its record orders is replaced.

Shuffling on every query would be too slow. The value must be a power of two, because a bit mask is
derived from it.
"""
_RESHUFFLE_EVERY_IF_COSTLY: Final = 64
"""The number of times a large cached reply is served between shuffles.

Large replies take longer to shuffle, so they are shuffled less often. The value must be a power of
two, because a bit mask is derived from it.
"""
MANY: Final = 256
"""The instance count above which an answer is too expensive to rebuild on every change."""
STALE_PER_INSTANCE_S: Final = 20e-6
"""The time for which a stale answer for a large service may be served, in seconds per instance.

The time to build an answer is also proportional to the number of instances. Scaling both in the
same way limits the fraction of CPU time that is spent on rebuilding answers.
"""
TCP_BYTES_MAX: Final = 65_535
"""The maximum size of a DNS message over TCP. The length prefix is a 16-bit integer."""
_SMALL_REPLY_BYTES: Final = 512
"""The estimated size of a cached reply with at most one record."""
_RECORD_BYTES: Final = 80
"""The estimated size of one record in a cached reply."""
_ID_BYTES: Final = 2
"""The size of the query id, with which every message starts."""
_TYPE_AND_CLASS: Final = 4
"""The size of the QTYPE and QCLASS fields, with which the question section ends."""
_ALIAS_DATA_AT: Final = 12
"""The offset of the target name in an encoded CNAME record.

The target follows the compressed owner name, the type, the class, the TTL and the data length.
"""


_Key = bytes | tuple[DnsScope, bytes]
"""A lowercase query without its id, and the scope of its client if it has one."""


def _key_of(data: bytes, scope: DnsScope | None) -> _Key:
    query = data[_ID_BYTES:].lower()
    return query if scope is None else (scope, query)


class _CachedReply:
    """A cached reply, with the state needed to validate and reshuffle it.

    The reply is current if ``revision`` is the catalog's revision. If the catalog has changed, the
    reply is still current if its services have the same ``revisions``. Otherwise it is stale, and
    is only served until ``good_until_s``.

    Queries get the entries of ``orders`` in rotation, and one entry is replaced now and then.
    """

    __slots__ = (
        "answer", "cumulative", "digest", "end", "good_until_s", "is_cheap", "limit", "mask",
        "orders", "question", "rest", "revision", "revisions", "size", "turn",
    )  # fmt: skip

    def __init__(
        self, question: Question, answer: ZoneAnswer, rest: bytes, limit: int, revision: int
    ) -> None:
        self.question = question
        self.answer = answer
        self.digest = b""
        """The answer's digest, or b"" until an agent needs it."""
        self.rest = rest
        """The bytes of the query from the QTYPE field onward.

        The cache key is the lowercased query, and lowercasing can make different binary fields look
        equal. These bytes must therefore be compared separately.
        """
        self.limit = limit
        """The maximum size of the reply, in bytes."""
        self.revision = revision
        """The latest revision at which the reply is known to be correct."""
        self.revisions: tuple[int | None, ...] = ()
        """The revision of each service that the answer depends on."""
        self.good_until_s = 0.0
        """The monotonic time until which the reply may be served even if it is stale."""
        self.end = question.end
        """The offset at which the question section ends."""
        self.orders: list[tuple[bytes, bytes]] = []
        """The encoded reply for each permutation of the records.

        Each entry holds the header without the query id, and the bytes that follow the question.
        """
        self.turn = 0
        """The number of times that the reply has been served."""

        items = answer.items
        # The estimate is rounded up, and assumes that all records have the size of the first.
        records_that_fit = limit // len(items[0].record) + 1 if items else 0
        self.cumulative: list[float] = []
        """The running total of the weights, if sampling is cheaper than shuffling all records."""
        if len(items) > MANY and 2 * records_that_fit < len(items):
            self.cumulative = list(itertools.accumulate(item.weight for item in items))
        self.is_cheap = len(items) <= MANY or bool(self.cumulative)
        """True if generating another permutation of the records is inexpensive."""
        reshuffle_every = _RESHUFFLE_EVERY if self.is_cheap else _RESHUFFLE_EVERY_IF_COSTLY
        self.mask = reshuffle_every - 1
        """The bits of ``turn`` that are all zero when the next shuffle is due."""

        # ``size`` is the estimated memory of all orders, which counts toward ``CACHE_BYTES_MAX``.
        if len(items) < 2:
            self.size = _SMALL_REPLY_BYTES
        else:
            self.size = ORDERS * min(limit, len(items) * _RECORD_BYTES)

    @property
    def wants_order(self) -> bool:
        """True if a new permutation of the records should be generated for this reply."""
        if len(self.answer.items) < 2:
            return not self.orders
        is_due = (self.turn & self.mask) == 0
        # If orders are cheap, every query adds one until the list is full.
        return is_due or (self.is_cheap and len(self.orders) < ORDERS)


class Alias(msgspec.Struct, frozen=True, gc=False):
    """A CNAME answer whose external target must be resolved upstream."""

    question: Question
    record: bytes
    answer: ZoneAnswer
    """The answer from which ``record`` was chosen."""

    @property
    def target(self) -> bytes:
        """The CNAME's target name in wire format."""
        return self.record[_ALIAS_DATA_AT:]


Reply = bytes | Question | Alias | None
"""An encoded reply, a name to resolve upstream, or None if the message should be ignored."""


class LargeQuery(msgspec.Struct, frozen=True, gc=False):
    """A query whose reply is not cached, and takes too long to build in one step."""

    data: bytes
    question: Question
    over_tcp: bool
    scope: DnsScope | None

    @property
    def key(self) -> Hashable:
        """A value that is equal for the queries that have the same answer."""
        return self.question.labels, self.question.kind, self.scope


class DatedAnswer(NamedTuple):
    """An answer, and the state of the node when the lookup began."""

    answer: ZoneAnswer
    revision: int
    service_revisions: tuple[int | None, ...]
    generation: int
    """The number of times that ``Replies.forget`` had been called."""


class Replies:
    """Builds and caches the DNS replies of one node."""

    def __init__(
        self,
        known: ZoneData,
        zone: Zone,
        random: Callable[[], float],
        now_s: Callable[[], float],
        *,
        forwards: bool = False,
        on_unknown: Callable[[tuple[str, ...]], None] = lambda _: None,
        lookups: dict[tuple[str, ...], str] | None = None,
    ) -> None:
        """Create an empty cache. ``random`` must return numbers in the range [0, 1).

        ``forwards`` is True if the node has upstream servers for external names.

        One DNS name can mean several services. If none of them is registered, ``on_unknown`` is
        called with their names. If the answer is not NXDOMAIN, the names become a key of
        ``lookups``, whose value is the client's namespace.
        """
        self._lookups = {} if lookups is None else lookups
        self._on_unknown = on_unknown
        self._now_s = now_s
        self._known = known
        self._zone = zone
        self._own_domains = zone.names.ends
        """The registry's domains in wire format."""
        self._service_revision = known.service_revision
        self._random = random
        self.recursion = RA if forwards else 0
        """The RA flag of all replies."""
        self._forwards = forwards
        self._cache: tuple[dict[_Key, _CachedReply], dict[_Key, _CachedReply]] = ({}, {})
        """The replies for UDP and for TCP, so ``over_tcp`` is the index."""
        self._cache_bytes = 0
        self._cleared_s = now_s()
        self._generation = 0
        """Incremented by ``forget``, so that a lookup that used outdated grants is not cached."""

    def reply(
        self, data: bytes, over_tcp: bool = False, scope: DnsScope | None = None
    ) -> Reply | LargeQuery:
        """Return the encoded reply to a query, or None if the message should be ignored.

        If the result is a ``Question``, the caller must forward the query upstream. If the result
        is an ``Alias``, the caller must resolve the alias target and then call ``with_alias``. If
        the result is a ``LargeQuery``, the caller must call ``look_up`` and ``reply_with``.
        """
        if (cached := self._find(data, over_tcp, scope)) is not None:
            if cached.answer.services not in self._lookups:
                self._record_lookup(cached.answer, scope)
            return self._serve(data, cached)

        question = read_query(data)
        if question is None:
            return None
        if isinstance(question, Bad):
            return write_bad(data, question)

        answer = self._zone.answer(question, scope)
        if answer is None:  # The name is outside the zone.
            return question
        self._record_lookup(answer, scope)

        if isinstance(answer, LargeAnswer):
            return LargeQuery(data, question, over_tcp, scope)
        revision, service_revisions, generation = self._state_of(answer.services)
        dated = DatedAnswer(answer, revision, service_revisions, generation)
        return self._build_reply(data, question, over_tcp, scope, dated)

    def _record_lookup(self, answer: ZoneAnswer | LargeAnswer, scope: DnsScope | None) -> None:
        """Record that a client has looked up the services of an answer."""
        is_positive = isinstance(answer, LargeAnswer) or not answer.is_negative
        # The dict may grow to one entry above the limit. ``Needs`` then sees that lookups may be
        # missing, and counts all services as used.
        if is_positive and len(self._lookups) <= NEEDS_MAX:
            self._lookups[answer.services] = "" if scope is None else scope.namespace

    def look_up(self, query: LargeQuery) -> Steps[DatedAnswer]:
        """Look up the answer in steps, between which the catalog may change."""
        answer = self._zone.answer(query.question, query.scope)
        assert answer is not None, "The name of a service is inside the zone."

        # Read the state first, so that a change during the steps makes the answer stale.
        revision, service_revisions, generation = self._state_of(answer.services)
        if isinstance(answer, LargeAnswer):
            answer = yield from answer.steps
            yield
        return DatedAnswer(answer, revision, service_revisions, generation)

    def cached_reply(self, query: LargeQuery) -> bytes | None:
        """Return the reply to a query if it has been cached meanwhile."""
        cached = self._find(query.data, query.over_tcp, query.scope)
        return None if cached is None else self._serve(query.data, cached)

    def reply_with(self, query: LargeQuery, answer: DatedAnswer) -> bytes | Alias:
        """Return the reply to a query, given the answer for any query with the same key."""
        return self._build_reply(query.data, query.question, query.over_tcp, query.scope, answer)

    def _state_of(self, services: tuple[str, ...]) -> tuple[int, tuple[int | None, ...], int]:
        """Return the catalog's revision, each service's revision, and the cache's generation."""
        service_revisions = tuple(map(self._service_revision, services))
        return self._known.revision, service_revisions, self._generation

    def _find(self, data: bytes, over_tcp: bool, scope: DnsScope | None) -> _CachedReply | None:
        """Return the cached reply to a query if it may be served."""
        cached = self._cache[over_tcp].get(_key_of(data, scope))
        if cached is None:
            return None

        is_current = cached.revision == self._known.revision
        if not is_current and not self._revalidate(cached):
            return None
        # A node whose data has become too old must answer SERVFAIL instead of a cached NXDOMAIN.
        if cached.answer.is_negative and not self._zone.may_deny:
            return None

        is_same_query = data[cached.end - _TYPE_AND_CLASS :] == cached.rest
        return cached if is_same_query else None

    def source_of(
        self, data: bytes, over_tcp: bool, scope: DnsScope | None
    ) -> tuple[ZoneAnswer, bytes] | None:
        """Return the answer and its digest for a query that ``reply`` has just answered."""
        cached = self._cache[over_tcp].get(_key_of(data, scope))
        if cached is None:
            return None
        cached.digest = cached.digest or digest_of(cached.answer)
        return cached.answer, cached.digest

    def expire(self) -> None:
        """Clear the cache if it has grown for ``CACHE_S``."""
        if self._now_s() - self._cleared_s > CACHE_S:
            self._clear()

    def forget(self) -> None:
        """Clear the cache, and keep the answers of unfinished lookups out of it."""
        self._generation += 1
        self._clear()

    def _clear(self) -> None:
        for replies in self._cache:
            replies.clear()
        self._cache_bytes = 0
        self._cleared_s = self._now_s()

    def refuse(self, data: bytes, question: Question, code: int = REFUSED) -> bytes:
        """Return an error reply without records."""
        return self._render(data, question, ZoneAnswer(code, is_ours=False))

    def _serve(self, data: bytes, cached: _CachedReply) -> bytes:
        """Return the cached reply to a query, using the next permutation of its records."""
        is_unknown_service = cached.answer.services and not cached.answer.considered
        if is_unknown_service:
            self._on_unknown(cached.answer.services)

        cached.turn += 1
        if cached.wants_order:
            self._reshuffle(cached)
        orders = cached.orders
        head, tail = orders[cached.turn % len(orders)]
        return data[:_ID_BYTES] + head + data[QUESTION_AT : cached.end] + tail

    def with_alias(
        self,
        data: bytes,
        alias: Alias,
        records: Sequence[bytes],
        *,
        over_tcp: bool,
        is_cut: bool = False,
    ) -> bytes:
        """Return a reply with the CNAME followed by the records of its target."""
        items = tuple(map(DnsRecord, (alias.record, *records)))
        answer = ZoneAnswer(NOERROR, items, is_cut=is_cut)
        return self._render(data, alias.question, answer, over_tcp=over_tcp)

    def _revalidate(self, cached: _CachedReply) -> bool:
        """Return True if a cached reply is still correct, or is stale but may still be served.

        A correct reply gets the current revision, so that the next query can skip this check.
        """
        answer = cached.answer
        if answer.depends_on_all:
            return False

        if cached.revisions != tuple(map(self._service_revision, answer.services)):
            return self._now_s() < cached.good_until_s

        cached.revision = self._known.revision
        return True

    def _build_reply(
        self,
        data: bytes,
        question: Question,
        over_tcp: bool,
        scope: DnsScope | None,
        dated: DatedAnswer,
    ) -> bytes | Alias:
        """Encode and cache the reply, or return an ``Alias`` if it needs an upstream query."""
        answer = dated.answer
        if not answer.is_ours:  # The answer is REFUSED or SERVFAIL, which is never cached.
            return self._render(data, question, answer)

        # The client wants an address, but the answer has CNAME records. Choose one of them. If its
        # target is external, the upstream servers can supply the address.
        if answer.takes_one and self._forwards and question.kind in (A, AAAA):
            chosen = put_in_order(answer.items, self._random)[0]
            alias = Alias(question, chosen.record, answer)
            if question.wants_recursion and not alias.target.endswith(self._own_domains):
                return alias

        limit = TCP_BYTES_MAX if over_tcp else question.payload
        rest = data[question.end - _TYPE_AND_CLASS :]
        cached = _CachedReply(question, answer, rest, limit, dated.revision)
        cached.revisions = dated.service_revisions
        if answer.considered > MANY:
            cached.good_until_s = self._now_s() + answer.considered * STALE_PER_INSTANCE_S
        self._reshuffle(cached)

        if dated.generation == self._generation:
            self._store(_key_of(data, scope), cached, over_tcp)
        return self._serve(data, cached)

    def _store(self, key: _Key, cached: _CachedReply, over_tcp: bool) -> None:
        replaced = self._cache[over_tcp].pop(key, None)
        if replaced is not None:
            self._cache_bytes -= replaced.size

        entry_count = sum(map(len, self._cache))
        if entry_count >= CACHE_ENTRIES_MAX or self._cache_bytes + cached.size > CACHE_BYTES_MAX:
            self._clear()

        self._cache[over_tcp][key] = cached
        self._cache_bytes += cached.size

    def _reshuffle(self, cached: _CachedReply) -> None:
        """Shuffle the records and cache the result.

        If ``ORDERS`` permutations are already cached, replace the oldest one.
        """
        items = cached.answer.items
        if cached.cumulative:
            count = cached.limit // len(items[0].record) + 1
            sampled = sample_first(items, cached.cumulative, count, self._random)
        elif len(items) > 1:
            sampled = put_in_order(items, self._random)
        else:
            sampled = items

        encoded = fit(cached.question, cached.answer, sampled, cached.limit, self.recursion)
        if len(cached.orders) < ORDERS:
            cached.orders.append(encoded)
        else:
            shuffle_count = cached.turn // (cached.mask + 1)
            cached.orders[shuffle_count % ORDERS] = encoded

    def _render(
        self, data: bytes, question: Question, answer: ZoneAnswer, *, over_tcp: bool = False
    ) -> bytes:
        """Encode a reply without shuffling or caching it."""
        limit = TCP_BYTES_MAX if over_tcp else question.payload
        head, tail = fit(question, answer, answer.items, limit, self.recursion)
        return data[:_ID_BYTES] + head + data[QUESTION_AT : question.end] + tail


def fit(
    question: Question, answer: ZoneAnswer, items: Sequence[DnsRecord], limit: int, recursion: int
) -> tuple[bytes, bytes]:
    """Encode as much of an answer as fits in a reply of ``limit`` bytes.

    ``items`` are the answer's records in the order to send. ``recursion`` is the RA flag, or 0.
    Return the header without the query id, and the bytes that follow the question section.
    """
    opt = write_opt(NOERROR) if question.has_edns else b""
    room = limit - question.end - len(opt)
    if answer.takes_one:
        items = items[:1]

    records: list[bytes] = []
    for item in items:
        room -= len(item.record)
        if room < 0:
            break
        records.append(item.record)

    flags = QR | (question.flags & (RD | CD)) | recursion | answer.code
    if answer.is_ours:
        flags |= AA

    extras = dict[bytes, None]()  # An ordered set of the additional records.
    records_needed = 1 if answer.takes_one else len(answer.items)
    if answer.is_cut or len(records) < records_needed:
        flags |= TC
    else:
        for extra in (*answer.extras, *(item.extra for item in items)):
            if extra and extra not in extras:
                room -= len(extra)
                if room < 0:
                    break
                extras[extra] = None

    authority = answer.authority if len(answer.authority) <= room else b""
    authority_count = 1 if authority else 0
    extra_count = len(extras) + 1 if opt else len(extras)
    question_count = 1
    header = HEADER.pack(0, flags, question_count, len(records), authority_count, extra_count)
    head = header[_ID_BYTES:]  # Remove the placeholder for the query id.
    return head, b"".join([*records, authority, *extras, opt])


def digest_of(answer: ZoneAnswer) -> bytes:
    """Return a hash of an answer, by which a node recognizes an agent's copy."""
    return blake2b(msgspec.msgpack.encode(answer), digest_size=16).digest()


def put_in_order(items: Sequence[DnsRecord], random: Callable[[], float]) -> tuple[DnsRecord, ...]:
    """Return a weighted random permutation of the records.

    Each record gets an exponentially distributed key with its weight as the rate, and the records
    are sorted by key (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
    """
    keyed = [(-math.log(1.0 - random()) / item.weight, at) for at, item in enumerate(items)]
    keyed.sort()
    return tuple(items[at] for _, at in keyed)


def sample_first(
    items: Sequence[DnsRecord],
    cumulative: Sequence[float],
    count: int,
    random: Callable[[], float],
) -> tuple[DnsRecord, ...]:
    """Return up to ``count`` records from the start of a weighted random permutation.

    This avoids shuffling a long list. Records are sampled by weight and duplicates are skipped,
    which gives the same distribution as ``put_in_order``. ``cumulative`` is the running total of
    the records' weights.
    """
    sampled: dict[int, None] = {}
    last = len(items) - 1
    for _ in range(2 * count):  # Allow for duplicates, but bound the work.
        point = random() * cumulative[-1]
        at = min(bisect.bisect(cumulative, point), last)
        sampled[at] = None
        if len(sampled) == count:
            break
    return tuple(items[at] for at in sampled)
