"""The results of a lookup in the DNS zone, from which replies are encoded."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from waypost._server.api.dns.message import NXDOMAIN
from waypost._server.runtime.chunking import Steps

MANY: Final = 256
"""The instance count above which an answer is too expensive to rebuild on every change."""


class DnsRecord(msgspec.Struct, frozen=True, gc=False):
    """An encoded answer record, with its additional record and its weight for shuffling."""

    record: bytes
    extra: bytes = b""
    weight: float = 1


class ZoneAnswer(msgspec.Struct, frozen=True, gc=False):
    """The result of a zone lookup, before it is encoded as a reply."""

    code: int
    items: tuple[DnsRecord, ...] = ()
    authority: bytes = b""
    """The encoded SOA record of an answer without records, or b""."""
    services: tuple[str, ...] = ()
    """The services that the answer depends on. A change to any of them invalidates the answer."""
    depends_on_all: bool = False
    """True if any catalog change invalidates the answer."""
    takes_one: bool = False
    """True if only one of the records may be sent.

    This applies to CNAME records, because a name can have only one CNAME (RFC 2181, section 10.1).
    """
    extras: tuple[bytes, ...] = ()
    """Additional records to include regardless of which items are sent."""
    is_ours: bool = True
    """True if the answer is authoritative. REFUSED and SERVFAIL answers are not."""
    is_cut: bool = False
    """True if the answer is incomplete, so the reply must set the TC flag."""
    considered: int = 0
    """The number of instances that were examined to build the answer."""

    @property
    def is_negative(self) -> bool:
        """True if the response code is NXDOMAIN."""
        return self.code == NXDOMAIN


class LargeAnswer(msgspec.Struct, frozen=True):
    """The answer for a large service, which the caller must build by running ``steps``."""

    services: tuple[str, ...]
    steps: Steps[ZoneAnswer]


def digest_of(answer: ZoneAnswer, target_records: Sequence[bytes] = ()) -> bytes:
    """Return a hash of an answer, by which a node recognizes an agent's copy."""
    encoded = msgspec.msgpack.encode(answer) + b"".join(target_records)
    return blake2b(encoded, digest_size=16).digest()
