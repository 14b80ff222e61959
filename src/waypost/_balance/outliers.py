"""Detects instances that fail more often or respond more slowly than their peers.

Every rule compares an instance with the other instances. A problem that affects all instances, such
as a database outage or a path that always fails, therefore does not cause any ejections.

Consecutive failures are counted as *strikes*. If the request may be at fault, a further failure is
a strike only if another instance has served a call in the meantime. A burst of bad requests, or one
request that fails on several instances, is therefore one strike at most. Timeouts are an exception,
because each one keeps a caller waiting.

Sources: Envoy's outlier detection, and gRFC A50.
"""

from collections.abc import Sequence
from math import exp, log, sqrt
from typing import Final, Literal

from waypost._balance._averages import fmean, median, median_low
from waypost._balance.endpoint import TrackedEndpoint

Failure = Literal["unsent", "timeout", "error"]
"""The kinds of failure, from the strongest evidence against an instance to the weakest."""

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
_LASTING_STEP: Final = 1 / 256
"""The weight of each call in the lasting failure rate.

This rate remembers a path that always fails even if only one call in a hundred uses the path.
"""
_STRIKES: Final = 3
"""The minimum number of strikes for an ejection.

Two bad requests often reach the same instance before any other instance has received one.
"""
_STRIKE_UNSENT: Final = 1.5
"""The strikes for a failure before sending. The request cannot be at fault, so two are enough."""
_STRIKE_OVERLAPPING: Final = 0.5
"""The strikes for a call that overlaps the previous failure, as one glitch may have caused both."""
_UNLIKELY: Final = 1e-6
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
_OWN_SPREADS: Final = 2.0
_USUAL_SPREADS: Final = 1.5
"""How many standard deviations an outlier's latency must be above the median, on a log scale.

If response times vary widely, as the lengths of streams do, a few long calls are not evidence of a
slow instance. The first limit refers to the instance's own calls, and the second to those of the
other instances. Higher values delay the ejections in ``benchmarks/balancing``.
"""
RESPONSES_JUDGED: Final = 8
"""The number of responses that are averaged into one latency sample.

Averaging keeps a single slow response from making the instance appear slow.
"""


def note_latency(endpoint: TrackedEndpoint, elapsed_ns: int) -> bool:
    """Record the duration of a successful call. Return True if it completes a latency sample."""
    logarithm = log(elapsed_ns + 1)  # The geometric mean reduces the effect of spikes.
    endpoint.last_ns = elapsed_ns
    endpoint.responses += 1
    endpoint.log_sum += logarithm
    endpoint.log_squares += logarithm * logarithm
    if endpoint.responses < RESPONSES_JUDGED:
        return False
    mean = endpoint.log_sum / RESPONSES_JUDGED
    endpoint.typical_ns = exp(mean)
    endpoint.spread = sqrt(max(endpoint.log_squares / RESPONSES_JUDGED - mean * mean, 0))
    endpoint.responses, endpoint.log_sum, endpoint.log_squares = 0, 0.0, 0.0
    return True


def note_served(endpoint: TrackedEndpoint) -> None:
    """Record a success or a client error."""
    endpoint.strikes = 0.0
    _update_rates(endpoint, 0)


def kind_of_sent_failure(elapsed_ns: int, timeout_ns: float) -> Failure:
    """Classify a failure as a timeout if it took much longer than a normal call."""
    return "timeout" if elapsed_ns >= max(timeout_ns, _SLOWER_NS) else "error"


def note_failure(
    endpoint: TrackedEndpoint, failure: Failure, began_ns: int, now_ns: int, served_ns: int
) -> None:
    """Record a failure. ``served_ns`` is the last time at which any instance served a call."""
    others_work = served_ns >= min(endpoint.last_failure_ns, began_ns)
    if endpoint.strikes and began_ns < endpoint.last_failure_ns:
        endpoint.strikes += _STRIKE_OVERLAPPING if others_work else 0
    elif failure == "unsent":
        endpoint.strikes += _STRIKE_UNSENT
    elif failure == "timeout" or others_work or not endpoint.strikes:
        endpoint.strikes += 1
    endpoint.last_failure_ns = now_ns
    _update_rates(endpoint, 1)


