"""Estimates how slow each instance is, compared with the usual response time of its pool.

An answer is compared with the usual response time at that moment, an average over the whole pool.
So what affects everybody, such as a cold start or a slow database, makes no instance look worse
than another.  Each instance has an average of these ratios that forgets half of the past within 6.9
s.  Old observations fade, so a slow instance is tried again later.

No single call decides, because many instances are slow once: at their first request, which teaches
nothing at all, or during a garbage collection.  An answer counts as at most ``SLOWEST`` times the
usual time.  A failure counts the same, because an instance that fails fast must not look fast.  But
a second failure in a row counts as ``PENALTY``, and at once: the instance is out.  It is tried
again after about half a minute, or, if all had failed, when another one answers again.  Two calls
that were open at the same time are not two failures in a row, because one hiccup may have ended
both.

If a caller gives up, an answer would have taken at least as long as it had waited.  Such calls
count as a failure, whatever the deadline was, once callers have waited ``PATIENCE`` times the usual
time without an answer.  Before that, they say nothing.

Fading costs nothing when averages are compared.  As all of them fade by the same factor, it is
enough to compare ``cost = average * exp(t / TAU)`` with the ``t`` of their samples.  ``t`` starts
at an origin that is moved before the exponential grows too large.  Time passes only with calls, by
at most ``SILENCE_NS_MAX`` from one to the next.  So a night without calls makes no instance look
faster, and a consumer with few calls does not spend most of them on an instance that hangs.

Sources: the EWMA balancers of Finagle and linkerd (10 s, and a penalty for failures); Cormode,
Shkapenyuk, Srivastava, Xu: Forward Decay (ICDE 2009).  The comparison with the usual response time
is our own.
"""

from collections.abc import Callable
from math import exp

from waypost.balance.endpoint import Endpoint

TAU_NS = 10_000_000_000
"""The time constant with which the past is forgotten."""
ALIKE = 2.0
"""Response times within this factor of each other do not show which instance is faster."""
PATIENCE = 2.0
"""How many usual response times callers wait, all together, before the instance counts as late."""
SLOWEST = 8.0
PENALTY = 50.0
USUAL_STEP = 1 / 8
"""The weight of one answer in the usual response time.  TCP uses the same for round-trip times."""
SILENCE_NS_MAX = 1_000_000_000
ORIGIN_AGE_MAX_NS = 300 * TAU_NS
"""exp(300) is 1e130, far from the limit of a float even after multiplications."""
COST_MIN = 1e-300
"""For an instance without calls for hours, so that its open calls still make a difference."""


class Latency:
    """The estimates of one pool.

    The costs of its endpoints have the same unit, which belongs to ``_origin_ns``.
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
        self._endpoints: tuple[Endpoint, ...] = ()
        self.last_contact_ns = self._last_response_ns = clock()
        self._now_ns = 0
        """The time for fading: that of the clock, without long silences."""
        self._origin_ns = 0
        self._responses = 0
        self.usual_ns = 0.0
        """The usual response time; 0 before the first answer."""

    def replace(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Compare these from now on.  New and returning ones start with the usual response time.

        Otherwise an instance that comes back after a health problem would have an average that has
        faded to nothing, and would attract every call for which it is drawn.
        """
        before = set(self._endpoints)
        for endpoint in endpoints:
            if endpoint not in before:
                self._forget(endpoint)
                endpoint.failed_at_ns = None
                endpoint.waited_ns = 0
        self._endpoints = endpoints

    def observe(self, endpoint: Endpoint, elapsed_ns: int, ok: bool | None) -> bool:
        """Learn from a call, and tell whether it says anything.

        ``ok`` is None if its caller has given up.
        """
        assert elapsed_ns >= 0, "a call cannot finish before it starts"
        if ok is None:
            endpoint.waited_ns += elapsed_ns
            if endpoint.waited_ns <= PATIENCE * self.usual_ns:
                return False
            endpoint.waited_ns = 0
        self._advance()
        ratio = self._ratio(elapsed_ns) if ok else SLOWEST
        if ok:
            self._trust(endpoint)
        elif self._has_failed_before(endpoint, elapsed_ns):
            endpoint.is_out = True
        if endpoint.is_out:
            endpoint.cost = PENALTY * self.unit()
        elif endpoint.sampled_at_ns is None:
            endpoint.cost = self.unit()
        else:
            weight = 1 - exp((endpoint.sampled_at_ns - self._now_ns) / TAU_NS)
            endpoint.cost += ratio * weight * self.unit()
        endpoint.sampled_at_ns = self._now_ns
        if not ok and endpoint.failed_at_ns is None:
            endpoint.failed_at_ns = self.last_contact_ns
        return True

    def _trust(self, endpoint: Endpoint) -> None:
        """Note an answer, and give another chance to the instances that failed together with it."""
        if endpoint.is_out:
            self._forget(endpoint)
            for one in self._endpoints:
                if one.is_out and (one.failed_at_ns or 0) >= self._last_response_ns:
                    self._forget(one)
        self._last_response_ns = self.last_contact_ns
        endpoint.failed_at_ns = None
        endpoint.waited_ns = 0

    def _forget(self, endpoint: Endpoint) -> None:
        """Assume the usual response time."""
        endpoint.cost = self.unit()
        endpoint.sampled_at_ns = None
        endpoint.is_out = False

    def _ratio(self, elapsed_ns: int) -> float:
        """Compare an answer with the usual response time, and update that."""
        usual_ns = self.usual_ns or max(elapsed_ns, 1)
        ratio = min(elapsed_ns / usual_ns, SLOWEST)
        # The very first answer is often slow, so the second one replaces it.
        step = max(1 / max(self._responses, 1), USUAL_STEP)
        self._responses += 1
        self.usual_ns = max(usual_ns * (1 + (ratio - 1) * step), 1)
        return ratio

    def _has_failed_before(self, endpoint: Endpoint, elapsed_ns: int) -> bool:
        """Whether it had failed before this call began, and has not answered since."""
        failed_at_ns = endpoint.failed_at_ns
        return failed_at_ns is not None and self.last_contact_ns - elapsed_ns >= failed_at_ns

    def _advance(self) -> None:
        last_contact_ns = self._clock()
        self._now_ns += min(last_contact_ns - self.last_contact_ns, SILENCE_NS_MAX)
        self.last_contact_ns = last_contact_ns
        if self._now_ns - self._origin_ns > ORIGIN_AGE_MAX_NS:
            self._move_origin()

    def unit(self) -> float:
        """The cost of an instance that is as fast as usual."""
        return exp((self._now_ns - self._origin_ns) / TAU_NS)

    def _move_origin(self) -> None:
        shrink = exp((self._origin_ns - self._now_ns) / TAU_NS)
        for endpoint in self._endpoints:
            endpoint.cost = max(endpoint.cost * shrink, COST_MIN)
        self._origin_ns = self._now_ns
