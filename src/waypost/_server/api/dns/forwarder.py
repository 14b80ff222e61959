"""Forward queries for names outside the registry's domains to upstream servers.

Each query uses a new source port and a random id. A reply is only accepted if it comes from the
queried server and matches the id and the question (RFC 5452). Queries received over TCP are
forwarded over TCP. The servers are tried in order, each for ``WAIT_S``. As in glibc's resolver
(``res_send.c``), a failure or refusal moves on to the next server.

When a CNAME points to an external host, the upstream A, AAAA and CNAME records are copied into the
reply. Their names are decompressed first, because compression pointers are offsets into the
upstream message. Pointers must point backward (RFC 1035, section 4.1.4), which rules out loops.
"""

import asyncio
import contextlib
import ipaddress
import secrets
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from waypost._server.api.dns.message import (
    AA,
    AAAA,
    CNAME,
    FORMERR,
    HEADER,
    IN,
    LABEL_BYTES_MAX,
    NAME_BYTES_MAX,
    NOERROR,
    NOTIMP,
    POINTER,
    QR,
    QUESTION_AT,
    RA,
    RCODE,
    RD,
    RECORD_TAIL,
    REFUSED,
    SERVFAIL,
    TC,
    A,
    write_opt,
    write_record,
)
from waypost._server.tenants import SharedLimit, account_at, tenant_of
from waypost._server.transport.allowed_addresses import network_of

_ADDRESS_BYTES: Final = {A: 4, AAAA: 16}

# The timeout for one upstream server. Clients that use glibc time out after 5 seconds by default,
# which leaves time to try two servers.
WAIT_S: Final = 2.0

# The most records that are copied for a CNAME's target. Copying them takes about 1 ms.
TARGET_RECORDS_MAX: Final = 256

# The maximum number of concurrent forwarded queries, which the networks share. Each query opens a
# socket, so the limit prevents the node from running out of file descriptors.
AT_ONCE_MAX: Final = 1_024

# The range of RFC 6598, which Tailscale and some clouds use. `is_private` excludes it.
_SHARED_ADDRESSES: Final = ipaddress.ip_network("100.64.0.0/10")

_LENGTH: Final = struct.Struct("!H")
_FAILURES: Final = (FORMERR, SERVFAIL, NOTIMP, REFUSED)


class Forwarder:
    """A client for the upstream DNS servers."""

    def __init__(self, servers: Sequence[tuple[str, int]]) -> None:
        self.servers = servers
        self._waiting = SharedLimit(AT_ONCE_MAX)

    def reserve(self, sender: str, owner: str = "") -> Callable[[], None] | None:
        """Reserve room for one query. Return a function that frees it, or None if there is no room.

        An ordinary query counts toward the sender's network. A query for the host name of an
        instance counts toward the tenant of its ``owner`` (the identity that registered it) in that
        network. An owner whose names resolve slowly then cannot use up the room of the others.
        """
        network = network_of(sender)
        if owner:
            tenant = tenant_of(owner).replace("@", "+")  # "@" separates the parts of an account.
            account = f"{tenant}@{network}"
        else:  # The network is a tenant of its own.
            account = account_at(network, is_tenant=True)

        if not self._waiting.take(account):
            return None
        return partial(self._waiting.add, account, -1)

    async def forward(
        self, data: bytes, end: int, *, over_tcp: bool, whole: bool = False
    ) -> bytes | None:
        """Forward a query and return the reply, or None if no server responds.

        ``end`` is the offset at which the question section ends. If every server replies with an
        error, return the first of those replies. If ``whole`` is true and a reply is truncated,
        repeat the query over TCP.
        """
        failure: bytes | None = None
        for server in self.servers:
            answer = await _forward_to(server, data, end, over_tcp=over_tcp)
            if answer is not None and whole and is_cut(answer):
                answer = await _forward_to(server, data, end, over_tcp=True) or answer
            if answer is not None and not has_failed(answer):
                return answer
            failure = failure or answer

        return failure


def is_cut(reply: bytes) -> bool:
    """Return True if the reply has the truncation (TC) flag set."""
    return bool(_flags(reply) & TC)


def has_failed(reply: bytes) -> bool:
    """Return True for an error or a referral, after which the next server should be tried."""
    _, flags, _, answers, _, extras = HEADER.unpack_from(reply)
    code = flags & RCODE
    is_empty = not (code or answers or extras)
    # A server that is not authoritative and offers no recursion can only point to other servers.
    is_referral = is_empty and not flags & (AA | RA)
    return code in _FAILURES or is_referral


def _flags(reply: bytes) -> int:
    _, flags, *_ = HEADER.unpack_from(reply)
    return int(flags)


