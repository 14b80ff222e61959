"""Parse DNS queries and encode resource records.

The codec is hand-written because it only needs a small part of the format and is on the hot path.
It takes about 2 µs per query, compared with 21 µs for dnslib.

``read_query`` accepts arbitrary input and returns a question, an error code, or None if the message
should be ignored. Encoded names are only compressed against the question, which is always at the
same offset. Records are therefore position-independent, and an answer can be reordered without
encoding it again.

This module does no I/O and does not depend on the registry. The sources are RFC 1035 sections 3 and
4, RFC 3596 section 2.2, RFC 6891 section 6, RFC 9619 (one question per query) and RFC 2782 (SRV
targets are not compressed).
"""

import struct
from typing import Final

import msgspec

# Record types
A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
OPT: Final = 41
IXFR: Final = 251
AXFR: Final = 252
ANY: Final = 255

# Record classes
IN: Final = 1
CLASS_ANY: Final = 255

# Response codes
NOERROR: Final = 0
FORMERR: Final = 1
SERVFAIL: Final = 2
NXDOMAIN: Final = 3
NOTIMP: Final = 4
REFUSED: Final = 5
BADVERS: Final = 16

# The id, the flags, and the counts of questions, answers, authorities and additional records.
HEADER: Final = struct.Struct("!HHHHHH")

_TYPE_CLASS: Final = struct.Struct("!HH")

# The fields that follow a record's name: type, class, TTL and data length.
RECORD_TAIL: Final = struct.Struct("!HHIH")

QR: Final = 0x8000  # The message is a reply.
AA: Final = 0x0400  # The answer is authoritative.
TC: Final = 0x0200  # The reply is truncated.
RD: Final = 0x0100  # The client wants recursion.
RA: Final = 0x0080  # The server offers recursion.
CD: Final = 0x0010  # The client has disabled DNSSEC checks.
_OPCODE: Final = 0x7800
RCODE: Final = 0x000F  # The bits of the flags that hold the response code.

POINTER: Final = 0xC0  # These bits mark a length byte as the start of a compression pointer.

QUESTION_AT: Final = 12
TO_QUESTION: Final = b"\xc0\x0c"  # A compression pointer to the name in the question section.
NAME_BYTES_MAX: Final = 255  # The maximum length of an encoded name (RFC 1035, section 2.3.4).
LABEL_BYTES_MAX: Final = 63  # The maximum length of a label (RFC 1035, section 2.3.4).
PAYLOAD_MIN: Final = 512  # The UDP reply limit without EDNS (RFC 1035, section 4.2.1).

# The UDP reply limit, even if the client advertises a larger size. It avoids IP fragmentation
# (dnsflagday.net/2020) and reduces the effect of amplification attacks.
PAYLOAD_MAX: Final = 1232

QUERY_BYTES_MAX: Final = 4096  # The buffer for a UDP query. Real queries are much smaller.

# The maximum number of additional records in a query. Real queries have at most an OPT record and a
# signature.
_EXTRA_RECORDS_MAX: Final = 8

Labels = tuple[bytes, ...]


class Question(msgspec.Struct, frozen=True, gc=False):
    """A parsed query, with the options that affect the format of the reply."""

    flags: int

    # The labels of the name, in lowercase. The reply copies the original question, which preserves
    # its case (RFC 4343).
    labels: Labels

    kind: int
    rr_class: int
    end: int  # The offset of the first byte after the question section.
    payload: int  # The maximum UDP reply size for this client.
    has_edns: bool

    @property
    def wants_recursion(self) -> bool:
        """True if the recursion desired (RD) flag is set, which allows forwarding."""
        return bool(self.flags & RD)

    def offset_of(self, suffix: int) -> int:
        """Return the message offset of the last ``suffix`` labels of the question's name."""
        preceding = self.labels[: len(self.labels) - suffix]
        return QUESTION_AT + sum(len(label) + 1 for label in preceding)


class Bad(msgspec.Struct, frozen=True, gc=False):
    """An invalid or unsupported query, which gets an error code and no records."""

    code: int
    end: int = 0  # The end offset of the question to echo in the reply, or 0 to omit it.
    has_edns: bool = False


def read_query(data: bytes) -> Question | Bad | None:
    """Parse a query. Return None if the message is a reply or is shorter than a header."""
    if len(data) < HEADER.size:
        return None

    _, flags, questions, answers, authorities, extras = HEADER.unpack_from(data)
    if flags & QR:
        return None
    if flags & _OPCODE:
        return Bad(NOTIMP)
    if questions != 1 or answers:
        return Bad(FORMERR)

    name = _read_name(data)
    if name is None:
        return Bad(FORMERR)
    labels, at = name
    if at + _TYPE_CLASS.size > len(data):
        return Bad(FORMERR)

    kind, rr_class = _TYPE_CLASS.unpack_from(data, at)
    end = at + _TYPE_CLASS.size

    # Reject IXFR here. An IXFR query contains an authority record, so the next check would report
    # it as malformed instead of unsupported.
    if kind == IXFR:
        return Bad(NOTIMP, end)
    if kind == OPT or authorities or extras > _EXTRA_RECORDS_MAX:
        return Bad(FORMERR, end)

    edns = _read_extras(data, end, extras)
    if isinstance(edns, Bad):
        return edns
    if kind == AXFR:
        return Bad(NOTIMP, end, has_edns=edns is not None)

    payload = PAYLOAD_MIN if edns is None else min(max(edns, PAYLOAD_MIN), PAYLOAD_MAX)
    return Question(flags, labels, kind, rr_class, end, payload, has_edns=edns is not None)


