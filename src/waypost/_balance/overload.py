"""Reduces the traffic share of instances that reject more calls than their peers.

An overloaded instance is not broken, so it is not ejected. Its share is halved repeatedly as its
rejection rate rises, until it receives about as many calls as it can serve. Rejections that all
instances return, such as those of a per-user rate limit, reduce no share.

Shares do not move calls between versions. A canary that rejects every call is therefore ejected if
its rollout cannot stop it.
"""

from collections.abc import Sequence
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint

_STEP: Final = 1 / 8
"""The weight of each call in the moving average of the rejection rate.

Overload comes and goes quickly, so the average covers only the last few calls.
"""
_HALVING_RATE: Final = 0.13
"""The increase in the rejection rate that halves an instance's share.

The value is just above ``_STEP``, so a single rejection has no effect.
"""
_HALVINGS_MAX: Final = 6
"""How often a share can be halved. The remaining 1/64 reveals when the instance has recovered."""
_RECOVERING_RATE: Final = 0.5
"""The highest rejection rate that an instance keeps when it accepts a call.

Without this limit, an instance with a tiny share would take hundreds of calls to recover.
"""
_HOLD_NS: Final = 500_000_000
"""How long a share stays reduced, for each consecutive rejection and one more.

The expiry lets a consumer that makes few calls notice a recovery.
"""
_HOLD_NS_MAX: Final = 20_000_000_000
"""The longest time for which a share stays reduced, which equals the first ejection."""
_BROKEN_AFTER: Final = 8
"""The consecutive rejections from which a canary is broken. A merely busy one accepts some."""


def note_rejection(endpoint: TrackedEndpoint, now_ns: int) -> None:
    endpoint.rejections += 1
    endpoint.rejection_rate += (1 - endpoint.rejection_rate) * _STEP
    endpoint.overloaded_until_ns = now_ns + min((endpoint.rejections + 1) * _HOLD_NS, _HOLD_NS_MAX)


def note_acceptance(endpoint: TrackedEndpoint) -> None:
    endpoint.rejections = 0
    endpoint.rejection_rate = min(endpoint.rejection_rate, _RECOVERING_RATE) * (1 - _STEP)


def why_broken(endpoint: TrackedEndpoint, rivals: Sequence[TrackedEndpoint]) -> str:
    """Return the reason to eject an instance that has just rejected a call, or ""."""
    if endpoint.rejections >= _BROKEN_AFTER and any(
        each.calls and not (each.rejections or each.strikes) for each in rivals
    ):
        return "it rejects every call, and another version does not"
    return ""


def reductions(endpoints: Sequence[TrackedEndpoint], now_ns: int) -> dict[TrackedEndpoint, float]:
    """Return the factor by which to multiply the share of each overloaded instance."""
    factors: dict[TrackedEndpoint, float] = {}
    if rejecting := [each for each in endpoints if each.overloaded_until_ns > now_ns]:
        # Compare with the lower quartile, so that calls find spare capacity even if most instances
        # are full. Up to twice that rate is noise.
        normal = 2 * sorted(each.rejection_rate for each in endpoints)[(len(endpoints) - 1) // 4]
        for endpoint in rejecting:
            halvings = int((endpoint.rejection_rate - normal) / _HALVING_RATE)
            if halvings > 0:
                factors[endpoint] = 0.5 ** min(halvings, _HALVINGS_MAX)
    return factors
