"""Build the address, CNAME and SRV records for the instances of a service.

A DNS record's share decides how often it comes first in a reply. It is the relative weight that the
service's routing rule gives the instance (``Offer.weight``), or else its effective weight.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from waypost._base.protocol.routing.offers import Candidate, Offer, Offers
from waypost._base.protocol.routing.weights import effective_weight
from waypost._server.api.dns.answers import DnsRecord
from waypost._server.api.dns.message import (
    AAAA,
    ANY,
    CNAME,
    POINTER,
    TO_QUESTION,
    A,
    Question,
    write_name,
    write_record,
    write_srv,
)
from waypost._server.api.dns.names import read_host
from waypost._server.runtime.chunking import Steps
from waypost.model import Record

PRIORITY: Final = 1  # The priority of every SRV record. Consul uses the same value.
WEIGHT_MAX: Final = 65_535  # The largest value of the 16-bit SRV weight field.
_HAPROXY_STEP: Final = 256  # HAProxy divides each SRV weight by this number and rounds up.

# The largest weight that can be multiplied by `_HAPROXY_STEP` without overflowing 16 bits.
_HAPROXY_WEIGHT_MAX: Final = 255


def address_records(
    question: Question, shares: Mapping[bytes, float], ttl_s: int
) -> tuple[DnsRecord, ...]:
    """Return a record for each packed address of the family that the question asks for."""
    items: list[DnsRecord] = []
    for address, share in shares.items():
        kind = address_kind(address)
        if question.kind in (kind, ANY):
            items.append(DnsRecord(write_record(TO_QUESTION, kind, ttl_s, address), weight=share))
    return tuple(items)


def alias_records(
    question: Question, shares: Mapping[bytes, float], ttl_s: int
) -> tuple[DnsRecord, ...]:
    """Return a CNAME record for each encoded host name, if an alias can answer the question."""
    if question.kind not in (A, AAAA, CNAME, ANY):
        return ()
    return tuple(
        DnsRecord(write_record(TO_QUESTION, CNAME, ttl_s, name), weight=share)
        for name, share in shares.items()
    )


def shares_by_host(
    records: list[Record], candidates: list[Candidate], offers: Offers
) -> Steps[tuple[dict[bytes, float], dict[bytes, float]]]:
    """Return the total share of each packed IP address, and that of each encoded host name.

    ``candidates`` has each instance's key in ``offers``.
    """
    by_address: dict[bytes, float] = {}
    by_name: dict[bytes, float] = {}
    for record, candidate in zip(records, candidates, strict=True):
        yield
        host = read_host(record.instance.host)
        share = offers[candidate].weight or candidate.weight
        if isinstance(host, bytes):
            by_address[host] = by_address.get(host, 0) + share
        elif host is not None:
            name = write_name(host)
            by_name[name] = by_name.get(name, 0) + share
    return by_address, by_name


def srv_records(
    question: Question,
    domain_labels: int,
    records: list[Record],
    offers: Iterable[Offer],
    ttl_s: int,
) -> Steps[tuple[DnsRecord, ...]]:
    """Build an SRV record for each instance.

    The last ``domain_labels`` labels of the question's name are the registry's domain.
    """
    domain = write_name(question.labels[-domain_labels:])
    to_domain = pointer_to(question.offset_of(domain_labels))
    own_scale = _scale_of(records)

    items: list[DnsRecord] = []
    for record, offer in zip(records, offers, strict=True):
        yield
        host = read_host(record.instance.host)
        if host is None or not offer.is_listed:
            continue

        if isinstance(host, bytes):
            # An SRV target must be a name, so 10.0.0.1 becomes "0a000001.addr.DOMAIN". An
            # additional record gives the address of that name.
            label = host.hex().encode()
            prefix = b"%c%b\x04addr" % (len(label), label)  # Each label starts with its length.
            target = prefix + domain
            extra = write_record(prefix + to_domain, address_kind(host), ttl_s, host)
        else:
            target = write_name(host)
            extra = b""

        share: float
        scale: float
        if offer.weight:  # The routing rule's weight replaces the instance's own.
            share = offer.weight
            scale = _HAPROXY_STEP
        else:
            share = effective_weight(record)
            scale = own_scale
        weight = min(max(round(share * scale), 1), WEIGHT_MAX)

        srv = write_srv(TO_QUESTION, ttl_s, PRIORITY, weight, record.instance.port, target)
        items.append(DnsRecord(srv, extra, share))
    return tuple(items)


def pointer_to(offset: int) -> bytes:
    """Encode a compression pointer to an offset in the message."""
    return bytes((POINTER | (offset >> 8), offset & 0xFF))


def address_kind(address: bytes) -> int:
    """Return the record type for a packed IP address."""
    return A if len(address) == 4 else AAAA


def _scale_of(records: Iterable[Record]) -> float:
    """Return the factor that scales instance weights to SRV weights, preserving their ratios.

    SRV weights are integers, and HAProxy reduces them to 256 levels (``ha_weight`` in
    ``resolvers.c``).
    """
    shares = {effective_weight(record) for record in records}
    heaviest = max(shares)
    if len(shares) == 1:  # Equal weights have no ratios to preserve.
        return 1
    if heaviest <= _HAPROXY_WEIGHT_MAX and all(share.is_integer() for share in shares):
        return _HAPROXY_STEP
    # Give the heaviest instance the highest level.
    return _HAPROXY_STEP * _HAPROXY_WEIGHT_MAX / heaviest
