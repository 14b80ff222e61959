"""Convert the instances of a service to weighted xDS endpoints and localities.

Envoy balances by endpoint weight, but gRPC's round robin only honors locality weights. Instances
with the same zone and weight therefore form one locality, whose weight is the sum of theirs.
Picking a locality by weight and then an endpoint in turn gives the right distribution in both
clients. The most common weight in a zone gets no sub-zone, so a zone with uniform weights appears
as a single plain locality.

A split only changes these weights, so a client applies it with a single update and never waits for
another cluster. Each version has its own localities, also without a split, because gRPC reports its
calls by locality.

Addresses are always numeric and unique, every weight is at least 1, and the sum of the weights fits
in 32 bits. Otherwise, clients would reject the response or skip the locality.

See gRFC A27 (xDS-based global load balancing) and Envoy's ``endpoint_components.proto``.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from waypost._compat.xds.names import sub_zone_of
from waypost._net.name_caches import name_cache
from waypost._protocol.calls.destinations import GrpcPort, destination_of
from waypost._protocol.routing.offers import Candidate, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.schemes import declares_tls
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import Steps
from waypost.model import Instance, Record

_WEIGHTS_SUM_MAX: Final = 2**32 - 1
"""The maximum sum of endpoint weights. Clients require the sum to fit in a uint32."""
_FRACTION: Final = 1000
"""The factor that converts fractional weights to integers, preserving three decimal places."""

_Group = tuple[str, str, int, str]
"""A site, a zone, a weight and a version."""


class XdsEndpoint(msgspec.Struct, frozen=True, gc=False):
    """An instance's address, with its weight."""

    host: str
    port: int
    weight: int
    uses_tls: bool = False
    for_grpc: "XdsEndpoint | None" = None
    """The endpoint for gRPC calls, if they use another port."""


class Locality(msgspec.Struct, frozen=True, gc=False):
    """A group of endpoints that have the same site, zone, weight and version."""

    zone: str
    sub_zone: str
    weight: int
    endpoints: tuple[XdsEndpoint, ...]
    site: str = ""
    """The site, which is sent as the xDS region. It is empty for the local site."""


def localities_of(records: Iterable[Record], rule: RoutingRule | None) -> Steps[list[Locality]]:
    """Group the serving instances of a service into localities, in a deterministic order.

    An instance is *serving* if it should get calls. The others are omitted, because Envoy would
    count them as peers of an ejected instance, and would call them in its panic mode.
    """
    by_address = yield from _by_address(records, rule)
    # ``_by_address`` may have dropped serving instances, such as those with a host name. Compute
    # the offers again, so that the remaining instances divide all calls among themselves.
    candidates = list(map(candidate_of, by_address.values()))
    offers = yield from offers_for(rule, candidates)
    own_weights = _weights([candidate.weight for candidate in candidates])

    groups: dict[_Group, list[XdsEndpoint]] = {}
    taken = set(by_address)
    for address, candidate, own_weight in zip(
        list(by_address), candidates, own_weights, strict=True
    ):
        record = by_address.pop(address)
        weight = offers[candidate].exact_weight if offers.shares else own_weight
        # Group by the registered weight, not by the one that includes the version's share. The
        # group determines the locality's name, which must not change at each step of a rollout.
        group = record.site, record.instance.zone, own_weight, candidate.version
        host, _ = address
        endpoint = _endpoint_of(record.instance, host, weight, taken)
        groups.setdefault(group, []).append(endpoint)
        yield

    commonest = _commonest(groups)
    localities = list[Locality]()
    for site, zone, own_weight, version in sorted(groups):
        members = tuple(groups[site, zone, own_weight, version])
        if version:
            sub_zone = sub_zone_of(version, own_weight)
        else:
            sub_zone = "" if commonest[zone] == own_weight else f"weight-{own_weight}"
        total_weight = sum(member.weight for member in members)
        localities.append(Locality(zone, sub_zone, total_weight, members, site))
        yield
    return localities


def _endpoint_of(
    instance: Instance, host: str, weight: int, taken: set[tuple[str, int]]
) -> XdsEndpoint:
    """Return an instance's endpoint. ``taken`` collects the addresses, which must be unique."""
    main = XdsEndpoint(host, instance.port, weight, declares_tls(instance))
    if not instance.ports:
        return main

    def endpoint_at(port: int, uses_tls: bool) -> XdsEndpoint:
        return main if (host, port) in taken else XdsEndpoint(host, port, weight, uses_tls)

    for_http = destination_of(instance, "")
    for_grpc = destination_of(instance, "", GrpcPort())
    http = endpoint_at(for_http.port, for_http.uses_tls)
    grpc = endpoint_at(for_grpc.port, for_grpc.uses_tls)
    taken.update(((host, http.port), (host, grpc.port)))
    return http if http == grpc else msgspec.structs.replace(http, for_grpc=grpc)


def _by_address(
    records: Iterable[Record], rule: RoutingRule | None
) -> Steps[dict[tuple[str, int], Record]]:
    """Return the serving instance that has changed last at each IP address, ordered by id."""
    by_id = dict[str, Record]()
    candidates = list[Candidate]()
    for record in records:
        by_id[record.instance.id] = record
        candidates.append(candidate_of(record))
        yield

    offers = yield from offers_for(rule, candidates)
    by_address: dict[tuple[str, int], Record] = {}
    for key in sorted(by_id):
        record = by_id.pop(key)
        host = numeric(record.instance.host) if offers.serves(record) else ""
        if host:
            address = host, record.instance.port
            if address not in by_address or record.revision > by_address[address].revision:
                by_address[address] = record
        yield
    return by_address


@name_cache(32_768)
def numeric(host: str) -> str:
    """Return the canonical form of an IP address, or "" if ``host`` is not an IP address.

    xDS endpoints cannot use host names.
    """
    try:
        return str(ipaddress.ip_address(host)) if "%" not in host else ""
    except ValueError:
        return ""


def _weights(weights: list[float]) -> list[int]:
    """Scale weights to positive integers."""
    factor = 1.0 if all(float(weight).is_integer() for weight in weights) else _FRACTION

    total = sum(weights) * factor
    # Reserve 1 per weight, because rounding may increase each weight.
    room = _WEIGHTS_SUM_MAX - len(weights)
    if total > room:
        factor *= room / total
    return [max(1, round(weight * factor)) for weight in weights]


def _commonest(groups: dict[_Group, list[XdsEndpoint]]) -> dict[str, int]:
    """Return the most common weight in each zone. In a tie, the lowest weight is chosen."""
    counts: dict[str, Counter[int]] = {}
    for (_, zone, weight, _), members in groups.items():
        counts.setdefault(zone, Counter())[weight] += len(members)
    return {
        zone: min(weights, key=lambda weight: (-weights[weight], weight))
        for zone, weights in counts.items()
    }
