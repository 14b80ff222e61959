"""Turn a DNS query into its reply, from the cache if possible."""

from collections.abc import Callable, Hashable, Sequence
from typing import Final, NamedTuple

import msgspec

from waypost._server.api.dns.answers import (
    ID_BYTES,
    MANY,
    TCP_BYTES_MAX,
    DnsRecord,
    LargeAnswer,
    ZoneAnswer,
    digest_of,
    fit,
)
from waypost._server.api.dns.message import (
    AAAA,
    CNAME,
    NOERROR,
    QUESTION_AT,
    RA,
    REFUSED,
    TO_QUESTION,
    A,
    Bad,
    Labels,
    Question,
    read_query,
    write_bad,
)
from waypost._server.api.dns.reply_cache import STALE_PER_INSTANCE_S, CachedReply, ReplyCache, Stamp
from waypost._server.api.dns.zone import Zone, ZoneData
from waypost._server.registry.auth.needs import NEEDS_MAX
from waypost._server.registry.namespaces import DnsScope
from waypost._server.runtime.chunking import Steps

Services = tuple[str, ...]  # The services that one DNS name can mean.

_ALIAS_START: Final = TO_QUESTION + CNAME.to_bytes(2)

# The offset of the target name in an encoded CNAME record. It follows the compressed owner name,
# the type, the class, the TTL and the data length.
_ALIAS_DATA_AT: Final = 12


class LookupLog:
    """Records which services DNS clients look up, for the node's diagnostics.

    One DNS name can mean several services. For example, "v2.orders.service.waypost" means the
    service "v2.orders", or "orders" with the tag "v2". A lookup is recorded with all of them.
    """

    def __init__(
        self,
        found: dict[Services, str] | None = None,
        on_unknown: Callable[[Services], None] = lambda _: None,
    ) -> None:
        # The client's namespace for each successful lookup. `SeenClients` shares the dict, and
        # empties it now and then, in order to tell operators which grants the DNS clients need.
        self.found = {} if found is None else found
        self.on_unknown = on_unknown  # Called if a query finds no registered service.

    def record(self, answer: ZoneAnswer | LargeAnswer, scope: DnsScope | None) -> None:
        """Record that a client has looked up the services of an answer, unless it is NXDOMAIN."""
        is_positive = isinstance(answer, LargeAnswer) or not answer.is_negative
        # The dict deliberately grows to one entry above the limit. That tells its reader that some
        # lookups may be missing.
        if is_positive and len(self.found) <= NEEDS_MAX:
            self.found[answer.services] = "" if scope is None else scope.namespace


class Alias(msgspec.Struct, frozen=True, gc=False):
    """A CNAME record that answers a query for addresses, and needs the records of its target."""

    question: Question
    record: bytes
    answer: ZoneAnswer  # The answer from which `record` was chosen.
    scope: DnsScope | None

    @property
    def target(self) -> bytes:
        """The CNAME's target name in wire format."""
        return self.record[_ALIAS_DATA_AT:]

    @property
    def ttl_s(self) -> int:
        return int.from_bytes(self.record[_ALIAS_DATA_AT - 6 : _ALIAS_DATA_AT - 2])

    @property
    def labels(self) -> Labels:
        labels: list[bytes] = []
        rest = self.target
        while length := rest[0]:
            labels.append(rest[1 : 1 + length])
            rest = rest[1 + length :]
        return tuple(labels)


# The encoded reply, a name to resolve first, or None if the query should be ignored.
QueryResult = bytes | Question | Alias | None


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
    stamp: Stamp


