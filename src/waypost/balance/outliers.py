"""Detects instances that fail more often or respond more slowly than their peers.

Every rule compares an instance with the median of the other instances. A problem that affects all
instances, such as a database outage, therefore does not cause any ejections.

Sources: Envoy's outlier detection, and gRFC A50.
"""

from collections.abc import Sequence
from math import exp, log
from statistics import median_low
from typing import Final

from waypost.balance.endpoint import Endpoint

EJECTED_NS: Final = 20_000_000_000
"""The duration of an instance's first ejection, which is close to Envoy's default of 30 s.

The duration doubles each time that the instance is ejected again.
"""
EJECTED_NS_MAX: Final = 300_000_000_000
"""The longest ejection, which matches Envoy's default of 300 s."""
_FORGIVEN_NS: Final = 30_000_000_000
"""How long an instance must go without another ejection before its ejection backoff is reset.

The time is longer than the slow start period, so the instance must first prove that it can handle
its full share of calls.
"""
_STEP: Final = 1 / 32
"""The weight of each call in the moving average of the failure rate.

The weight is small so that a few isolated failures cannot cause an ejection.
"""
_UNLIKELY: Final = 1e-4
"""The significance level for ejecting an instance after consecutive failures.

The pool computes the probability of the failure streak from the failure rate of the other
instances. If the probability is below this value, the instance is ejected. The test runs after
every failure, so the value must be small to avoid false positives.
"""
_FAILING: Final = 0.2
"""The minimum failure rate at which an instance can be ejected for failing too often.

The threshold prevents occasional errors from causing an ejection.
"""
_TIMES_WORSE: Final = 5
"""The factor by which an outlier's failure rate or latency must exceed the median.

A factor of five is well beyond the normal variation between instances.
"""
_SLOWER_NS: Final = 50_000_000
"""The minimum amount by which an outlier's latency must exceed the median.

The minimum prevents jitter in a very fast service from causing ejections.
"""
RESPONSES_JUDGED: Final = 8
"""The number of responses that are averaged into one latency sample.

Averaging keeps a single slow response from making the instance appear slow.
"""


def note_response(endpoint: Endpoint, elapsed_ns: int) -> bool:
    """Record a successful response. Return True if it completes a latency sample."""
    endpoint.failures, endpoint.last_ns = 0, elapsed_ns
    endpoint.failure_rate *= 1 - _STEP
    endpoint.responses += 1
    endpoint.log_sum += log(elapsed_ns + 1)  # The geometric mean reduces the effect of spikes.
    if endpoint.responses < RESPONSES_JUDGED:
        return False
    endpoint.typical_ns = exp(endpoint.log_sum / RESPONSES_JUDGED)
    endpoint.responses, endpoint.log_sum = 0, 0.0
    return True


def note_failure(endpoint: Endpoint) -> None:
    endpoint.failures += 1
    endpoint.failure_rate += (1 - endpoint.failure_rate) * _STEP


def why_failing(endpoint: Endpoint, peers: Sequence[Endpoint]) -> str:
    """Return the reason to eject an instance that has just failed, or "" if there is none."""
    others = [each for each in peers if each is not endpoint]
    if not others or median_low(each.failures for each in others):
        return ""
    usual = median_low(each.failure_rate for each in others)
    # One glitch can make several concurrent calls fail, so require five failures by default.
    # Require only two if the failed calls did not overlap (``is_out``) or if the instance has been
    # ejected before.
    enough = 2 if endpoint.is_out or endpoint.ejected_ns else 5
    if endpoint.failures >= enough and usual**endpoint.failures < _UNLIKELY:
        return f"it failed {endpoint.failures} calls in a row"
    if endpoint.failure_rate > max(_FAILING, _TIMES_WORSE * usual):
        return (
            f"it fails {endpoint.failure_rate:.0%} of its calls, compared with {usual:.0%} "
            "for other instances"
        )
    return ""


def why_slow(endpoint: Endpoint, peers: Sequence[Endpoint]) -> str:
    """Return the reason to eject an instance for slowness, or "" if it should not be ejected.

    The instance must be slow in two consecutive samples. If the whole service has slowed down, the
    other instances will also have recorded slow responses by the second sample, so no instance is
    ejected.
    """
    own_ns, was_slow = endpoint.typical_ns, endpoint.is_slow
    endpoint.is_slow = False
    if own_ns < _SLOWER_NS:
        return ""
    others = [max(e.typical_ns, e.last_ns) for e in peers if e.typical_ns and e is not endpoint]
    usual_ns = median_low(others or [own_ns])
    endpoint.is_slow = own_ns > max(_TIMES_WORSE * usual_ns, usual_ns + _SLOWER_NS)
    if was_slow and endpoint.is_slow:
        return (
            f"it responds in {own_ns / 1e6:.0f} ms, compared with {usual_ns / 1e6:.0f} ms for "
            "other instances"
        )
    return ""


def eject(endpoint: Endpoint, why: str, now_ns: int, jitter: float) -> None:
    """Eject an instance.

    ``jitter`` is a random number from 0 to 1 that lengthens the ejection slightly, so that
    consumers do not all resume calling the instance at the same time.
    """
    if now_ns - endpoint.returns_ns > _FORGIVEN_NS:
        endpoint.ejected_ns = 0
    endpoint.ejected_ns = min(2 * endpoint.ejected_ns or EJECTED_NS, EJECTED_NS_MAX)
    endpoint.returns_ns = endpoint.joined_ns = now_ns + int(endpoint.ejected_ns * (1 + jitter / 4))
    endpoint.why_ejected = why
    # Reset the failure rate, or old failures would count against the instance when it returns.
    endpoint.failure_rate = 0.0


def pardon(endpoints: Sequence[Endpoint], now_ns: int) -> None:
    """Cancel all ejections. This is called when the non-ejected instances are failing too."""
    for endpoint in endpoints:
        if endpoint.returns_ns > now_ns:
            endpoint.ejected_ns, endpoint.returns_ns, endpoint.joined_ns = 0, 0, None