async def _forward_to(
    server: tuple[str, int], data: bytes, end: int, *, over_tcp: bool
) -> bytes | None:
    # The first two bytes are the id. Send a random one, and restore the client's in the reply.
    query = secrets.token_bytes(2) + data[2:]
    exchange = _by_tcp if over_tcp else _by_udp
    with contextlib.suppress(TimeoutError, OSError, asyncio.IncompleteReadError):
        async with asyncio.timeout(WAIT_S):
            reply = await exchange(*server, query, end)
            return data[:2] + reply[2:]
    return None


def as_ours(reply: bytes) -> bytes:
    """Clear the authoritative answer flag and set the recursion available flag in a reply."""
    flags = (_flags(reply) & ~AA) | RA
    return reply[:2] + _LENGTH.pack(flags) + reply[4:]


def _is_reply_to(reply: bytes, query: bytes, end: int) -> bool:
    """Return True if the reply matches the query's id and question."""
    return (
        len(reply) >= end
        and reply[:2] == query[:2]
        and bool(_flags(reply) & QR)
        and reply[QUESTION_AT:end].lower() == query[QUESTION_AT:end].lower()
    )


class _UdpQuestion(asyncio.DatagramProtocol):
    """Waits for the reply to one UDP query."""

    def __init__(self, query: bytes, end: int) -> None:
        self._query = query
        self._end = end
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:  # noqa: ARG002
        if _is_reply_to(data, self._query, self._end) and not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(exc)


async def _by_udp(host: str, port: int, query: bytes, end: int) -> bytes:
    transport, protocol = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _UdpQuestion(query, end), remote_addr=(host, port)
    )
    try:
        transport.sendto(query)
        return await protocol.answer
    finally:
        transport.close()


async def _by_tcp(host: str, port: int, query: bytes, end: int) -> bytes:
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(_LENGTH.pack(len(query)) + query)
        while True:
            (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
            reply = await reader.readexactly(length)
            if _is_reply_to(reply, query, end):
                return reply
    finally:
        writer.close()


# Resolving CNAME targets


def write_question(name: bytes, kind: int, *, has_edns: bool = False) -> bytes:
    """Encode a recursive query with id 0. ``name`` must be in DNS wire format."""
    opt = write_opt(NOERROR) if has_edns else b""
    return HEADER.pack(0, RD, 1, 0, 0, has_edns) + name + struct.pack("!HH", kind, IN) + opt


def read_records(reply: bytes, end: int) -> list[bytes]:
    """Return the A, AAAA and CNAME answers of a reply, with their names decompressed.

    ``end`` is the offset at which the question ends. A malformed reply yields no records.
    """
    _, _, _, count, _, _ = HEADER.unpack_from(reply)
    records: list[bytes] = []
    at = end
    for _ in range(min(count, TARGET_RECORDS_MAX)):
        parsed = _read_name(reply, at)
        if parsed is None:
            return []
        name, name_end = parsed
        begin = name_end + RECORD_TAIL.size
        if begin > len(reply):
            return []

        kind, rr_class, ttl_s, length = RECORD_TAIL.unpack_from(reply, name_end)
        at = begin + length
        if at > len(reply):
            return []

        data = reply[begin:at]
        if kind == CNAME:
            target = _read_name(reply, begin)
            if target is None:
                return []
            data, _ = target

        is_address = _ADDRESS_BYTES.get(kind) == length
        if rr_class == IN and (kind == CNAME or is_address):
            records.append(write_record(name, kind, ttl_s, data))

    return records


def _read_name(reply: bytes, at: int) -> tuple[bytes, int] | None:
    """Return the decompressed name at ``at`` and the offset after it, or None if malformed."""
    name = bytearray()
    after_first_pointer = 0  # A compressed name ends with its first pointer. 0 means none yet.
    lowest_offset = at  # Each pointer must lead further back than this.
    while at < len(reply) and len(name) < NAME_BYTES_MAX:
        length = reply[at]
        if length == 0:
            end = after_first_pointer or at + 1
            return bytes(name) + b"\0", end

        if length >= POINTER:
            if at + 2 > len(reply):
                return None
            if not after_first_pointer:
                after_first_pointer = at + 2

            # The other 14 bits of a pointer are the offset at which the name continues.
            at = ((length & ~POINTER) << 8) | reply[at + 1]
            if at >= lowest_offset:
                return None
            lowest_offset = at
        elif length > LABEL_BYTES_MAX or at + 1 + length > len(reply):
            return None
        else:
            name += reply[at : at + 1 + length]
            at += 1 + length
    return None


def may_forward_for(host: str) -> bool:
    """Return True for a private, loopback or link-local client, which may use forwarding."""
    address = ipaddress.ip_address(host.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    return address.is_private or address in _SHARED_ADDRESSES
