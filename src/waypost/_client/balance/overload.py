"""Reduces the traffic share of instances that reject more calls than their peers.

The share of an overloaded instance is halved repeatedly as its rejection rate rises, until it
receives about as many calls as it can serve. Rejections that all instances return, such as those of
a per-user rate limit, reduce no share.

An instance that accepts no call at all is broken, and is ejected while other instances succeed.
"""

from collections.abc import Sequence
from typing import Final, Self

import msgspec

from waypost._client.balance._averages import fmean
from waypost._client.balance.outliers import UNLIKELY

# The weight of a call in the moving rejection rate. Overload comes and goes quickly, so the average
# covers only the last few calls.
_STEP: Final = 1 / 8

# The increase in the rejection rate that halves an instance's share. It is just above `_STEP`, so a
# single rejection has no effect.
_HALVING_RATE: Final = 0.13

# How often a share can be halved. The remaining 1/64 reveals when the instance has recovered.
_HALVINGS_MAX: Final = 6

# An accepted call lowers the rejection rate to at most this. Otherwise, an instance with a tiny
# share would take hundreds of calls to recover.
_RECOVERING_RATE: Final = 0.5

# After n consecutive rejections, a share stays reduced for n + 1 times this long. The reduction
# expires so that a consumer that makes few calls can notice a recovery.
_HOLD_NS: Final = 500_000_000

# The longest time for which a share stays reduced. It equals the duration of a first ejection.
_HOLD_NS_MAX: Final = 20_000_000_000

# The number of consecutive rejections from which an instance may be considered broken. `outliers`
# requires the same number of consecutive failures for an ejection.
_BROKEN_REJECTIONS: Final = 3

# How long an instance must also have rejected every call to be considered broken. An instance that
# is only busy, or that has a rate limit per second, accepts some calls in this time.
_BROKEN_NS: Final = 2_000_000_000


class Overload(msgspec.Struct, gc=False, eq=False):
    """The calls that one instance has rejected. Times are on the pool's clock."""

    rejections: int = 0  # The number of consecutive rejections.
    began_ns: int = 0  # The time of the first of the consecutive rejections.
    accepted_ns: int = 0  # The time of the latest call that was served.
    rate: float = 0.0  # The moving average of the fraction of calls that are rejected.
    until_ns: int = 0  # The time until which the rejections can reduce the share.

    def note_rejection(self, now_ns: int) -> None:
        if not self.rejections:
            self.began_ns = now_ns
        self.rejections += 1
        self.rate += (1 - self.rate) * _STEP
        self.until_ns = now_ns + min((self.rejections + 1) * _HOLD_NS, _HOLD_NS_MAX)

    def note_acceptance(self, now_ns: int) -> None:
        self.rejections = 0
        self.accepted_ns = now_ns
        self.rate = min(self.rate, _RECOVERING_RATE) * (1 - _STEP)

    def why_broken(self, peers: Sequence[Self], now_ns: int) -> str:
        """Return the reason to eject an instance that has just rejected a call, or ""."""
        if self.rejections < _BROKEN_REJECTIONS or now_ns - self.began_ns < _BROKEN_NS:
            return ""

        # Compare with the peers that have accepted a call since these rejections began. The
        # instance is broken if their rate would hardly ever give so many rejections in a row.
        rates = [peer.rate for peer in peers if peer.accepted_ns > self.began_ns]
        if rates and fmean(rates) ** self.rejections < UNLIKELY:
            return "it rejects every call, and other instances do not"
        return ""


def reductions(instances: Sequence[Overload], now_ns: int) -> dict[Overload, float]:
    """Return the factor by which to multiply the share of each overloaded instance."""
    rejecting = [instance for instance in instances if instance.until_ns > now_ns]
    if not rejecting:
        return {}

    # Compare with the lower quartile, so that calls find spare capacity even if most instances are
    # full. Up to twice that rate is noise.
    rates = sorted(instance.rate for instance in instances)
    lower_quartile = rates[(len(rates) - 1) // 4]
    normal_rate = 2 * lower_quartile

    factors: dict[Overload, float] = {}
    for instance in rejecting:
        halvings = int((instance.rate - normal_rate) / _HALVING_RATE)
        if halvings > 0:
            factors[instance] = 0.5 ** min(halvings, _HALVINGS_MAX)
    return factors
