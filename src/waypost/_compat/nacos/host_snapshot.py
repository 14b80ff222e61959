"""Encode the instances of one Nacos service, which Nacos calls hosts, and reuse earlier encodings.

The catalog stores each instance as an encoded *row*. A row becomes a host in three steps:

1. The row is reduced to a ``Candidate``, which has the fields that routing needs.
2. The service's routing rule gives each candidate an ``Offer``, which says whether the host is
   listed and with which weight.
3. The row and its offer are encoded as an ``EncodedHost``.

The functions here are generators (``Steps``), which yield whenever other tasks may run.
"""

from typing import NamedTuple

import msgspec

from waypost._compat.nacos.encoded_host import EncodedHost, encode_host
from waypost._compat.nacos.names import NacosName
from waypost._protocol.routing.offers import Candidate, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import Steps, batches
from waypost.model import Role

_ROW_BYTES = 500
"""The estimated memory overhead of a row's Python objects, without the contents of strings."""

_EncodingKey = tuple[Row, Role, bool, float | None, bool, int | None]
"""Everything that affects a host's encoding: its row, and five fields of its offer."""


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
    candidates: dict[Row, Candidate] = {}
    encodings: dict[_EncodingKey, EncodedHost | None] = {}
    """The encoding of each row, or None if the host is never sent to clients."""
    size_bytes: int = 0
    """The estimated memory use."""


def read_candidates(source: ServiceRows, previous: HostSnapshot) -> Steps[dict[Row, Candidate]]:
    """Return the candidate of each row that belongs to the wanted service. Decode only new rows."""
    candidates: dict[Row, Candidate] = {}
    for batch in batches(source.rows):
        for row in batch:
            if known := previous.candidates.get(row):
                candidates[row] = known
                continue
            record = unpack(row)
            if source.wanted.includes(record.instance):
                candidates[row] = candidate_of(record)
        yield
    return candidates


def encode_candidates(
    name: NacosName,
    candidates: dict[Row, Candidate],
    rule: RoutingRule | None,
    previous: HostSnapshot,
) -> Steps[dict[_EncodingKey, EncodedHost | None]]:
    """Apply the routing rule, and encode the hosts whose row or offer has changed."""
    offers = yield from offers_for(rule, list(candidates.values()))
    remaining_offers = offers.rounded(candidates.values())  # Each batch consumes its part.

    encodings: dict[_EncodingKey, EncodedHost | None] = {}
    for batch in batches(candidates):
        for row, offer in zip(batch, remaining_offers, strict=False):
            key = (
                row,
                offer.role,
                offer.is_listed,
                offer.weight,
                offer.must_state_weight,
                offer.scaled_weight,
            )
            encodings[key] = previous.encodings.get(key) or encode_host(name, unpack(row), offer)
        yield
    return encodings


def estimate_size(candidates: dict[Row, Candidate], hosts: list[EncodedHost]) -> int:
    """Return the approximate memory use of a snapshot, in bytes."""
    rows_bytes = sum(map(len, candidates)) + _ROW_BYTES * len(candidates)
    return rows_bytes + sum(len(host.json) for host in hosts)
