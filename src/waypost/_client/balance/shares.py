"""Computes each healthy instance's traffic share from ejections, slow start, overload and zones.

Policies only see the resulting shares, so these features work with every policy and add no cost to
a pick.

Sources: Envoy's slow start, panic threshold and overprovisioning factor. Kubernetes' KEP-2433 also
limits the overload of a small zone.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from waypost._client.balance import overload
from waypost._client.balance.endpoint import TrackedEndpoint

# A new instance ramps up to its full share in this time, so that it can warm up its caches.
SLOW_START_NS: Final = 10_000_000_000

# The number of steps in which a new instance's traffic share is increased. Each step rebuilds the
# policy's lookup table, so the number is kept small.
_SLOW_START_STEPS: Final = 10

# The factor by which zone preference may raise the load of an instance. Envoy's default is 1.4.
# With 1.5, a zone of two instances sends no calls elsewhere if the other zones have three instances
# each.
_OVERPROVISIONING: Final = 1.5

# The minimum size of the table that `lottery` builds, which limits the error from rounding.
_TICKETS_MIN: Final = 256

# The size of `lottery`'s table per instance, so that the rounding error also stays small in a large
# pool.
_TICKETS_PER_INSTANCE: Final = 4

# The maximum size of the table that `lottery` builds. Larger tables cause more cache misses.
_TICKETS_MAX: Final = 16_384

NEVER: Final = 1 << 63  # A time that the nanosecond clock never reaches.

# A time before every reading of the nanosecond clock, for an event that has not happened yet.
LONG_AGO: Final = -NEVER


def assign_shares(
    candidates: Sequence[TrackedEndpoint],
    expected: Sequence[TrackedEndpoint],
    zone: str,
    now_ns: int,
    *,
    uses_weights: bool,
) -> int:
    """Set the shares and ``why`` of each candidate, and return the time of the next update.

    ``expected`` lists all instances that should be serving, whether or not they are healthy.
    ``uses_weights`` states whether the policy multiplies the shares by the effective weights.
    """
    due_ns = _apply_ejections_and_slow_start(candidates, now_ns)

    with_share = [endpoint for endpoint in candidates if endpoint.share]
    starting = [endpoint for endpoint in with_share if endpoint.share < 1]
    if 2 * len(starting) > len(with_share):
        # Most instances are still in slow start, and the few others could not handle all of the
        # traffic. Give every instance its full share.
        for endpoint in with_share:
            endpoint.share = 1.0
            endpoint.why = ""

    reductions = overload.reductions([endpoint.overload for endpoint in with_share], now_ns)
    for endpoint in candidates:
        endpoint.is_ejected = not endpoint.share
        if factor := reductions.get(endpoint.overload):
            endpoint.share *= factor
            endpoint.why = "overloaded"
            due_ns = min(due_ns, endpoint.overload.until_ns)

    if zone:
        _prefer_zone(with_share, reductions, expected, zone, uses_weights=uses_weights)
    return due_ns


def _apply_ejections_and_slow_start(candidates: Sequence[TrackedEndpoint], now_ns: int) -> int:
    """Give each candidate its initial share, and return the time at which one of them changes."""
    due_ns = NEVER
    # At least half of the candidates keep receiving calls, as with Envoy's panic threshold.
    # The half is taken of the candidates, and not of all registered instances. Otherwise, unhealthy
    # instances would use up the allowance, and a broken candidate could not be ejected.
    ejections_left = len(candidates) // 2

    for endpoint in candidates:
        endpoint.share = 1.0
        endpoint.why = ""
        # ``joined_ns`` is the start of a slow start. An ejection sets it too, to the time at which
        # the instance returns, so an instance without it is neither starting nor ejected.
        if endpoint.joined_ns is None:
            continue

        ejection = endpoint.ejection
        if ejection.returns_ns > now_ns:
            due_ns = min(due_ns, ejection.returns_ns)
            if ejections_left > 0:
                ejections_left -= 1
                endpoint.share = 0.0
                endpoint.why = f"ejected because {ejection.why}"
            else:
                endpoint.why = (
                    f"not ejected because too few instances remain, although {ejection.why}"
                )
            continue

        step = 1 + (now_ns - endpoint.joined_ns) * _SLOW_START_STEPS // SLOW_START_NS
        if step < _SLOW_START_STEPS:
            endpoint.share = step / _SLOW_START_STEPS
            endpoint.why = "slow start"
            due_ns = min(due_ns, now_ns + SLOW_START_NS // _SLOW_START_STEPS)
        else:
            endpoint.joined_ns = None
    return due_ns


def _prefer_zone(
    with_share: list[TrackedEndpoint],
    reductions: Mapping[overload.Overload, float],
    expected: Sequence[TrackedEndpoint],
    zone: str,
    *,
    uses_weights: bool,
) -> None:
    """Use only as much of the other zones' capacity as the consumer's zone lacks."""

    def weight_of(endpoint: TrackedEndpoint) -> float:
        return endpoint.weight if uses_weights else 1.0

    capacities = defaultdict[str, float](float)
    for endpoint in with_share:
        factor = reductions.get(endpoint.overload, 1)
        capacities[endpoint.instance.zone] += weight_of(endpoint) * factor
    here = capacities.pop(zone, 0.0)
    elsewhere = sum(capacities.values())
    if not here or not elsewhere:
        return

    # The zone should have the capacity that is registered in it, but at least that of an average
    # other zone, because crashed instances disappear from the registry.
    registered = sum(weight_of(endpoint) for endpoint in expected if endpoint.instance.zone == zone)
    needed = max(registered, elsewhere / len(capacities)) / _OVERPROVISIONING
    lacking = max(0.0, needed - here)
    # A rounding error must not become a share, because schedules give every share some calls.
    spilled = round(min(1.0, lacking / elsewhere), 9)

    for endpoint in with_share:
        if endpoint.instance.zone != zone:
            endpoint.share *= spilled
            endpoint.why = f"not in zone {zone}"


def lottery(
    endpoints: Sequence[TrackedEndpoint], weights: list[float], offset: float
) -> list[TrackedEndpoint]:
    """Repeat each endpoint in proportion to its weight, so that a weighted pick is one lookup.

    ``offset`` is a random number from 0 to 1 that determines how the counts are rounded.
    """
    wanted = min(_TICKETS_PER_INSTANCE * len(endpoints), _TICKETS_MAX)
    count = max(_TICKETS_MIN, wanted, len(endpoints))
    tickets_per_weight = count / sum(weights)

    # Round the running total instead of each count, so that the rounding errors do not add up.
    tickets: list[TrackedEndpoint] = []
    end = offset
    for endpoint, weight in zip(endpoints, weights, strict=True):
        end += weight * tickets_per_weight
        tickets += [endpoint] * (int(end) - len(tickets))
    return tickets
