"""Encode the hosts of one Nacos service.

An instance's encoded row in the catalog becomes a host in three steps:

1. The row is reduced to a ``Candidate``, which has the fields that routing needs.
2. The service's routing rule gives each candidate an ``Offer``, which says whether the host is
   listed and with which weight.
3. The row and its offer are encoded as an ``EncodedHost``. Draining instances are omitted, just as
   Nacos omits disabled instances.

The results of steps 1 and 3 are kept in the shared cache, ``registry.reads.encodings``.

The functions here are generators (``Steps``), which yield whenever other tasks may run.
"""

from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.routing.offers import Candidate, Offer, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.weights import is_lowered
from waypost._compat.facts import whole_weight
from waypost._compat.listings import default_weight_meta, equivalent_weight_meta
from waypost._compat.nacos.instances import DEFAULT_CLUSTER, host_of, is_dubbo
from waypost._compat.nacos.names import NacosName
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import Steps, batches
from waypost.model import NACOS_NAME_KEY, Record, Role


class EncodedHost(msgspec.Struct, frozen=True, gc=False):
    """The JSON of a host, and the fields by which a query selects hosts."""

    clusters: tuple[str, ...]  # The Nacos clusters that this host belongs to.
    healthy: bool
    json: bytes
    candidate: Candidate
    is_listed: bool  # Whether the host is sent to a client that selects no clusters.


def encode_host(name: NacosName, record: Record, offer: Offer) -> EncodedHost | None:
    """Encode a host with the health and weight of its offer, or return None to omit it."""
    candidate = candidate_of(record)
    if candidate.is_drained:
        return None

    host = host_of(name, record)
    if offer.role == "serving" and not host.healthy:
        host = replace(host, healthy=True)  # Clients only call the hosts that are shown as healthy.

    metadata = host.metadata or {}
    # Dubbo reads the metadata as its settings, so a Dubbo host keeps its weight and metadata.
    if offer.is_listed and not is_dubbo(metadata):
        if offer.weight is not None:
            # This weight makes clients follow the traffic split.
            added = equivalent_weight_meta(metadata, int(offer.weight), host.weight)
            host = replace(host, weight=float(offer.weight), metadata={**metadata, **added})
        elif offer.scaled_weight:
            # Some hosts have fractional weights, but the weight in the metadata must be an
            # integer. Rounding would change the ratios, so all weights are scaled up.
            added = equivalent_weight_meta(metadata, offer.scaled_weight, host.weight)
            host = replace(host, weight=candidate.weight, metadata={**metadata, **added})
        elif is_lowered(record):
            added = equivalent_weight_meta(metadata, whole_weight(candidate.weight), host.weight)
            host = replace(host, weight=candidate.weight, metadata={**metadata, **added})
        elif offer.must_state_weight:
            # Another host has a weight above 1, and Kratos would count a missing weight as 100.
            host = replace(host, metadata={**metadata, **default_weight_meta(metadata)})

    meta = record.instance.meta
    if not host.healthy and is_dubbo(meta):
        return None  # Dubbo 3.3 ignores the health flag and would still call the host.

    cluster = host.cluster_name or DEFAULT_CLUSTER
    if NACOS_NAME_KEY in meta:
        clusters: tuple[str, ...] = (cluster,)
    else:
        # The instance was registered through another API. A query can also select it by its zone.
        clusters = (cluster, record.instance.zone or cluster)

    json = msgspec.json.encode(host)
    return EncodedHost(clusters, host.healthy, json, candidate, offer.is_listed)


class ServiceRows(NamedTuple):
    """The rows of some Waypost services, which may also hold the hosts of other Nacos services."""

    rows: list[Row]
    wanted: NacosName  # The Nacos service whose hosts are selected from the rows.


class HostSnapshot(msgspec.Struct):
    """The encoded hosts of a service at one moment. The defaults mean that nothing is encoded."""

    # The latest catalog revision at which this snapshot is known to be current.
    catalog_revision: int = -1

    # The revision of each Waypost service from which the rows were read.
    service_revisions: list[int | None] = []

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
