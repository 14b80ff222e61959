"""Detects instances that fail more often or respond more slowly than their peers.

Every rule compares an instance with the other instances. A problem that affects all instances, such
as a database outage or a path that always fails, therefore does not cause any ejections.

A streak of failures counts against an instance. If the request may be at fault, a further failure
extends the streak only if another instance has served a call in the meantime. A burst of bad
requests, or one request that fails on several instances, therefore counts once at most. Timeouts
are an exception, because each one keeps a caller waiting.

Sources: Envoy's outlier detection, and gRFC A50.
"""

from collections.abc import Sequence
from math import exp, log, sqrt
from typing import Final, Literal, Self

import msgspec

from waypost._client.balance._averages import fmean, median, median_low

# The kinds of failure, from the strongest evidence against an instance to the weakest.
Failure = Literal["unsent", "timeout", "error"]

# The duration of a first ejection, close to Envoy's default of 30 s. It doubles with each repeat.
EJECTED_NS: Final = 20_000_000_000

# The longest ejection, which matches Envoy's default of 300 s.
EJECTED_NS_MAX: Final = 300_000_000_000

# The ejection backoff is reset after this time without an ejection. It is longer than slow start,
# so the instance must first prove that it can handle its full share of calls.
_FORGIVEN_NS: Final = 30_000_000_000

# The weight of a call in the moving failure rate. It is small, so that a few isolated failures
# cannot cause an ejection.
_STEP: Final = 1 / 32

# The weight of a call in the lasting failure rate, which remembers a path that always fails even if
# only one call in a hundred uses the path.
_LASTING_STEP: Final = 1 / 256

# The shortest streak of failures that ejects an instance. Two bad requests often reach the same
# instance before any other instance has received one.
_STREAK_MIN: Final = 3

# The weight of a failure before sending. The request cannot be at fault, so two are enough.
_WEIGHT_UNSENT: Final = 1.5

# The weight of a call that overlaps the previous failure, as one glitch may have caused both.
_WEIGHT_OVERLAPPING: Final = 0.5

# The significance level for ejecting an instance after consecutive failures. The pool computes the
# probability of the failure streak from the failure rate of the other instances. If the probability
# is below this value, the instance is ejected. The test runs after every failure, so the value must
# be small to avoid false positives.
UNLIKELY: Final = 1e-6

# The minimum failure rate at which an instance can be ejected for failing too often. The threshold
# prevents occasional errors from causing an ejection.
FAILING: Final = 0.2

# The error rate that is assumed for other instances before any call to them has been recorded.
_ASSUMED_ERROR_RATE: Final = FAILING

# An outlier's failure rate or latency exceeds the median by this factor, which is well beyond the
# normal variation between instances.
_TIMES_WORSE: Final = 5

# The minimum amount by which an outlier's latency must exceed the median. The minimum prevents
# jitter in a very fast service from causing ejections.
_SLOWER_NS: Final = 50_000_000

# An outlier is slower by this many of its own standard deviations, on a log scale. If response
# times vary widely, as the lengths of streams do, a few long calls are not evidence of a slow
# instance. Higher values delay the ejections in benchmarks/balancing.
_OWN_SPREADS: Final = 2.0

# By how many of the other instances' standard deviations an outlier must also be slower.
_USUAL_SPREADS: Final = 1.5

# The number of responses that are averaged into one latency sample. Averaging keeps a single slow
# response from making the instance appear slow.
RESPONSES_JUDGED: Final = 8


def kind_of_sent_failure(elapsed_ns: int, timeout_ns: float) -> Failure:
    """Classify a failure as a timeout if it took much longer than a normal call."""
    return "timeout" if elapsed_ns >= max(timeout_ns, _SLOWER_NS) else "error"


