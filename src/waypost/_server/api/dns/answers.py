"""The answers of the zone, and how a reply is made of one: order the records, then fit them.

If the records do not all fit, the reply has as many as fit and sets the truncation (TC) flag.
Additional records are omitted without setting it (RFC 2181, section 9).
"""

import bisect
import math
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from waypost._server.api.dns.message import (
    AA,
    CD,
    HEADER,
    NOERROR,
    NXDOMAIN,
    QR,
    QUESTION_AT,
    RD,
    TC,
    Question,
    write_opt,
)
from waypost._server.runtime.chunking import Steps

# Above this many instances, an answer is too expensive to rebuild on every change.
MANY: Final = 256

# The maximum size of a DNS message over TCP. The length prefix is a 16-bit integer.
TCP_BYTES_MAX: Final = 65_535

ID_BYTES: Final = 2  # The size of the query id, with which every message starts.


class DnsRecord(msgspec.Struct, frozen=True, gc=False):
    """An encoded answer record, with its additional record and its weight for shuffling."""

    record: bytes
    extra: bytes = b""
    weight: float = 1


class ZoneAnswer(msgspec.Struct, frozen=True, gc=False):
    code: int
    items: tuple[DnsRecord, ...] = ()
    authority: bytes = b""  # The encoded SOA record of an answer without records, or b"".

    # The services that the answer depends on. A change to any of them invalidates the answer.
    services: tuple[str, ...] = ()

    depends_on_all: bool = False  # True if any catalog change invalidates the answer.

    # True if only one of the records may be sent. This applies to `NAME.pick`, and to CNAME
    # records, of which a name can have only one (RFC 2181, section 10.1).
    takes_one: bool = False

    # Additional records to include regardless of which items are sent.
    extras: tuple[bytes, ...] = ()

    # True if the answer is authoritative. REFUSED and SERVFAIL answers are not.
    is_ours: bool = True

    is_cut: bool = False  # True if the answer is incomplete, so the reply must set the TC flag.
    considered: int = 0  # The number of instances examined to build the answer.

    @property
    def is_negative(self) -> bool:
        return self.code == NXDOMAIN


class LargeAnswer(msgspec.Struct, frozen=True):
    """The answer for a large service, which the caller must build by running ``steps``."""

    services: tuple[str, ...]
    steps: Steps[ZoneAnswer]


def digest_of(answer: ZoneAnswer, target_records: Sequence[bytes] = ()) -> bytes:
    """Return a hash of an answer, by which a node recognizes an agent's copy."""
    encoded = msgspec.msgpack.encode(answer) + b"".join(target_records)
    return blake2b(encoded, digest_size=16).digest()


def fit(
    question: Question, answer: ZoneAnswer, items: Sequence[DnsRecord], limit: int, recursion: int
) -> tuple[bytes, bytes]:
    """Encode as much of an answer as fits in a reply of ``limit`` bytes.

    ``items`` are the answer's records in the order to send, or only a sample of them if they cannot
    all fit. ``recursion`` is the RA flag, or 0.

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

    # The reply repeats the RD and CD flags of the query.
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
    head = header[ID_BYTES:]  # Remove the placeholder for the query id.
    return head, b"".join([*records, authority, *extras, opt])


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


class AnswerCopy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All records of an answer, from which an agent builds replies during an outage.

    Caching an encoded reply would not do, because a reply has no weights and may omit some records.
    """

    answer: ZoneAnswer
    recursion: int  # The RA (recursion available) flag of the registry node's replies, or 0.
    # The records of the name that each CNAME record points to, if the node has them.
    targets: dict[bytes, list[bytes]] = {}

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
