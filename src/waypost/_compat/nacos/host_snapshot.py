"""Encode the instances of one Nacos service, which Nacos calls hosts.

The catalog stores each instance as an encoded *row*. A row becomes a host in three steps:

1. The row is reduced to a ``Candidate``, which has the fields that routing needs.
2. The service's routing rule gives each candidate an ``Offer``, which says whether the host is
   listed and with which weight.
3. The row and its offer are encoded as an ``EncodedHost``.

The results of steps 1 and 3 are kept in the shared cache, ``registry.reads.encodings``.

The functions here are generators (``Steps``), which yield whenever other tasks may run.
"""

from typing import NamedTuple

import msgspec

from waypost._compat.nacos.encoded_host import EncodedHost, encode_host
from waypost._compat.nacos.names import NacosName
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import Steps, batches
from waypost.model import Role

_HOST_BYTES = 300
"""The estimated memory overhead of a host's Python objects, without its JSON."""


class ServiceRows(NamedTuple):
    """The rows of some Waypost services, which may also hold the hosts of other Nacos services."""

    rows: list[Row]
    wanted: NacosName
    """The Nacos service whose hosts are selected from the rows."""


class HostSnapshot(msgspec.Struct):
    """The encoded hosts of a service at one moment. The defaults mean that nothing is encoded."""

    catalog_revision: int = -1
    """The latest catalog revision at which this snapshot is known to be current."""
    service_revisions: list[int | None] = []
    """The revision of each Waypost service from which the rows were read."""
    rule: RoutingRule | None = None
    hosts: list[EncodedHost] | None = None
    size_bytes: int = 0


def encode_hosts(
    name: NacosName, service_rows: ServiceRows, rule: RoutingRule | None
) -> Steps[list[EncodedHost]]:
    """Apply the routing rule to the rows of the wanted service, and encode their hosts."""
    cache = encodings()
    candidates: dict[Row, Candidate] = {}
    for batch in batches(service_rows.rows):
        for row in batch:
            if candidate := cache.call(_candidate_in, service_rows.wanted, row):
                candidates[row] = candidate
        yield

    offers = yield from offers_for(rule, list(candidates.values()))
    remaining_offers = offers.rounded(candidates.values())  # Each batch consumes its part.

    hosts: list[EncodedHost] = []
    for batch in batches(candidates):
        for row, offer in zip(batch, remaining_offers, strict=False):
            # No host shows the fraction, which changes whenever an instance comes or goes.
            if host := cache.call(
                _encode_row,
                name,
                row,
                offer.role,
                offer.is_listed,
                offer.weight,
                offer.must_state_weight,
                offer.scaled_weight,
            ):
                hosts.append(host)
        yield
    return hosts


def _candidate_in(wanted: NacosName, row: Row) -> Candidate | None:
    record = unpack(row)
    return candidate_of(record) if wanted.includes(record.instance) else None


def _encode_row(
    name: NacosName,
    row: Row,
    role: Role,
    is_listed: bool,
    weight: float | None,
    must_state_weight: bool,
    scaled_weight: int | None,
) -> EncodedHost | None:
    offer = Offer(role, is_listed, 0.0, weight, must_state_weight, scaled_weight)
    return encode_host(name, unpack(row), offer)


def estimate_size(hosts: list[EncodedHost]) -> int:
    return _HOST_BYTES * len(hosts) + sum(len(host.json) for host in hosts)