def _update_rates(endpoint: TrackedEndpoint, failed: int) -> None:
    endpoint.calls += 1
    endpoint.failure_rate += (failed - endpoint.failure_rate) * _STEP
    step = max(1 / endpoint.calls, _LASTING_STEP)
    endpoint.lasting_failure_rate += (failed - endpoint.lasting_failure_rate) * step


def fails_often(endpoint: TrackedEndpoint) -> bool:
    """Return True if an instance fails or rejects too many calls to be normal for any service."""
    return endpoint.failure_rate + endpoint.rejection_rate > _FAILING


def why_failing(
    endpoint: TrackedEndpoint, failure: Failure, peers: Sequence[TrackedEndpoint]
) -> str:
    """Return the reason to eject an instance that has just failed, or "" if there is none."""
    others = [each for each in peers if each is not endpoint]
    working = [each for each in others if each.strikes < _STRIKES]
    if not working:
        return ""
    are_others_failing = median_low(each.strikes for each in others) > 0
    rates = [max(each.failure_rate, each.lasting_failure_rate) for each in working]
    chance = fmean(rates)
    if failure == "error":  # A few calls without an error do not show that errors are rare.
        chance = max(chance, _FAILING / (1 + sum(each.calls for each in working)))
    elif failure == "unsent" and not are_others_failing:  # No request explains this failure.
        chance = 0.0
    if endpoint.strikes >= _STRIKES and chance**endpoint.strikes < _UNLIKELY:
        return "it failed several calls in a row"
    usual = median(rates)
    if not are_others_failing and endpoint.failure_rate > max(_FAILING, _TIMES_WORSE * usual):
        return (
            f"it fails {endpoint.failure_rate:.0%} of its calls, compared with {usual:.0%} "
            "for other instances"
        )
    return ""


def why_slow(endpoint: TrackedEndpoint, peers: Sequence[TrackedEndpoint]) -> str:
    """Return the reason to eject an instance for slowness, or "" if it should not be ejected.

    The instance must be slow in two consecutive samples. If the whole service has slowed down, the
    other instances will also have recorded slow responses by the second sample, so no instance is
    ejected.
    """
    own_ns, was_slow = endpoint.typical_ns, endpoint.is_slow
    endpoint.is_slow = False
    if own_ns < _SLOWER_NS:
        return ""
    # An instance whose calls time out still has the fast sample from before a stall. That sample
    # would eject the first instance to recover.
    measured = (each for each in peers if each.typical_ns and not each.strikes)
    others = [each for each in measured if each is not endpoint] or [endpoint]
    usual_ns = median_low(max(each.typical_ns, each.last_ns) for each in others)
    usual_spread = median_low(each.spread for each in others)
    noise = exp(max(_OWN_SPREADS * endpoint.spread, _USUAL_SPREADS * usual_spread))
    endpoint.is_slow = own_ns > max(max(_TIMES_WORSE, noise) * usual_ns, usual_ns + _SLOWER_NS)
    if was_slow and endpoint.is_slow:
        return (
            f"it responds in {own_ns / 1e6:.0f} ms, compared with {usual_ns / 1e6:.0f} ms for "
            "other instances"
        )
    return ""


def eject(endpoint: TrackedEndpoint, why: str, now_ns: int, jitter: float) -> None:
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


def pardon(endpoints: Sequence[TrackedEndpoint], now_ns: int) -> None:
    """Cancel all ejections. This is called when the non-ejected instances are failing too."""
    for endpoint in endpoints:
        if endpoint.returns_ns > now_ns:
            endpoint.ejected_ns, endpoint.returns_ns, endpoint.joined_ns = 0, 0, None
