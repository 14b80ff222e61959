"""Finds the instances that fail or are slow beside their peers, so that the pool can eject them.

Every rule compares an instance with the median of the others.  What happens to all of them, such as
a database that is down, ejects none.

Source: Envoy's outlier detection, and gRFC A50.
"""

from collections.abc import Sequence
from math import exp, log
from statistics import median_low
from typing import Final

from waypost.balance.endpoint import Endpoint

EJECTED_NS: Final = 20_000_000_000
"""The first ejection.  Each further one takes twice as long."""
EJECTED_NS_MAX: Final = 300_000_000_000
_FORGIVEN_NS: Final = 30_000_000_000
_STEP: Final = 1 / 32
"""The weight of one call in an instance's rate of failures."""
_UNLIKELY: Final = 1e-4
_FAILING: Final = 0.2
_TIMES_WORSE: Final = 5
_SLOWER_NS: Final = 50_000_000
"""An instance that is slower by less than this is no outlier, however fast the others are."""
RESPONSES_JUDGED: Final = 8


def note_response(endpoint: Endpoint, elapsed_ns: int) -> bool:
    """Count an answer; returns whether there are enough new ones to judge its speed."""
    endpoint.failures, endpoint.last_ns = 0, elapsed_ns
    endpoint.failure_rate *= 1 - _STEP
    endpoint.responses += 1
    endpoint.log_sum += log(elapsed_ns + 1)  # in a geometric mean, one slow answer counts little
    if endpoint.responses < RESPONSES_JUDGED:
        return False
    endpoint.typical_ns = exp(endpoint.log_sum / RESPONSES_JUDGED)
    endpoint.responses, endpoint.log_sum = 0, 0.0
    return True


def note_failure(endpoint: Endpoint) -> None:
    endpoint.failures += 1
    endpoint.failure_rate += (1 - endpoint.failure_rate) * _STEP


def why_failing(endpoint: Endpoint, peers: Sequence[Endpoint]) -> str:
    """Why an instance that has just failed is an outlier; empty if it is none."""
    others = [each for each in peers if each is not endpoint]
    if not others or median_low(each.failures for each in others):
        return ""
    usual = median_low(each.failure_rate for each in others)
    # Two calls that were open together may have met one hiccup, which ``is_out`` rules out.
    enough = 2 if endpoint.is_out or endpoint.ejected_ns else 5
    if endpoint.failures >= enough and usual**endpoint.failures < _UNLIKELY:
        return f"it failed {endpoint.failures} calls in a row"
    if endpoint.failure_rate > max(_FAILING, _TIMES_WORSE * usual):
        return f"it fails {endpoint.failure_rate:.0%} of its calls, and the others {usual:.0%}"
    return ""


def why_slow(endpoint: Endpoint, peers: Sequence[Endpoint]) -> str:
    """The same for its speed.  It must be slow twice, so that the others had time to follow."""
    own_ns, was_slow = endpoint.typical_ns, endpoint.is_slow
    endpoint.is_slow = False
    if own_ns < _SLOWER_NS:
        return ""
    others = [max(e.typical_ns, e.last_ns) for e in peers if e.typical_ns and e is not endpoint]
    usual_ns = median_low(others or [own_ns])
    endpoint.is_slow = own_ns > max(_TIMES_WORSE * usual_ns, usual_ns + _SLOWER_NS)
    if was_slow and endpoint.is_slow:
        return f"it answers in {own_ns / 1e6:.0f} ms, and the others in {usual_ns / 1e6:.0f} ms"
    return ""


def eject(endpoint: Endpoint, why: str, now_ns: int, jitter: float) -> None:
    """``jitter`` is from 0 to 1, so that consumers do not all come back at the same moment."""
    if now_ns - endpoint.returns_ns > _FORGIVEN_NS:
        endpoint.ejected_ns = 0
    endpoint.ejected_ns = min(2 * endpoint.ejected_ns or EJECTED_NS, EJECTED_NS_MAX)
    endpoint.returns_ns = endpoint.joined_ns = now_ns + int(endpoint.ejected_ns * (1 + jitter / 4))
    endpoint.why_ejected = why
    endpoint.failure_rate = 0.0  # or it would come back looking worse than its peers


def pardon(endpoints: Sequence[Endpoint], now_ns: int) -> None:
    """End all ejections, because the instances that were left fail, too."""
    for endpoint in endpoints:
        if endpoint.returns_ns > now_ns:
            endpoint.ejected_ns, endpoint.returns_ns, endpoint.joined_ns = 0, 0, None
