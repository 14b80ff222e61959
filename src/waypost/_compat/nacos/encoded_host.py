"""Encode one instance, which Nacos calls a host, for the host list of its service.

The host is shown as the service's routing rule requires, which the instance's ``Offer`` describes.
Draining instances are omitted, just as Nacos omits disabled instances.
"""

import msgspec
from msgspec.structs import replace

from waypost._compat.listings import default_weight_meta, equivalent_weight_meta
from waypost._compat.nacos.instances import DEFAULT_CLUSTER, host_of, is_dubbo
from waypost._compat.nacos.names import NacosName
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
from waypost.model import NACOS_NAME_KEY, Record


class EncodedHost(msgspec.Struct, frozen=True, gc=False):
    """The JSON of a host, and the fields by which a query selects hosts."""

    clusters: tuple[str, ...]
    """The names of the Nacos clusters that this host belongs to."""
    healthy: bool
    json: bytes
    candidate: Candidate
    is_listed: bool
    """Whether the host is sent to a client that selects no clusters."""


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
            host = replace(host, metadata={**metadata, **added})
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
