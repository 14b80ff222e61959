"""Store DNS answers in the agent's cache, and build replies from them during an outage.

There are two kinds of entries:

- A copy of the node's complete answer to a question, from which the agent can build a reply of any
  size. It is refreshed in the background. The agent sends the digest of its copy with each query,
  so that the node can omit a copy that the agent already has.
- A single DNS reply, verbatim. It is stored if the node provides no copy, as for an external name.
  It serves only the same query again, and is never refreshed.

A full cache first evicts the entries that any made-up name yields (``is_disposable``), and then the
verbatim replies and the copies without records (``is_minor``).
"""

from typing import Final, NamedTuple

import msgspec

from waypost._base.os.rng import random
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.agent_wire import AgentReply
from waypost._base.protocol.native.change_counters import counter_of, stamp_of
from waypost._compat.agent.cache import DNS_TOKEN_KEY, Entry, Key
from waypost._compat.agent.lookups import Lookups, NodeSnapshot
from waypost._server.api.dns.answers import decode_copy
from waypost._server.api.dns.message import (
    AAAA,
    IN,
    NOERROR,
    NXDOMAIN,
    QUESTION_AT,
    REFUSED,
    SERVFAIL,
    SRV,
    A,
    Bad,
    Question,
    write_bad,
)

# The name of the header that has the digest of a copy. A verbatim entry has no such header.
_DIGEST: Final = b"digest"


class Query(msgspec.Struct, frozen=True, gc=False):
    data: bytes  # The message as it is sent to the node.
    question: Question
    over_tcp: bool
    account: str  # The account of the client's address (see `tenants`).


class Exchange(msgspec.Struct, frozen=True, gc=False):
    """A query, the node's response, and what the agent knew before it sent the query."""

    query: Query
    response: AgentReply
    cached: Entry | None  # The entry that the cache had for the query.
    node: NodeSnapshot


class _Keys(NamedTuple):
    """The cache keys under which the answer to a query can be stored."""

    copy: Key
    verbatim: Key


class DnsCache:
    def __init__(self, lookups: Lookups) -> None:
        self._lookups = lookups

    def find(self, query: Query) -> Entry | None:
        keys = _keys_of(query)
        return self._lookups.find(keys.copy) or self._lookups.find(keys.verbatim)

    def reply_to(self, query: Query) -> bytes:
        """Build a reply from the cache, or SERVFAIL if it has no answer."""
        data = query.data
        question = query.question
        entry = self.find(query)
        if entry is None:
            return write_bad(data, Bad(SERVFAIL, question.end, question.has_edns))
        if _DIGEST in dict(entry.headers):
            return decode_copy(entry.body).reply_to(data, question, random, over_tcp=query.over_tcp)
        return _as_reply_to(data, question, entry.body)

    def update(self, exchange: Exchange) -> bool:
        """Cache a node's response. Return False if the client should get a cached reply instead.

        The cache has a better reply than the node in three cases:

        - The node has failed (SERVFAIL).
        - The node has refused a cached name, but the refusal may be a mistake.
        - Around an outage, the node has lost data or finds no records, but the old copy has some.
        """
        response = exchange.response
        code = _code_of(response.reply)
        if code == SERVFAIL:
            return False

        keys = _keys_of(exchange.query)
        if code == REFUSED:
            is_refusal_accepted = self._handle_refusal(keys.copy, exchange.node)
            if not is_refusal_accepted:
                return False

        if not response.digest:
            # The reply is an error or comes from an upstream server, so any old copy is obsolete.
            self._lookups.cache.drop(keys.copy)

        cached = exchange.cached
        if response.copy:
            return self._store_copy(_new_copy(keys.copy, exchange), exchange)
        if cached is not None and response.digest and response.digest == digest_of(cached):
            return self._store_copy(_unchanged_copy(keys.copy, exchange, cached), exchange)

        self._store_verbatim(keys.verbatim, exchange)
        return True

    def _handle_refusal(self, copy_key: Key, node: NodeSnapshot) -> bool:
        """Revoke the copy of a refused name. Return False instead if the refusal may be a mistake.

        A node that lags, or a registry that was restored from a backup, may just lack a new grant.
        """
        cache = self._lookups.cache
        copy = cache.get(copy_key)
        if copy is None:
            return True
        if node.is_up_to_date and copy.cluster == node.cluster:
            cache.revoke([copy])
            return True

        # Mark the copy as up to date, because a refresh would only be refused again.
        copy.stamp = stamp_of(node.change_counters, copy.counters)
        return False

    def _store_copy(self, copy: Entry, exchange: Exchange) -> bool:
        """Cache a copy and return True, unless the older copy is better and is kept."""
        copy.headers = [(_DIGEST, exchange.response.digest)]

        # A refresh repeats the query once the change counters of the copy's services no longer have
        # the values in ``stamp``.
        copy.request = exchange.query.data
        copy.stamp = stamp_of(exchange.node.change_counters, copy.counters)
        return self._lookups.store_unless_worse(copy, test_if_empty=_has_no_records)

    def _store_verbatim(self, key: Key, exchange: Exchange) -> None:
        """Cache a reply for which the node has no copy. If it is an error, drop the old entry."""
        reply = exchange.response.reply
        if _code_of(reply) not in (NOERROR, NXDOMAIN):
            self._lookups.cache.drop(key)
            return

        entry = _entry_for(key, reply, exchange)
        entry.is_minor = True
        self._lookups.store(entry)


