"""Convert the instances of a service to weighted xDS endpoints and localities.

Envoy balances by endpoint weight, but gRPC's round robin only honors locality weights. Instances
with the same zone and weight therefore form one locality, whose weight is the sum of theirs.
Picking a locality by weight and then an endpoint in turn gives the right distribution in both
clients.

The sub-zone tells the localities of one zone apart. For example, three instances in a zone with the
weights 1, 1 and 5 form a locality without a sub-zone (the most common weight needs none), and one
with the sub-zone "weight-5". Each version has its own localities, such as "version-v2-weight-1",
because gRPC reports its calls by locality.

A traffic split between versions only changes the weights, so a client applies it in one update.

Addresses are always numeric and unique, every weight is at least 1, and the sum of the weights fits
in 32 bits. Otherwise, clients would reject the response or skip the locality.

See gRFC A27 (xDS-based global load balancing) and Envoy's ``endpoint_components.proto``.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from waypost._base.net.name_caches import name_cache
from waypost._base.protocol.calls.destinations import GrpcPort, destination_of
from waypost._base.protocol.routing.offers import Candidate, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.schemes import declares_tls
from waypost._compat.xds.names import sub_zone_of
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import Steps
from waypost.model import Instance, Record

# The maximum sum of endpoint weights. Clients require the sum to fit in a uint32.
_WEIGHTS_SUM_MAX: Final = 2**32 - 1

# The factor that converts fractional weights to integers, preserving three decimal places.
_FRACTION: Final = 1000

# The site, the zone, the registered weight and the version that a locality's endpoints share.
_Group = tuple[str, str, int, str]


class XdsEndpoint(msgspec.Struct, frozen=True, gc=False):
    """An instance's address, with its weight."""

    host: str
    port: int
    weight: int
    uses_tls: bool = False
    for_grpc: XdsEndpoint | None = None  # The endpoint for gRPC calls, if they use another port.


class Locality(msgspec.Struct, frozen=True, gc=False):
    zone: str
    sub_zone: str
    weight: int
    endpoints: tuple[XdsEndpoint, ...]
    site: str = ""  # The site, which is sent as the xDS region. It is empty for the local site.


def localities_of(records: Iterable[Record], rule: RoutingRule | None) -> Steps[list[Locality]]:
    """Group the serving instances of a service into localities, in a deterministic order.

    The instances that should get no calls are omitted, because Envoy would count them as peers of
    an ejected instance, and would call them in its panic mode.

    The generator yields wherever the caller may pause, and returns the localities.
    """
    by_address = yield from _by_address(records, rule)
    # The offers say which instances serve, and with which weight under the routing rule.
    # ``_by_address`` may have dropped serving instances, such as those with a host name. Compute
    # the offers again, so that the remaining instances divide all calls among themselves.
    candidates = list(map(candidate_of, by_address.values()))
    offers = yield from offers_for(rule, candidates)
    registered_weights = _integer_weights([candidate.weight for candidate in candidates])

    groups: dict[_Group, list[XdsEndpoint]] = {}
    used_addresses = set(by_address)
    for address, candidate, registered_weight in zip(
        list(by_address), candidates, registered_weights, strict=True
    ):
        record = by_address.pop(address)  # Free the records one by one, not all in the last step.
        has_split = bool(offers.shares)  # Whether the rule gives the versions their own shares.
        weight = offers[candidate].exact_weight if has_split else registered_weight
        # Group by the registered weight, not by the one that includes the version's share. The
        # group determines the locality's name, which must not change at each step of a rollout.
        group = record.site, record.instance.zone, registered_weight, candidate.version
        host, _ = address
        endpoint = _endpoint_of(record.instance, host, weight, used_addresses)
        groups.setdefault(group, []).append(endpoint)
        yield

    return (yield from _localities_from(groups))


def _localities_from(groups: dict[_Group, list[XdsEndpoint]]) -> Steps[list[Locality]]:
    """Turn each group of endpoints into a locality, and choose its sub-zone."""
    commonest = _commonest(groups)
    localities = list[Locality]()
    for site, zone, registered_weight, version in sorted(groups):
        members = tuple(groups[site, zone, registered_weight, version])
        if version:
            sub_zone = sub_zone_of(version, registered_weight)
        elif registered_weight == commonest[zone]:
            sub_zone = ""
        else:
            sub_zone = f"weight-{registered_weight}"

        total_weight = sum(member.weight for member in members)
        localities.append(Locality(zone, sub_zone, total_weight, members, site))
        yield
    return localities


def _endpoint_of(
    instance: Instance, host: str, weight: int, used_addresses: set[tuple[str, int]]
) -> XdsEndpoint:
    """Return an instance's endpoint, and add its addresses to ``used_addresses``.

    An instance with named ports may take HTTP and gRPC calls on other ports than its main one.
    Addresses must be unique, so the main port replaces a port whose address is already in use.
    ``used_addresses`` starts out with the main addresses of all instances.
    """
    main = XdsEndpoint(host, instance.port, weight, declares_tls(instance))
    if not instance.ports:
        return main

    def endpoint_at(port: int, uses_tls: bool) -> XdsEndpoint:
        return main if (host, port) in used_addresses else XdsEndpoint(host, port, weight, uses_tls)

    for_http = destination_of(instance, "")
    for_grpc = destination_of(instance, "", GrpcPort())
    http = endpoint_at(for_http.port, for_http.uses_tls)
    grpc = endpoint_at(for_grpc.port, for_grpc.uses_tls)
    used_addresses.update(((host, http.port), (host, grpc.port)))
    return http if http == grpc else msgspec.structs.replace(http, for_grpc=grpc)


def _by_address(
    records: Iterable[Record], rule: RoutingRule | None
) -> Steps[dict[tuple[str, int], Record]]:
    """Return the serving instances by IP address and port, ordered by id.

    If several instances share an address, the one that has changed last is kept.
    """
    by_id = dict[str, Record]()
    candidates = list[Candidate]()
    for record in records:
        by_id[record.instance.id] = record
        candidates.append(candidate_of(record))
        yield

    offers = yield from offers_for(rule, candidates)
    by_address: dict[tuple[str, int], Record] = {}
    for instance_id in sorted(by_id):
        record = by_id.pop(instance_id)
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


def _integer_weights(weights: list[float]) -> list[int]:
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