def _read_name(data: bytes) -> tuple[Labels, int] | None:
    """Return the labels of the question's name and its end offset, or None if it is malformed."""
    labels: list[bytes] = []
    at = QUESTION_AT
    while at < len(data):
        length = data[at]
        at += 1
        if length == 0:
            return tuple(labels), at
        if length > LABEL_BYTES_MAX or at + length > len(data):
            # The length check also rejects compression pointers. They are invalid here, because the
            # question is the first name in the message.
            return None
        labels.append(data[at : at + length].lower())
        at += length
        if at - QUESTION_AT >= NAME_BYTES_MAX:
            return None
    return None


def _read_extras(data: bytes, end: int, count: int) -> int | Bad | None:
    """Parse the additional records of a query and return the EDNS payload size.

    Return None if the query does not use EDNS, or ``Bad`` if the records are invalid.
    """
    at = end
    edns: int | None = None
    for _ in range(count):
        # Skip the record's name, which is labels followed by a zero byte or a two-byte pointer.
        name_at = at
        while at < len(data) and 0 < data[at] <= LABEL_BYTES_MAX:
            at += data[at] + 1
        ends_in_pointer = at < len(data) and data[at] >= POINTER
        at += 2 if ends_in_pointer else 1

        if at + RECORD_TAIL.size > len(data):
            return Bad(FORMERR, end)
        kind, size, ttl, length = RECORD_TAIL.unpack_from(data, at)
        at += RECORD_TAIL.size + length

        if kind == OPT:
            # RFC 6891 allows at most one OPT record, and its name must be the root domain.
            is_root = data[name_at] == 0
            if not is_root or edns is not None:
                return Bad(FORMERR, end)
            version = (ttl >> 16) & 0xFF  # EDNS stores it in the second byte of the TTL.
            if version != 0:
                return Bad(BADVERS, end, has_edns=True)
            edns = size  # An OPT record has the payload size in place of the class.

    return edns if at == len(data) else Bad(FORMERR, end)


def write_name(labels: Labels) -> bytes:
    """Encode a name without compression."""
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\x00"


def write_record(name: bytes, kind: int, ttl_s: int, data: bytes) -> bytes:
    """Encode a resource record. ``name`` is in wire format."""
    return name + RECORD_TAIL.pack(kind, IN, ttl_s, len(data)) + data


def write_soa(
    name: bytes,
    ttl_s: int,
    primary: bytes,
    mailbox: bytes,
    numbers: tuple[int, int, int, int, int],
) -> bytes:
    """Encode an SOA record. ``numbers`` is (serial, refresh, retry, expire, minimum)."""
    return write_record(name, SOA, ttl_s, primary + mailbox + struct.pack("!IIIII", *numbers))


def write_srv(
    name: bytes, ttl_s: int, priority: int, weight: int, port: int, target: bytes
) -> bytes:
    return write_record(name, SRV, ttl_s, struct.pack("!HHH", priority, weight, port) + target)


def write_texts(text: bytes) -> bytes:
    """Encode the data of a TXT record, splitting the text into strings of up to 255 bytes."""
    parts = [text[at : at + 255] for at in range(0, len(text), 255)]
    return b"".join(bytes((len(part),)) + part for part in parts)


def write_opt(code: int) -> bytes:
    """Encode a reply's OPT record, with the maximum query size and the extended RCODE bits."""
    extended_code = code >> 4
    ttl = extended_code << 24  # EDNS stores it in the first byte of the TTL.
    return b"\x00" + RECORD_TAIL.pack(OPT, QUERY_BYTES_MAX, ttl, 0)


def write_truncated(reply: bytes) -> bytes:
    """Return a copy of the reply that has no records and has the truncation (TC) flag set.

    The flag makes the client retry the query over TCP.
    """
    query_id, flags, questions, *_ = HEADER.unpack_from(reply)
    end = QUESTION_AT
    if questions:  # Skip the name's labels, its final zero byte, the type and the class.
        while reply[end]:
            end += reply[end] + 1
        end += 1 + _TYPE_CLASS.size

    opt = write_opt(0)
    # Detect EDNS by inspecting the end of the reply instead of parsing it. This assumes that the
    # OPT record is the last record and has no options.
    last_record = reply[-len(opt) :]
    has_edns = last_record.startswith(opt[:3])  # The root name and the record type.

    flags = (flags & ~RCODE) | TC
    header = HEADER.pack(query_id, flags, bool(questions), 0, 0, has_edns)
    return header + reply[QUESTION_AT:end] + (opt if has_edns else b"")


def write_bad(data: bytes, bad: Bad) -> bytes:
    """Encode the error reply to an invalid or unsupported query."""
    query_id, query_flags, *_ = HEADER.unpack_from(data)
    flags = QR | (query_flags & (_OPCODE | RD | CD)) | (bad.code & RCODE)
    question = data[QUESTION_AT : bad.end] if bad.end else b""
    opt = write_opt(bad.code) if bad.has_edns else b""

    question_count = 1 if bad.end else 0
    extra_count = 1 if opt else 0
    return HEADER.pack(query_id, flags, question_count, 0, 0, extra_count) + question + opt