def _new_copy(key: Key, exchange: Exchange) -> Entry:
    response = exchange.response
    entry = _entry_for(key, response.copy, exchange)
    answer = decode_copy(response.copy).answer
    entry.is_minor = not answer.items
    entry.counters = tuple({counter_of(service) for service in answer.services})

    # An entry uses the cache share of its account. All programs send their queries from the same
    # address, so prefer the account of the identity that has registered the service.
    registered_by = response.owner
    if registered_by and answer.items and not entry.is_disposable:
        entry.account = registered_by
    return entry


def _unchanged_copy(key: Key, exchange: Exchange, cached: Entry) -> Entry:
    """Build the entry for a cached copy whose digest the node has confirmed."""
    entry = _entry_for(key, cached.body, exchange)
    entry.is_minor = cached.is_minor
    entry.counters = cached.counters

    # The digest omits the addresses of CNAME targets, so those may have changed. This exchange
    # must therefore not postpone the periodic refresh, which counts from ``attempted_s``.
    entry.attempted_s = cached.checked_s
    return entry


def _entry_for(key: Key, body: bytes, exchange: Exchange) -> Entry:
    token_key, subject = key
    cached = exchange.cached
    return Entry(
        token_key=token_key,
        account=exchange.query.account if cached is None else cached.account,
        subject=subject,
        body=body,
        cluster=exchange.node.cluster,
        revision=exchange.response.revision,
        is_disposable=_is_disposable(exchange.query.question, exchange.response.reply),
    )


def _has_no_records(copy: Entry) -> bool:
    return copy.is_minor  # A copy is minor exactly if it has no records.


def digest_of(entry: Entry | None) -> bytes:
    """Return the digest of a cached copy, or b"" if the entry is verbatim or None."""
    return b"" if entry is None else dict(entry.headers).get(_DIGEST, b"")


def _keys_of(query: Query) -> _Keys:
    """Return the keys for a query. Only a verbatim entry depends on the transport and on EDNS."""
    question = query.question
    subject = question.labels, question.kind, question.rr_class, question.wants_recursion
    return _Keys(
        copy=(DNS_TOKEN_KEY, wire.encode(subject)),
        verbatim=(DNS_TOKEN_KEY, wire.encode((question, query.over_tcp))),
    )


def _code_of(reply: bytes) -> int:
    """Return the response code, which is the last four bits of the header's flags."""
    return reply[3] & 0xF


def _is_disposable(question: Question, reply: bytes) -> bool:
    """Return True if a client could get any number of such replies by making up questions."""
    is_usual = question.kind in (A, AAAA, SRV) and question.rr_class == IN
    # A name whose second label is "addr" has an IP address as its first label.
    is_encoded_address = b"addr" in question.labels[1:2]
    return _code_of(reply) == NXDOMAIN or not is_usual or is_encoded_address


def _as_reply_to(data: bytes, question: Question, reply: bytes) -> bytes:
    """Give a cached reply the id and the letter case of a new query."""
    query_id = data[:2]
    rest_of_header = reply[2:QUESTION_AT]
    question_section = data[QUESTION_AT : question.end]
    return query_id + rest_of_header + question_section + reply[question.end :]
