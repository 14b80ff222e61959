"""The least-response-time policy, which picks the faster of two random instances.

A pick has three steps:

1. Sample two instances from the *working set*. That is the subset of the instances which this
   consumer currently calls, so that it can reuse their connections (see ``working_set``).
2. Keep the instance that is expected to respond sooner. The comparison uses the number of calls in
   flight, and the ``cost``, which is proportional to the recent response time (see ``latency``).
3. If that instance is busy, look for a less busy one outside the working set.

The policy does not simply take the best of all instances, because every consumer would then send
its calls there. A broken instance that fails within a millisecond can even appear to be the best.
With two samples, an instance gets at most twice its fair share of the calls.

Sources: Mitzenmacher, The Power of Two Choices in Randomized Load Balancing (IEEE TPDS 12, 2001)
and How Useful Is Old Information? (IEEE TPDS 11, 2000). The load metric comes from the peak EWMA
balancers of Finagle and Linkerd.
"""

from collections.abc import Mapping, Sequence
from math import floor
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.latency import ALIKE
from waypost._balance.policy import Rng
from waypost._balance.shares import lottery
from waypost._balance.working_set import WorkingSet

_UNREPORTED_MAX: Final = 1_000
"""The number of picks without an outcome after which all instances are used again.

The working set changes its instances only when it learns the outcomes of calls. A consumer that
reports no outcomes would therefore call the same few instances forever. Ordinary consumers stay
below this number, although they leave fast calls unreported for 30 ms at a time (``pool.KNOWN_S``).
"""


class LeastResponseTime:
    """A policy that samples two random instances and picks the one expected to respond sooner."""

    __slots__ = ("_overflow", "_random", "_tickets", "_working_set", "compared")

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._working_set = WorkingSet(random)
        self._tickets: Sequence[TrackedEndpoint] = ()
        """The instances in the working set, which are called its members.

        If their weights differ, each member is repeated in proportion to its weight.
        """
        self._overflow: Mapping[TrackedEndpoint, Sequence[TrackedEndpoint]] = {}
        """For each member, the instances outside the set that may take a call while it is busy."""
        self.compared: tuple[TrackedEndpoint, ...] = ()
        """The two endpoints that the latest pick compared."""

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to pick from."""
        self._working_set.replace(endpoints)
        self.weigh()

    def withdraw(self, endpoint: TrackedEndpoint) -> bool:
        """Stop picking an endpoint. Return False, and do nothing, if it is in use."""
        if endpoint.in_flight or endpoint in self._tickets:
            return False
        endpoint.is_withdrawn = True
        self._working_set.discard(endpoint)
        return True

    def weigh(self) -> None:
        """Rebuild ``_tickets`` from the current working set and load weights.

        The registry gives a low load weight to an instance that reports more load than its peers.
        """
        shares, self._overflow = self._working_set.select()
        measured = [member.load_weight for member in shares if not member.is_unmeasured]
        usual_load_weight = sum(measured) / len(measured) if measured else 1.0

        weights: list[float] = []
        for member, share in shares.items():
            load_weight = member.load_weight
            if member.is_unmeasured:
                # Its latest call did not succeed. An instance that returns errors at once reports
                # no load, and must not get more calls than the others for that.
                load_weight = min(load_weight, usual_load_weight)
            weights.append(share * load_weight)

        members = tuple(shares)
        is_even = min(weights) == max(weights)
        self._tickets = members if is_even else lottery(members, weights, self._random())

    def note_call(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, usual_ns: float, now_ns: int
    ) -> None:
        """Adapt the working set to a call that has ended."""
        if self._working_set.note_call(endpoint, elapsed_ns, usual_ns, now_ns):
            self.weigh()

    def pick(self) -> TrackedEndpoint:
        """Pick the instance for a new call."""
        working_set = self._working_set
        working_set.calls += 1
        best = self._better_of_two(self._tickets)

        # The working set regularly resets ``calls`` while outcomes arrive. If none arrive, give the
        # instances outside the set a chance, by comparing the winner with a random similar one.
        if self._overflow:  # Some usable instances are outside the set.
            lacks_outcomes = working_set.calls > _UNREPORTED_MAX
            if lacks_outcomes:
                best = self._better(working_set.any_like(best), best)

        # A call to a busy member needs another connection anyway, so it may as well leave the set.
        if best.in_flight:
            for other in self._overflow.get(best, ()):
                if other.in_flight < best.in_flight and not other.is_withdrawn:
                    best = self._better(best, other)
                    if not best.in_flight:
                        break
        return best

    def choose(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick one of the endpoints for a retry."""
        weights = [endpoint.weight for endpoint in endpoints]
        if min(weights) < max(weights):
            endpoints = lottery(endpoints, weights, self._random())
        return self._better_of_two(endpoints)

    def _better_of_two(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Sample two entries at random, and return the one that is expected to respond sooner.

        The entries have different indexes. If an entry could be drawn twice, a pool of two
        instances would pick the busier instance a quarter of the time.
        """
        # One random number is cheaper than two, so draw one of the n * (n - 1) ordered pairs.
        n = len(endpoints)
        pair = floor(self._random() * (n * (n - 1)))
        first = pair % n  # From 0 to n - 1.
        distance = 1 + pair // n  # From 1 to n - 1.
        second = first - distance  # A negative index wraps around.
        return self._better(endpoints[first], endpoints[second])

    def _better(self, a: TrackedEndpoint, b: TrackedEndpoint) -> TrackedEndpoint:
        """Return ``b`` if it is expected to respond sooner than ``a``, and otherwise ``a``."""
        self.compared = a, b

        b_in_flight = b.in_flight
        if b.is_unmeasured and not a.is_unmeasured:
            # b's latest call did not succeed, so b may be idle only because it returns errors at
            # once. It must not take the call from a for that, so it counts as at least as busy.
            b_in_flight = max(b_in_flight, a.in_flight)

        have_similar_costs = a.cost <= ALIKE * b.cost and b.cost <= ALIKE * a.cost
        if not have_similar_costs:
            return _with_shorter_wait(a, b, b_in_flight)

        # A small difference in cost is noise, which could send all calls to one of two identical
        # replicas. Compare only the calls in flight per unit of weight, and count the new call for
        # b. Otherwise, an instance with a low weight would win whenever it is idle.
        if not a.in_flight:
            return a
        a_load = a.in_flight * b.weight  # Cross-multiplied, in place of dividing by a.weight.
        b_load = (b_in_flight + 1) * a.weight
        return b if b_load <= a_load else a


def _with_shorter_wait(a: TrackedEndpoint, b: TrackedEndpoint, b_in_flight: int) -> TrackedEndpoint:
    """Return the endpoint with the lower ``cost * (in_flight + 1)``, or ``a`` in a tie."""
    # Costs are stored in a unit that grows with time, so a cost that was set long ago looks low.
    # For an idle instance this is intended, because the instance then gets another try.
    a_cost = a.cost
    b_cost = b.cost

    # An instance with calls in flight may have an old cost because it hangs, and must not look
    # faster for that. Convert its cost from the unit in which it was set to the newer unit.
    newer_unit = max(a.cost_unit, b.cost_unit)
    if a.in_flight:
        a_cost = a_cost / a.cost_unit * newer_unit
    if b.in_flight:
        b_cost = b_cost / b.cost_unit * newer_unit

    a_wait = a_cost * (a.in_flight + 1)
    b_wait = b_cost * (b_in_flight + 1)
    return a if a_wait <= b_wait else b
