"""Estimates each instance's response time relative to the average of its pool.

Each response time is divided by the pool's average response time, so a sample of 1 is normal. A
pool-wide slowdown, such as a slow database, therefore penalizes no instance. An instance's estimate
is the moving average of its samples. Without new samples, the estimate halves every 6.9 s, so that
a slow instance is eventually tried again.

To avoid updating every estimate as time passes, this module uses forward decay. ``endpoint.cost``
stores the estimate multiplied by a factor that doubles every 6.9 s::

    unit = exp(time / TAU_NS)
    estimate = endpoint.cost / unit

For example, an estimate of 3 is stored as a cost of 6 while the unit is 2. After 6.9 s, the unit
is 4, and the unchanged cost means an estimate of 1.5. All endpoints of a pool share the unit, so a
policy can compare their costs directly.

An endpoint also stores ``cost_unit``, the unit at the time when its cost was last set. With it,
``least_response_time`` undoes the decay for an instance that may be hanging.

Sources: the EWMA balancers of Finagle and Linkerd (the 10 s time constant and the failure penalty),
and Cormode, Shkapenyuk, Srivastava and Xu, Forward Decay (ICDE 2009). Normalizing by the pool's
average is specific to Waypost.
"""

from collections.abc import Callable
from math import exp

from waypost._client.balance.endpoint import TrackedEndpoint

# The time constant with which old latency samples decay. Finagle and Linkerd also use 10 s.
TAU_NS = 10_000_000_000

# Two latency estimates are treated as equal if they differ by at most this factor. Smaller
# differences are usually measurement noise.
ALIKE = 2.0

SLOW_FACTOR = 2.0  # A response is normal if it takes up to this many times the pool's average.

# The largest sample, which is also that of a failed call. Any instance can be slow once, so a
# single pause must not dominate its estimate.
SLOWEST = 8.0

# The estimate for a broken instance. It decays to a normal value in about half a minute, and the
# instance then receives calls again.
PENALTY = 50.0

# The weight of each new response in the pool's moving average of response times. TCP uses the same
# weight to smooth round-trip times.
USUAL_STEP = 1 / 8

# The most time between two calls that counts toward the decay. The estimates would otherwise decay
# away while the consumer is idle, and a quiet consumer would keep forgetting that an instance
# hangs.
SILENCE_NS_MAX = 1_000_000_000

# How far the time may advance before the decay's origin is reset and the costs are rescaled. Costs
# grow by a factor of exp(300), or about 1e130, in this time, so they cannot overflow a float.
ORIGIN_AGE_MAX_NS = 300 * TAU_NS

# The lower bound for a cost, which prevents an underflow to 0. Costs are multiplied by the number
# of calls in flight, so a cost of 0 would make a busy instance appear idle.
COST_MIN = 1e-300


