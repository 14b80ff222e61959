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

from waypost._protocol.name_caches import name_cache
from waypost._protocol.preference import Preference
from waypost._protocol.routing import RoutingRule
from waypost._protocol.schemes import declares_tls
from waypost._server.api.xds.names import sub_zone_of
from waypost._server.registry.reads.split_weights import EXACT_TOTAL, fractions_of
from waypost._server.runtime.chunking import Steps
from waypost.model import Record

HEALTHY: Final = 1
UNHEALTHY: Final = 2
DRAINING: Final = 3
_WEIGHTS_SUM_MAX: Final = 2**32 - 1
"""The maximum sum of endpoint weights. Clients require the sum to fit in a uint32."""
_FRACTION: Final = 1000
"""The factor that converts fractional weights to integers, preserving three decimal places."""

_Group = tuple[str, str, int, str]
"""A site, a zone, a weight and a version."""


class XdsEndpoint(msgspec.Struct, frozen=True, gc=False):
    """An instance's address, with its weight, xDS health status and location."""

    host: str
    port: int
    weight: int
    health: int
    zone: str
    site: str = ""
    version: str = ""
    uses_tls: bool = False


class Locality(msgspec.Struct, frozen=True, gc=False):
    """A group of endpoints that have the same site, zone, weight and version."""

    zone: str
    sub_zone: str
    weight: int
    endpoints: tuple[XdsEndpoint, ...]
    site: str = ""
    """The site, which is sent as the xDS region. It is empty for the local site."""


def localities_of(endpoints: list[XdsEndpoint]) -> Steps[list[Locality]]:
    """Group the healthy endpoints of a service into localities, in a deterministic order.

    Envoy would count the other endpoints as peers of an ejected instance, and call them in a panic.
    """
    groups: dict[_Group, list[XdsEndpoint]] = {}
    for each in endpoints:
        if each.health == HEALTHY:
            groups.setdefault((each.site, each.zone, each.weight, each.version), []).append(each)
        yield
    bare, localities = _commonest(groups), list[Locality]()
    for site, zone, weight, version in sorted(groups):
        members = groups[site, zone, weight, version]
        if version:
            sub_zone = sub_zone_of(version, weight)
        else:
            sub_zone = "" if bare[zone] == weight else f"weight-{weight}"
        localities.append(Locality(zone, sub_zone, weight * len(members), tuple(members), site))
        yield
    return localities


def split_localities(
    rule: RoutingRule, endpoints: list[XdsEndpoint]
) -> Steps[list[Locality] | None]:
    """Return localities whose weights follow a split, or None if the rule must be ignored.

    Endpoints that receive no calls are omitted. gRPC would report their locality as failed, and
    would fail calls if that locality received all traffic before it had connected.
    """
    candidates = [(each.version, each.weight * (each.health == HEALTHY)) for each in endpoints]
    fractions = yield from fractions_of(rule, candidates)
    if fractions is None:
        return None
    groups: dict[tuple[str, str, str], list[XdsEndpoint]] = {}
    for each, fraction in zip(endpoints, fractions, strict=True):
        if fraction:
            # The name must not depend on the share, or each step would replace the locality.
            place = each.site, each.zone, sub_zone_of(each.version, each.weight)
            weight = max(1, round(fraction * EXACT_TOTAL))
            groups.setdefault(place, []).append(msgspec.structs.replace(each, weight=weight))
        yield
    localities: list[Locality] = []
    for site, zone, sub_zone in sorted(groups):
        members = tuple(groups[site, zone, sub_zone])
        localities.append(Locality(zone, sub_zone, members[0].weight * len(members), members, site))
        yield
    return localities


def endpoints_of(
    records: Iterable[Record], rule: RoutingRule | None = None
) -> Steps[list[XdsEndpoint]]:
    """Return one endpoint per address, ordered by instance id.

    Instances that are still starting or have a host name instead of an IP address are omitted.
    """
    by_id: dict[str, Record] = {}
    preference = Preference(rule)
    for record in records:
        by_id[record.instance.id] = record
        preference.add(record)
        yield
    by_address: dict[tuple[str, int], tuple[int, Record]] = {}
    for key in sorted(by_id):
        yield
        record = by_id.pop(key)
        health = HEALTHY if preference.is_resolvable(record) else _unused(record)
        host = numeric(record.instance.host)
        if not health or not host:
            continue
        address = (host, record.instance.port)
        other = by_address.get(address)
        # If two instances share an address, keep the healthier instance. If their health is equal,
        # keep the instance that changed most recently.
        if other is None or (-health, record.revision) > (-other[0], other[1].revision):
            by_address[address] = (health, record)
    weights = _weights([record.instance.weight for _, record in by_address.values()])
    endpoints: list[XdsEndpoint] = []
    for address, weight in zip(list(by_address), weights, strict=True):
        yield
        health, record = by_address.pop(address)
        zone, version = record.instance.zone, record.instance.version
        uses_tls = declares_tls(record.instance)
        endpoints.append(
            XdsEndpoint(*address, weight, health, zone, record.site, version, uses_tls)
        )
    return endpoints


@name_cache(32_768)
def numeric(host: str) -> str:
    """Return the canonical form of an IP address, or "" if ``host`` is not an IP address.

    xDS endpoints cannot use host names.
    """
    try:
        return str(ipaddress.ip_address(host)) if "%" not in host else ""
    except ValueError:
        return ""


def _unused(record: Record) -> int:
    """Return the xDS health status for an instance that must not receive traffic.

    Return 0 if the instance should be left out of the response.
    """
    if record.health == "starting":
        return 0
    if record.health == "draining" or record.instance.weight == 0:
        return DRAINING
    return UNHEALTHY


def _weights(declared: list[float | None]) -> list[int]:
    """Scale weights to positive integers, using the mean for unknown weights."""
    known = [weight for weight in declared if weight]
    mean = sum(known) / len(known) if known else 1.0
    weights = [mean if weight is None else weight for weight in declared]
    factor = 1.0 if all(float(weight).is_integer() for weight in weights) else _FRACTION
    total = sum(weights) * factor
    # Reserve 1 per weight, because rounding may increase each weight.
    room = _WEIGHTS_SUM_MAX - len(weights)
    if total > room:
        factor *= room / total
    return [max(1, round(weight * factor)) for weight in weights]


def _commonest(groups: dict[_Group, list[XdsEndpoint]]) -> dict[str, int]:
    counts: dict[str, Counter[int]] = {}
    for (_, zone, weight, _), members in groups.items():
        counts.setdefault(zone, Counter())[weight] += len(members)
    return {
        zone: min(weights, key=lambda weight: (-weights[weight], weight))
        for zone, weights in counts.items()
    }
