"""Encode an answer as a DNS reply of limited size.

If the records do not all fit, the reply has as many as fit and sets the truncation (TC) flag.
Additional records are omitted without setting it (RFC 2181, section 9).
"""

from collections.abc import Sequence
from typing import Final

from waypost._server.api.dns.answers import DnsRecord, ZoneAnswer
from waypost._server.api.dns.message import AA, CD, HEADER, NOERROR, QR, RD, TC, Question, write_opt

TCP_BYTES_MAX: Final = 65_535
"""The maximum size of a DNS message over TCP. The length prefix is a 16-bit integer."""
ID_BYTES: Final = 2
"""The size of the query id, with which every message starts."""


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