class Latency:
    """The latency estimates of one pool.

    The time by which estimates decay follows real time, but skips long idle periods.

    The class also maintains each endpoint's ``seems_down``. Two consecutive failures or a penalty
    set that flag. The instance's next response clears it, and resets the estimate to the average.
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
        self.last_contact_ns = clock()  # The time at which the latest recorded call ended.

        # The time at which any instance last responded.
        self._last_response_ns = self.last_contact_ns

        self._now_ns = 0  # The current time, without the long idle periods.
        self._origin_ns = 0  # The value of `_now_ns` at which the unit is 1.
        self._responses = 0  # The number of responses that `usual_ns` is based on.
        self.usual_ns = 0.0  # The pool's average response time, or 0 before the first response.

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to track, and give newly added endpoints the pool's average latency.

        An instance that returns after an outage must not keep its old estimate. That estimate has
        decayed to almost zero, so the instance would win every comparison.
        """
        before = set(self._endpoints)
        for endpoint in endpoints:
            if endpoint not in before:
                self._reset_estimate(endpoint)
                endpoint.failed_at_ns = None
                endpoint.abandoned_wait_ns = 0
        self._endpoints = endpoints

    def observe(self, endpoint: TrackedEndpoint, elapsed_ns: int, ok: bool | None) -> bool:
        """Update the estimates with a finished call. Return False if the call was ignored.

        ``ok`` is None if the caller abandoned the call.
        """
        assert elapsed_ns >= 0, "The duration of a call must not be negative."
        if ok is None:
            return self._observe_abandonment(endpoint, elapsed_ns)
        if not ok:
            self._observe_failure(endpoint, elapsed_ns)
            return True

        # Most calls succeed, so this case avoids the cost of a method of its own.
        self._advance()
        self._note_response(endpoint)

        usual_ns = self.usual_ns or max(elapsed_ns, 1)  # The first response is its own average.
        sample = min(elapsed_ns / usual_ns, SLOWEST)
        self._update_pool_average(usual_ns, sample)
        self._add_sample(endpoint, sample)
        return True

    def _observe_failure(self, endpoint: TrackedEndpoint, elapsed_ns: int) -> None:
        self._advance()
        ended_ns = self.last_contact_ns
        began_ns = ended_ns - elapsed_ns

        if endpoint.failed_at_ns is None:
            endpoint.failed_at_ns = ended_ns
        elif began_ns >= endpoint.failed_at_ns:
            # This is the second failure in a row. A call that began before the first failure does
            # not count, because one glitch may have failed both calls.
            endpoint.seems_down = True

        # The real duration would make an instance that fails quickly appear fast.
        self._add_sample(endpoint, SLOWEST)

    def _observe_abandonment(self, endpoint: TrackedEndpoint, elapsed_ns: int) -> bool:
        """Add up the durations of abandoned calls. Return True if they now count as a failure.

        A caller may give up early, so one short wait says nothing about the instance. The waits
        count as one failure once their total is longer than a normal response takes.
        """
        endpoint.abandoned_wait_ns += elapsed_ns
        if endpoint.abandoned_wait_ns <= SLOW_FACTOR * self.usual_ns:
            return False

        endpoint.abandoned_wait_ns = 0
        self._observe_failure(endpoint, elapsed_ns)
        return True

    def observe_unmeasured(self, endpoint: TrackedEndpoint) -> None:
        """Record a client error or a rejection, whose duration does not show the instance's speed.

        If these responses were ignored, the estimate of an instance that returns only such
        responses would decay until it appeared to be the fastest. The current estimate therefore
        serves as the sample, or the average if the estimate is better than that.
        """
        self._advance()
        self._note_response(endpoint)

        estimate = endpoint.cost / self.unit()
        self._add_sample(endpoint, max(estimate, 1))

    def penalize(self, endpoint: TrackedEndpoint) -> None:
        """Give a broken instance a high estimate, which its next response resets.

        The estimate keeps calls away from the instance even if too few others remain to eject it.
        """
        unit = self.unit()
        endpoint.cost_unit = unit
        endpoint.cost = PENALTY * unit
        endpoint.seems_down = True

    def _add_sample(self, endpoint: TrackedEndpoint, sample: float) -> None:
        unit = self.unit()
        endpoint.cost_unit = unit
        if endpoint.sampled_at_ns is None:
            # Ignore the first sample, which is often unusually slow, and start from the average.
            endpoint.cost = unit
        else:
            # The old samples have lost weight since the previous one, because the unit has grown.
            # The new sample gets the weight that they have lost. In terms of estimates, this is:
            #     new estimate = (1 - weight) * previous estimate + weight * sample
            weight = 1 - exp((endpoint.sampled_at_ns - self._now_ns) / TAU_NS)
            endpoint.cost += sample * weight * unit
        endpoint.sampled_at_ns = self._now_ns

    def _note_response(self, endpoint: TrackedEndpoint) -> None:
        """Record that an instance has responded, which ends its consecutive failures."""
        if endpoint.seems_down:
            self._reset_estimate(endpoint)
            self._forgive_outage(previous_response_ns=self._last_response_ns)

        self._last_response_ns = self.last_contact_ns
        endpoint.failed_at_ns = None
        endpoint.abandoned_wait_ns = 0

    def _forgive_outage(self, previous_response_ns: int) -> None:
        """Reset the estimates of the instances that began to fail while no instance responded.

        Those instances probably shared an outage with the instance that has just recovered.
        """
        for endpoint in self._endpoints:
            failed_at_ns = endpoint.failed_at_ns
            failed_in_outage = failed_at_ns is not None and failed_at_ns >= previous_response_ns
            if endpoint.seems_down and failed_in_outage:
                self._reset_estimate(endpoint)

    def _reset_estimate(self, endpoint: TrackedEndpoint) -> None:
        """Reset an endpoint's estimate to the pool's average."""
        unit = self.unit()
        endpoint.cost = unit
        endpoint.cost_unit = unit
        endpoint.sampled_at_ns = None
        endpoint.seems_down = False

    def _update_pool_average(self, usual_ns: float, sample: float) -> None:
        """Move the pool's average from ``usual_ns`` toward ``usual_ns * sample``."""
        # While there are few responses, the steps are larger: 1, 1, 1/2, 1/3 and so on. The second
        # step of 1 discards the first response, which is often unusually slow.
        warm_up_step = 1 / max(self._responses, 1)
        step = max(warm_up_step, USUAL_STEP)
        self._responses += 1

        relative_change = (sample - 1) * step
        self.usual_ns = max(usual_ns * (1 + relative_change), 1)  # It is a divisor, so avoid 0.

    def _advance(self) -> None:
        """Advance ``_now_ns`` by the time since the previous call, up to a limit."""
        clock_ns = self._clock()
        # Test tools such as freezegun move even the monotonic clock backward.
        silence_ns = max(clock_ns - self.last_contact_ns, 0)
        self._now_ns += min(silence_ns, SILENCE_NS_MAX)
        self.last_contact_ns = clock_ns

        if self._now_ns - self._origin_ns > ORIGIN_AGE_MAX_NS:
            self._move_origin()

    def unit(self) -> float:
        """Return the current unit, which is the cost of an instance of average speed."""
        return exp((self._now_ns - self._origin_ns) / TAU_NS)

    def _move_origin(self) -> None:
        """Reset the unit to 1 before it can overflow, and scale all costs down to match."""
        shrink = exp((self._origin_ns - self._now_ns) / TAU_NS)
        for endpoint in self._endpoints:
            endpoint.cost = max(endpoint.cost * shrink, COST_MIN)
            endpoint.cost_unit = max(endpoint.cost_unit * shrink, COST_MIN)
        self._origin_ns = self._now_ns