class Replies:
    """Builds and caches the DNS replies of one node.

    Every query goes to ``reply``, which usually returns the encoded reply. Otherwise, its result
    tells the caller what to do:

    - None: ignore the message.
    - ``Question``: forward the query to an upstream server.
    - ``Alias``: resolve the target, and then call ``finish_alias``.
    - ``LargeQuery``: run the steps of ``look_up_large``, and then call ``finish_large_query``.
    """

    def __init__(
        self,
        catalog: ZoneData,
        zone: Zone,
        random: Callable[[], float],
        now_s: Callable[[], float],
        *,
        forwards: bool = False,
        lookup_log: LookupLog | None = None,
    ) -> None:
        """Create an empty cache. ``random`` must return numbers in the range [0, 1).

        ``forwards`` is True if the node has upstream servers for external names.
        """
        self._lookup_log = lookup_log or LookupLog()
        self._now_s = now_s
        self._zone = zone
        self._random = random

        # The RA (recursion available) flag of all replies, or 0.
        self.recursion = RA if forwards else 0

        self.cache = ReplyCache(catalog, zone, now_s)

    def reply(
        self, data: bytes, over_tcp: bool = False, scope: DnsScope | None = None
    ) -> QueryResult | LargeQuery:
        """Return the encoded reply to a query, or one of the other results listed above."""
        cached = self.cache.find(data, over_tcp, scope)
        if cached is not None:
            if cached.answer.services not in self._lookup_log.found:
                self._lookup_log.record(cached.answer, scope)
            return self._encode_cached(data, cached, scope)

        question = read_query(data)
        if question is None:
            return None
        if isinstance(question, Bad):
            return write_bad(data, question)

        answer = self._zone.answer(question, scope)
        if answer is None:  # The name is outside the zone.
            return question
        self._lookup_log.record(answer, scope)

        if isinstance(answer, LargeAnswer):
            return LargeQuery(data, question, over_tcp, scope)
        dated = DatedAnswer(answer, self.cache.stamp(answer.services))
        return self._build_reply(data, question, over_tcp, scope, dated)

    def answer_of(
        self, data: bytes, over_tcp: bool, scope: DnsScope | None
    ) -> tuple[ZoneAnswer, bytes] | None:
        """Return the answer and its digest for a query that ``reply`` has just answered."""
        cached = self.cache.peek(data, over_tcp, scope)
        if cached is None:
            return None
        cached.digest = cached.digest or digest_of(cached.answer)
        return cached.answer, cached.digest

    def services_of(self, data: bytes, over_tcp: bool, scope: DnsScope | None) -> tuple[str, ...]:
        """Return the services behind a query that ``reply`` has just answered."""
        cached = self.cache.peek(data, over_tcp, scope)
        return () if cached is None else cached.answer.services

    def refuse_any(self, data: bytes) -> bytes | None:
        """Return a reply that depends only on the query, or None to ignore the message."""
        question = read_query(data)
        if question is None:
            return None
        if isinstance(question, Bad):
            return write_bad(data, question)
        return self.refuse(data, question)

    def refuse(self, data: bytes, question: Question, code: int = REFUSED) -> bytes:
        """Return an error reply without records."""
        return self._encode_uncached(data, question, ZoneAnswer(code, is_ours=False))

    # Queries for large services

    def look_up_large(self, query: LargeQuery) -> Steps[DatedAnswer]:
        """Look up the answer in steps, between which the catalog may change."""
        answer = self._zone.answer(query.question, query.scope)
        assert answer is not None, "The name of a service is inside the zone."

        # Take the stamp first, so that a change during the steps makes the answer stale.
        stamp = self.cache.stamp(answer.services)
        if isinstance(answer, LargeAnswer):
            answer = yield from answer.steps
            yield  # Let the caller pause before it encodes the reply.
        return DatedAnswer(answer, stamp)

    def cached_large_reply(self, query: LargeQuery) -> bytes | Alias | None:
        """Return the reply to a query if it has been cached meanwhile."""
        cached = self.cache.find(query.data, query.over_tcp, query.scope)
        return None if cached is None else self._encode_cached(query.data, cached, query.scope)

    def finish_large_query(self, query: LargeQuery, answer: DatedAnswer) -> bytes | Alias:
        """Return the reply to a query, given the answer for any query with the same key."""
        return self._build_reply(query.data, query.question, query.over_tcp, query.scope, answer)

    # Aliases

    def is_internal(self, alias: Alias) -> bool:
        """Return True if the target of an alias is in the registry's domains."""
        return self._zone.names.count_domain_labels(alias.labels) > 0

    def finish_alias(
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
        return self._encode_uncached(data, alias.question, answer, over_tcp=over_tcp)

    # Encoding

    def _build_reply(
        self,
        data: bytes,
        question: Question,
        over_tcp: bool,
        scope: DnsScope | None,
        dated: DatedAnswer,
    ) -> bytes | Alias:
        """Encode and cache the reply, or return an ``Alias`` if it must be completed."""
        answer = dated.answer
        if not answer.is_ours:  # The answer is REFUSED or SERVFAIL, which is never cached.
            return self._encode_uncached(data, question, answer)

        limit = TCP_BYTES_MAX if over_tcp else question.payload
        stamp = dated.stamp
        cached = CachedReply(data, question, answer, limit, stamp.revision, stamp.service_revisions)
        if answer.considered > MANY:
            # An answer from many instances is costly to rebuild, so it may be served stale briefly.
            cached.good_until_s = self._now_s() + answer.considered * STALE_PER_INSTANCE_S
        if not answer.takes_one:
            cached.add_order(self._random, self.recursion)

        self.cache.store(data, over_tcp, scope, cached, stamp)
        return self._encode_cached(data, cached, scope)

    def _encode_cached(
        self, data: bytes, cached: CachedReply, scope: DnsScope | None
    ) -> bytes | Alias:
        """Return the cached reply to a query, using the next permutation of its records."""
        # The query was about a service, but the lookup found no instance to examine.
        is_unknown_service = cached.answer.services and not cached.answer.considered
        if is_unknown_service:
            self._lookup_log.on_unknown(cached.answer.services)

        if cached.answer.takes_one:
            head, tail = cached.draw(self._random, self.recursion)
            # The reply may have no record, because a very long name may not fit.
            if tail.startswith(_ALIAS_START) and (alias := self._alias_in(tail, cached, scope)):
                return alias
        else:
            cached.served_count += 1
            if cached.wants_order:
                cached.add_order(self._random, self.recursion)
            orders = cached.orders
            head, tail = orders[cached.served_count % len(orders)]

        # The id and the question come from this query, which preserves the case of its name.
        return data[:ID_BYTES] + head + data[QUESTION_AT : cached.question_end] + tail

    def _alias_in(self, tail: bytes, cached: CachedReply, scope: DnsScope | None) -> Alias | None:
        """Return the CNAME record with which ``tail`` begins, if it must be completed."""
        question = cached.question
        if question.kind not in (A, AAAA):
            return None

        target_bytes = int.from_bytes(tail[_ALIAS_DATA_AT - 2 : _ALIAS_DATA_AT])
        alias = Alias(question, tail[: _ALIAS_DATA_AT + target_bytes], cached.answer, scope)
        # A resolver that asks for no recursion looks up external names itself.
        return alias if question.wants_recursion or self.is_internal(alias) else None

    def _encode_uncached(
        self, data: bytes, question: Question, answer: ZoneAnswer, *, over_tcp: bool = False
    ) -> bytes:
        """Encode a reply without shuffling or caching it."""
        limit = TCP_BYTES_MAX if over_tcp else question.payload
        head, tail = fit(question, answer, answer.items, limit, self.recursion)
        return data[:ID_BYTES] + head + data[QUESTION_AT : question.end] + tail