class Ejection(msgspec.Struct, gc=False, eq=False):
    """The evidence against one instance, and its latest ejection. Times are on the pool's clock."""

    failure_streak: float = 0.0  # The number of consecutive failures, weighted by `_weight_of`.
    last_failure_ns: int = 0
    failure_rate: float = 0.0  # The moving average of the fraction of calls that fail.

    # The moving average of the failure rate over a longer period.
    lasting_failure_rate: float = 0.0

    calls: int = 0  # The number of calls that the failure rates are based on.

    responses: int = 0  # The number of responses in the current latency sample.
    log_sum: float = 0.0  # The sum of the logarithms of the sample's response times.
    log_squares: float = 0.0  # The sum of the squares of the logarithms.
    last_ns: int = 0  # The latest response time.

    typical_ns: float = 0.0  # The geometric mean response time of the last complete sample.
    spread: float = 0.0  # The standard deviation of the logarithms in the last complete sample.

    # Whether the last complete sample was much slower than those of other instances.
    is_slow: bool = False

    ejected_ns: int = 0  # The duration of the latest ejection, or 0.
    returns_ns: int = 0  # The time at which the latest ejection ends.
    why: str = ""

    def note_latency(self, elapsed_ns: int) -> bool:
        """Record the duration of a successful call. Return True if it completes a sample."""
        logarithm = log(elapsed_ns + 1)  # The geometric mean reduces the effect of spikes.
        self.last_ns = elapsed_ns
        self.responses += 1
        self.log_sum += logarithm
        self.log_squares += logarithm * logarithm
        if self.responses < RESPONSES_JUDGED:
            return False

        mean = self.log_sum / RESPONSES_JUDGED
        self.typical_ns = exp(mean)
        self.spread = sqrt(max(self.log_squares / RESPONSES_JUDGED - mean * mean, 0))

        self.responses = 0
        self.log_sum = 0.0
        self.log_squares = 0.0
        return True

    def note_served(self) -> None:
        """Record a success or a client error."""
        self.failure_streak = 0.0
        self._update_rates(failed=0)

    def note_failure(self, failure: Failure, began_ns: int, now_ns: int, served_ns: int) -> None:
        """Record a failure. ``served_ns`` is the last time at which any instance served a call."""
        self.failure_streak += self._weight_of(failure, began_ns, served_ns)
        self.last_failure_ns = now_ns
        self._update_rates(failed=1)

    def _weight_of(self, failure: Failure, began_ns: int, served_ns: int) -> float:
        is_first = not self.failure_streak
        # Some instance has served a call since the previous failure, or during the failed call.
        has_any_instance_served = served_ns >= self.last_failure_ns or served_ns >= began_ns

        overlaps_previous = not is_first and began_ns < self.last_failure_ns
        if overlaps_previous:
            return _WEIGHT_OVERLAPPING if has_any_instance_served else 0
        if failure == "unsent":
            return _WEIGHT_UNSENT
        if failure == "timeout" or is_first:
            return 1

        # A further error may be the request's fault, unless other requests succeed meanwhile.
        return 1 if has_any_instance_served else 0

    def _update_rates(self, failed: int) -> None:
        self.calls += 1
        self.failure_rate += (failed - self.failure_rate) * _STEP
        # The lasting rate is a plain average of the first calls, so its initial 0 has no weight.
        step = max(1 / self.calls, _LASTING_STEP)
        self.lasting_failure_rate += (failed - self.lasting_failure_rate) * step

    def why_failing(self, failure: Failure, peers: Sequence[Self]) -> str:
        """Return the reason to eject an instance that has just failed, or "" if there is none.

        The instance is compared with the ``working`` peers, whose own streaks are too short for an
        ejection. It is ejected for an unlikely streak of failures, or for a failure rate far above
        theirs.
        """
        others = [peer for peer in peers if peer is not self]
        working = [peer for peer in others if peer.failure_streak < _STREAK_MIN]
        if not working:
            return ""

        have_most_others_failed = median_low(peer.failure_streak for peer in others) > 0
        rates = [max(peer.failure_rate, peer.lasting_failure_rate) for peer in working]

        # Estimate the chance that a call to a working instance fails in this way.
        chance = fmean(rates)
        if failure == "error":  # A few calls without an error do not show that errors are rare.
            calls_seen = sum(peer.calls for peer in working)
            chance = max(chance, _ASSUMED_ERROR_RATE / (1 + calls_seen))
        elif failure == "unsent" and not have_most_others_failed:
            chance = 0.0  # No request explains this failure.

        # Eject the instance if a working one would hardly ever fail so many times in a row.
        if self.failure_streak >= _STREAK_MIN and chance**self.failure_streak < UNLIKELY:
            return "it failed several calls in a row"

        # Also eject an instance that fails much more often than the others.
        usual = median(rates)
        if not have_most_others_failed and self.failure_rate > max(FAILING, _TIMES_WORSE * usual):
            return (
                f"it fails {self.failure_rate:.0%} of its calls, compared with {usual:.0%} "
                "for other instances"
            )
        return ""

    def why_slow(self, peers: Sequence[Self]) -> str:
        """Return the reason to eject an instance for slowness, or "" if it should not be ejected.

        The instance must be slow in two consecutive samples. If the whole service has slowed down,
        the other instances will also have recorded slow responses by the second sample.
        """
        own_ns = self.typical_ns
        was_slow = self.is_slow
        self.is_slow = False
        if own_ns < _SLOWER_NS:
            return ""

        # Leave out the peers whose latest calls have failed. Their calls may be timing out, so that
        # they still have a fast sample from before a stall. The first instance to recover would
        # look slow beside it.
        measured = [peer for peer in peers if peer.typical_ns and not peer.failure_streak]
        others = [peer for peer in measured if peer is not self]
        if not others:
            return ""

        # If the whole service has just slowed down, a peer's last complete sample may still be
        # fast. Its latest response shows the slowdown sooner, so take the slower of the two.
        usual_ns = median_low(max(peer.typical_ns, peer.last_ns) for peer in others)
        usual_spread = median_low(peer.spread for peer in others)
        noise_factor = exp(max(_OWN_SPREADS * self.spread, _USUAL_SPREADS * usual_spread))
        slow_factor = max(_TIMES_WORSE, noise_factor)
        self.is_slow = own_ns > max(slow_factor * usual_ns, usual_ns + _SLOWER_NS)

        if was_slow and self.is_slow:
            return (
                f"it responds in {own_ns / 1e6:.0f} ms, compared with {usual_ns / 1e6:.0f} ms for "
                "other instances"
            )
        return ""

    def eject(self, why: str, now_ns: int, jitter: float) -> int:
        """Eject the instance, and return the time at which it returns.

        ``jitter`` is a random number from 0 to 1 that lengthens the ejection slightly, so that
        consumers do not all resume calling the instance at the same time.
        """
        is_repeated = self.ejected_ns > 0 and now_ns - self.returns_ns <= _FORGIVEN_NS
        duration_ns = 2 * self.ejected_ns if is_repeated else EJECTED_NS
        self.ejected_ns = min(duration_ns, EJECTED_NS_MAX)
        self.returns_ns = now_ns + int(self.ejected_ns * (1 + jitter / 4))
        self.why = why

        # Reset the failure rate, or old failures would count when the instance returns.
        self.failure_rate = 0.0
        return self.returns_ns

    def cancel(self) -> None:
        """End the ejection now, and let the next one have the initial duration."""
        self.ejected_ns = 0
        self.returns_ns = 0
