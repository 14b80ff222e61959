"""Estimates each instance's response time relative to the average of its pool.

Each response time is divided by the pool's current average, so a pool-wide slowdown, such as a slow
database, penalizes no instance. Each instance keeps a moving average of these ratios with a
half-life of 6.9 s. Because old samples decay, a slow instance is eventually tried again.

A single call has limited influence, because any instance can be slow once. An instance's first
response is ignored, and later responses count as at most ``SLOWEST`` times the average. A failure
also counts as ``SLOWEST``, so that an instance that fails quickly does not appear fast. When
``outliers`` finds that an instance is broken, its ratio is set to ``PENALTY``. This stops traffic
to the instance for about half a minute, even if too few instances remain to eject it.

A client error or a rejection is not a sample. It keeps the estimate from decaying, or else an
instance that returns nothing else would soon appear to be the fastest.

If the caller abandons a call, the time that it waited is only a lower bound for the response time.
Abandoned calls are ignored until their total duration without a response exceeds ``SLOW_FACTOR``
times the average, and then count as one failure.

All averages decay at the same rate, so they can be compared without applying the decay first. It is
enough to compare ``cost = average * exp(t / TAU)``, where ``t`` is the time of the last sample.
``t`` is measured from an origin that is moved forward before the exponential can overflow. The
clock for ``t`` advances by at most ``SILENCE_NS_MAX`` between calls. Estimates therefore survive
long idle periods, and a consumer that makes few calls does not keep forgetting that an instance
hangs.

Sources: the EWMA balancers of Finagle and Linkerd (the 10 s time constant and the failure penalty),
and Cormode, Shkapenyuk, Srivastava and Xu, Forward Decay (ICDE 2009). Normalizing by the pool's
average is specific to Waypost.
"""

from collections.abc import Callable
from math import exp

from waypost._balance.endpoint import TrackedEndpoint

TAU_NS = 10_000_000_000
"""The time constant with which old latency samples decay. Finagle and Linkerd also use 10 s."""
ALIKE = 2.0
"""Two latency estimates are treated as equal if they differ by at most this factor.

Smaller differences are usually measurement noise.
"""
SLOW_FACTOR = 2.0
"""The threshold for treating abandoned calls as a failure, as a multiple of the average latency.

If the total time spent waiting for an instance's abandoned calls exceeds this threshold, they count
as one failure. Response times of up to twice the average are considered normal.
"""
SLOWEST = 8.0
"""The cap on a recorded response time, as a multiple of the pool's average response time.

The cap keeps a single pause from dominating an instance's latency estimate.
"""
PENALTY = 50.0
"""The relative latency that is assigned to a broken instance.

The penalty decays to a normal value in about half a minute, and the instance then receives calls
again.
"""
USUAL_STEP = 1 / 8
"""The weight of each new response in the pool's moving average of response times.

TCP uses the same weight to smooth round-trip times.
"""
SILENCE_NS_MAX = 1_000_000_000
"""The maximum time by which the decay clock advances between two calls.

The limit keeps the estimates from decaying away while the consumer is idle.
"""
ORIGIN_AGE_MAX_NS = 300 * TAU_NS
"""How far the decay clock may advance before its origin is reset and the costs are rescaled.

Costs grow by a factor of exp(300), or about 1e130, in this time, so they cannot overflow a float.
"""
COST_MIN = 1e-300
"""The lower bound for a cost, which prevents an underflow to 0.

Costs are multiplied by the number of calls in flight, so a cost of 0 would make a busy instance
appear idle.
"""


