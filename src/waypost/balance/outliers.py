"""Detects instances that fail more or respond more slowly than their peers.

Every rule compares an instance with the median of the other instances, so a problem that affects
them all, such as a database outage, ejects none.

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
"""How long after an ejection ends the instance's ejection duration is reset to ``EJECTED_NS``.

This is longer than the slow start period, so the instance must first handle its full share of calls
without being ejected again.
"""
_STEP: Final = 1 / 32
"""The weight of one call in the failure rate, so that a few failures cannot cause an ejection."""
_UNLIKELY: Final = 1e-4
"""The significance level for ejecting an instance after consecutive failures.

An instance is ejected if its peers' failure rate would produce such a streak with less than this
probability. The value is small because the test is repeated after every failure.
"""
_FAILING: Final = 0.2
"""The failure rate that an outlier must exceed, so that occasional errors are tolerated."""
_TIMES_WORSE: Final = 5
"""How many times worse than the median an outlier must be, which is well beyond normal variation.
"""
_SLOWER_NS: Final = 50_000_000
"""The minimum extra latency of an outlier, so that jitter in a very fast service is ignored."""
RESPONSES_JUDGED: Final = 8
"""The number of responses per latency sample, which is enough to smooth out one slow response."""


def note_response(endpoint: Endpoint, elapsed_ns: int) -> bool:
    """Record a successful response. Return True if it completes a latency sample."""
    endpoint.failures, endpoint.last_ns = 0, elapsed_ns
    endpoint.failure_rate *= 1 - _STEP
    endpoint.responses += 1
    endpoint.log_sum += log(elapsed_ns + 1)  # A geometric mean dampens single slow responses.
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
    # One glitch can fail several concurrent calls, so require five failures by default. Two are
    # enough if the calls did not overlap (``is_out``) or the instance was ejected before.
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
    """Return the reason to eject an instance for slowness, or "" if there is none.

    The instance must be slow in two consecutive samples. If the whole pool has slowed down, this
    gives the other instances time to record slow responses too.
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
    """Cancel all ejections, because the remaining instances are failing too."""
    for endpoint in endpoints:
        if endpoint.returns_ns > now_ns:
            endpoint.ejected_ns, endpoint.returns_ns, endpoint.joined_ns = 0, 0, None
