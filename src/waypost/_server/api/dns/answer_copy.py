"""The copy of a DNS answer from which an agent builds replies during an outage.

Caching an encoded reply would not do, because a reply has no weights and may omit some records.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from waypost._server.api.dns.answers import DnsRecord, ZoneAnswer
from waypost._server.api.dns.encoding import TCP_BYTES_MAX, fit
from waypost._server.api.dns.message import NOERROR, QUESTION_AT, Question
from waypost._server.api.dns.record_order import put_in_order


class AnswerCopy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All records of an answer, with their weights."""

    answer: ZoneAnswer
    recursion: int
    """The flag RA (recursion available) of the registry node's replies, or 0."""
    targets: dict[bytes, list[bytes]] = {}
    """The records of the name that each CNAME record points to, if the node has them."""

    def reply_to(
        self, data: bytes, question: Question, random: Callable[[], float], *, over_tcp: bool
    ) -> bytes:
        """Return the reply to a query, with the records in a new weighted random order.

        ``data`` is the encoded query, and ``question`` is its parsed form.
        """
        answer = self.answer
        items = put_in_order(answer.items, random)
        alias = next((item for item in items if item.record in self.targets), None)
        if alias is not None:  # Reply with only this CNAME record and its target's records.
            items = (alias, *map(DnsRecord, self.targets[alias.record]))
            answer = ZoneAnswer(NOERROR, items)

        limit = TCP_BYTES_MAX if over_tcp else question.payload
        head, tail = fit(question, answer, items, limit, self.recursion)
        query_id = data[:2]
        question_section = data[QUESTION_AT : question.end]
        return query_id + head + question_section + tail


decode_copy: Final = msgspec.msgpack.Decoder(AnswerCopy).decode
