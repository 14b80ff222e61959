"""Decides which of the healthy instances get calls, and which get only a part of their share.

The policies do not know why a share is small, so ejection, zones and slow start work with each of
them, and cost a pick nothing.

Source: Envoy's slow start, panic threshold and overprovisioning factor.
"""

from collections.abc import Sequence
from typing import Final

from waypost.balance.endpoint import Endpoint

SLOW_START_NS: Final = 10_000_000_000
_SLOW_START_STEPS: Final = 10
_OVERPROVISIONING: Final = 1.4
"""A zone keeps all of its calls for as long as 1 / 1.4 of its instances are usable."""
_TICKETS_MAX: Final = 16_384
"""In a longer lottery, a draw misses the processor's caches more often."""
NEVER: Final = 1 << 63


def assign_shares(
    candidates: Sequence[Endpoint], expected: Sequence[Endpoint], zone: str, now_ns: int
) -> int:
    """Set ``share`` and ``why`` of the candidates; returns when that is due again.

    ``expected`` are all that should serve, healthy or not.
    """
    due_ns = NEVER
    # The panic threshold: ejection leaves at least half of the instances that should serve.
    room = len(candidates) - (len(expected) + 1) // 2
    for endpoint in candidates:
        endpoint.share, endpoint.why = 1.0, ""
        if endpoint.joined_ns is None:
            continue
        if endpoint.returns_ns > now_ns:
            due_ns = min(due_ns, endpoint.returns_ns)
            endpoint.why = f"too few are left to eject it, though {endpoint.why_ejected}"
            if (room := room - 1) >= 0:
                endpoint.share, endpoint.why = 0.0, f"ejected: {endpoint.why_ejected}"
            continue
        step = 1 + (now_ns - endpoint.joined_ns) * _SLOW_START_STEPS // SLOW_START_NS
        if step < _SLOW_START_STEPS:
            endpoint.share, endpoint.why = step / _SLOW_START_STEPS, "slow start"
            due_ns = min(due_ns, now_ns + SLOW_START_NS // _SLOW_START_STEPS)
        else:
            endpoint.joined_ns = None
    usable = [endpoint for endpoint in candidates if endpoint.share]
    if 2 * sum(endpoint.share < 1 for endpoint in usable) > len(usable):
        for endpoint in usable:  # the few old ones could not take the calls of all new ones
            endpoint.share, endpoint.why = 1.0, ""
    if zone:
        _prefer_zone(usable, sum(each.instance.zone == zone for each in expected), zone)
    return due_ns


def _prefer_zone(usable: list[Endpoint], expected_here: int, zone: str) -> None:
    here = [each for each in usable if each.instance.zone == zone]
    elsewhere = [each for each in usable if each.instance.zone != zone]
    if not here or not elsewhere:
        return
    local_share = min(1.0, _OVERPROVISIONING * len(here) / expected_here)
    spilled = min(1.0, (1 - local_share) / local_share * len(here) / len(elsewhere))
    for endpoint in elsewhere:
        endpoint.share *= spilled
        endpoint.why = f"not in zone {zone}"


def lottery(endpoints: Sequence[Endpoint], weights: list[float], offset: float) -> list[Endpoint]:
    """List each endpoint as often as its weight says, so that a weighted draw is one look-up.

    ``offset`` is random, from 0 to 1, and decides which way the counts are rounded.
    """
    count = max(256, min(4 * len(endpoints), _TICKETS_MAX), len(endpoints))
    scale = count / sum(weights)
    tickets: list[Endpoint] = []
    for endpoint, weight in zip(endpoints, weights, strict=True):
        offset += weight * scale
        tickets += [endpoint] * (int(offset) - len(tickets))
    return tickets
