"""One cached DNS reply, which is kept in several orders of its records.

Most clients use the first record of a reply, so the order must vary. Shuffling and encoding for
every query would be too slow. Up to ``ORDERS`` encoded orders are therefore served in rotation, and
one of them is replaced now and then.
"""

import itertools
from collections.abc import Callable
from typing import Final

from waypost._server.api.dns.answers import MANY, ZoneAnswer
from waypost._server.api.dns.encoding import fit
from waypost._server.api.dns.message import Question
from waypost._server.api.dns.record_order import put_in_order, sample_first

ORDERS: Final = 16
"""The number of different record orders to cache for each reply.

More orders spread the traffic more evenly across instances but use more memory.
"""
_RESHUFFLE_EVERY: Final = 8
"""The number of times a cached reply is served before one of its record orders is replaced."""
_RESHUFFLE_EVERY_IF_COSTLY: Final = 64
"""The number of times a reply that is slow to shuffle is served before an order is replaced."""
_SMALL_REPLY_BYTES: Final = 512
"""The estimated size of a cached reply with at most one record."""
_RECORD_BYTES: Final = 80
"""The estimated size of one record in a cached reply."""
TYPE_AND_CLASS_BYTES: Final = 4
"""The size of the QTYPE and QCLASS fields, with which the question section ends."""


class CachedReply:
    """The encoded orders of a reply, and the fields with which ``ReplyCache`` validates it."""

    __slots__ = (
        "_cumulative_weights", "_is_cheap_to_shuffle", "_reshuffle_every", "_size_limit", "answer",
        "digest", "good_until_s", "orders", "query_tail", "question", "question_end", "revision",
        "served_count", "service_revisions", "size",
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
        self.query_tail = query[question.end - TYPE_AND_CLASS_BYTES :]
        """The binary fields of the query, which follow the name."""
        self.answer = answer
        self.digest = b""
        """The answer's digest, or b"" until an agent needs it."""

        self.revision = revision
        """The latest catalog revision at which the reply is known to be correct."""
        self.service_revisions = service_revisions
        """The revision of each service that the answer depends on."""
        self.good_until_s = 0.0
        """The monotonic time until which the reply may be served even if it is stale."""

        self.orders: list[tuple[bytes, bytes]] = []
        """For each order, the header without the query id, and the bytes after the question."""
        self.served_count = 0
        self._size_limit = size_limit

        # If only a few of many records fit in the reply, sampling them is cheaper than shuffling.
        items = answer.items
        self._cumulative_weights: list[float] = []
        """The running total of the weights if the records are sampled, or else an empty list."""
        is_sampled = len(items) > MANY and 2 * self._records_that_fit() < len(items)
        if is_sampled:
            self._cumulative_weights = list(itertools.accumulate(item.weight for item in items))
        self._is_cheap_to_shuffle = len(items) <= MANY or is_sampled
        self._reshuffle_every = (
            _RESHUFFLE_EVERY if self._is_cheap_to_shuffle else _RESHUFFLE_EVERY_IF_COSTLY
        )

        # ``size`` is the estimated memory of all orders, which counts toward the cache's limit.
        if len(items) < 2:
            self.size = _SMALL_REPLY_BYTES
        else:
            self.size = ORDERS * min(size_limit, len(items) * _RECORD_BYTES)

    def _records_that_fit(self) -> int:
        """Estimate from the size of the first record how many fit in the reply, rounding up."""
        return self._size_limit // len(self.answer.items[0].record) + 1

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