class Latency:
    """The latency estimates of one pool.

    All endpoint costs share one scale, which depends on ``_origin_ns``.
    """

    __slots__ = (
        "_clock",
        "_endpoints",
        "_last_response_ns",
        "_now_ns",
        "_origin_ns",
        "_responses",
        "last_contact_ns",
        "usual_ns",
    )

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._endpoints: tuple[TrackedEndpoint, ...] = ()
        self.last_contact_ns = clock()
        """The time at which the latest recorded call ended."""
        self._last_response_ns = self.last_contact_ns
        """The time at which any instance last responded."""
        self._now_ns = 0
        """The time used for decaying the estimates. It advances like real time, except when idle.
        """
        self._origin_ns = 0
        """The value of ``_now_ns`` at which an average instance has a cost of 1."""
        self._responses = 0
        """The number of responses that ``usual_ns`` is based on."""
        self.usual_ns = 0.0
        """The pool's average response time, or 0 before the first response."""

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to track, and give newly added endpoints the pool's average latency.

        An instance that returns after an outage must not keep its old estimate. That estimate has
        decayed to almost zero, so the instance would win every comparison.
        """
        before = set(self._endpoints)
        for endpoint in endpoints:
            if endpoint not in before:
                self._forget(endpoint)
                endpoint.failed_at_ns = None
                endpoint.waited_ns = 0
        self._endpoints = endpoints

    def observe(self, endpoint: TrackedEndpoint, elapsed_ns: int, ok: bool | None) -> bool:
        """Update the estimates with a finished call. Return False if the call was ignored.

        ``ok`` is None if the caller abandoned the call.
        """
        assert elapsed_ns >= 0, "The duration of a call must not be negative."
        if ok is None:
            endpoint.waited_ns += elapsed_ns
            if endpoint.waited_ns <= SLOW_FACTOR * self.usual_ns:
                return False
            endpoint.waited_ns = 0

        self._advance()
        if ok:
            self._trust(endpoint)
        elif endpoint.failed_at_ns is None:
            endpoint.failed_at_ns = self.last_contact_ns
        elif self.last_contact_ns - elapsed_ns >= endpoint.failed_at_ns:
            # This call began after the first failure, so it is a second one. An overlapping call
            # does not count, because one glitch may fail both.
            endpoint.is_out = True

        self._blend(endpoint, self._add_to_average(elapsed_ns) if ok else SLOWEST)
        return True

    def hold(self, endpoint: TrackedEndpoint) -> None:
        """Record a response that is not a sample. A low estimate moves toward the average."""
        self._advance()
        self._trust(endpoint)
        self._blend(endpoint, max(endpoint.cost / self.unit(), 1))

    def penalize(self, endpoint: TrackedEndpoint) -> None:
        """Give a broken instance a high estimate, which its next response resets."""
        unit = self.unit()
        endpoint.cost_unit = unit
        endpoint.cost = PENALTY * unit
        endpoint.is_out = True

    def _blend(self, endpoint: TrackedEndpoint, ratio: float) -> None:
        """Add a sample to an endpoint's moving average, unless it is the first sample."""
        unit = self.unit()
        endpoint.cost_unit = unit
        if endpoint.sampled_at_ns is None:
            endpoint.cost = unit
        else:
            # The new sample gets the weight that the old ones have lost. The old cost needs no
            # decay, because ``unit`` has grown instead.
            weight = 1 - exp((endpoint.sampled_at_ns - self._now_ns) / TAU_NS)
            endpoint.cost += ratio * weight * unit
        endpoint.sampled_at_ns = self._now_ns

    def _trust(self, endpoint: TrackedEndpoint) -> None:
        """Record that an instance has responded, which ends its consecutive failures.

        If the instance has just recovered, also reset the estimates of other instances that failed
        during the same outage.
        """
        if endpoint.is_out:
            self._forget(endpoint)
            for other in self._endpoints:
                # No instance has responded between its first failure and now.
                failed_in_same_outage = (other.failed_at_ns or 0) >= self._last_response_ns
                if other.is_out and failed_in_same_outage:
                    self._forget(other)

        self._last_response_ns = self.last_contact_ns
        endpoint.failed_at_ns = None
        endpoint.waited_ns = 0

    def _forget(self, endpoint: TrackedEndpoint) -> None:
        """Reset an endpoint's estimate to the pool's average."""
        unit = self.unit()
        endpoint.cost = unit
        endpoint.cost_unit = unit
        endpoint.sampled_at_ns = None
        endpoint.is_out = False

    def _add_to_average(self, elapsed_ns: int) -> float:
        """Add a response time to the pool's average, and return its ratio to the old average."""
        usual_ns = self.usual_ns or max(elapsed_ns, 1)
        ratio = min(elapsed_ns / usual_ns, SLOWEST)

        # The first response is often unusually slow, so the second response overwrites the average
        # instead of being blended into it.
        step = max(1 / max(self._responses, 1), USUAL_STEP)
        self._responses += 1
        self.usual_ns = max(usual_ns * (1 + (ratio - 1) * step), 1)
        return ratio

    def _advance(self) -> None:
        """Advance the decay clock by the time since the previous call, up to a limit."""
        clock_ns = self._clock()
        # Test tools such as freezegun move even the monotonic clock backward.
        silence_ns = max(clock_ns - self.last_contact_ns, 0)
        self._now_ns += min(silence_ns, SILENCE_NS_MAX)
        self.last_contact_ns = clock_ns

        if self._now_ns - self._origin_ns > ORIGIN_AGE_MAX_NS:
            self._move_origin()

    def unit(self) -> float:
        """Return the current cost of an instance with an average response time."""
        return exp((self._now_ns - self._origin_ns) / TAU_NS)

    def _move_origin(self) -> None:
        """Move the origin to the present, and scale all costs down to match."""
        shrink = exp((self._origin_ns - self._now_ns) / TAU_NS)
        for endpoint in self._endpoints:
            endpoint.cost = max(endpoint.cost * shrink, COST_MIN)
            endpoint.cost_unit = max(endpoint.cost_unit * shrink, COST_MIN)
        self._origin_ns = self._now_ns
