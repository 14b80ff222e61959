"""The copy of a DNS answer from which an agent builds replies during an outage.

A reply is no substitute. It has no weights, and may contain only some of the records.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from waypost._server.api.dns.message import NOERROR, QUESTION_AT, Question
from waypost._server.api.dns.replies import TCP_BYTES_MAX, fit, put_in_order
from waypost._server.api.dns.zone import DnsRecord, ZoneAnswer


class AnswerCopy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All records of an answer, with their weights."""

    answer: ZoneAnswer
    recursion: int
    """The RA flag of the node's replies."""
    targets: dict[bytes, list[bytes]] = {}
    """The records of the external name that each CNAME record points to, if the node has them."""

    def reply_to(
        self, data: bytes, question: Question, random: Callable[[], float], *, over_tcp: bool
    ) -> bytes:
        """Return the reply to a query, with the records in a new weighted random order."""
        answer = self.answer
        items = put_in_order(answer.items, random)
        alias = next((item for item in items if item.record in self.targets), None)
        if alias is not None:
            items = (alias, *map(DnsRecord, self.targets[alias.record]))
            answer = ZoneAnswer(NOERROR, items)

        limit = TCP_BYTES_MAX if over_tcp else question.payload
        head, tail = fit(question, answer, items, limit, self.recursion)
        return data[:2] + head + data[QUESTION_AT : question.end] + tail


decode_copy: Final = msgspec.msgpack.Decoder(AnswerCopy).decode
