"""The least-response-time policy, which picks the faster of two random instances.

The expected response time is ``estimate * (in_flight + 1)``. If the two estimates are similar, the
instance with fewer calls in flight wins. Otherwise, measurement noise could send all calls to one
of two identical replicas.

Sampling two instances limits each instance to twice its fair share of calls. Always choosing the
best instance would send the traffic of all consumers to it, even though a broken instance that
fails within a millisecond can appear to be the best.

The two sampled instances are distinct. If they could be the same, a pool of two instances would
pick the busier one a quarter of the time. In a tie, the first sampled instance wins, which is also
a random choice.

An instance that returns errors immediately always has the fewest calls in flight and reports no
load. While its calls yield no latency samples, it therefore gains nothing from either number.

These properties assume uniform sampling. If traffic shares, registered weights or load weights
differ, sampling is weighted by them, and the two samples may be the same instance.

The samples come from the consumer's ``working_set``. If the chosen member is busy, the call needs
another connection anyway, so it goes to the next idle instance outside the set.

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

Only outcomes resize and rotate the working set, so a consumer that reports none would keep its
first members forever. Other consumers also skip the outcomes of fast calls for ``pool.KNOWN_S``,
but they make fewer calls than this in that time.
"""


class LeastResponseTime:
    """A policy that samples two random instances and picks the one expected to respond sooner."""

    __slots__ = ("_overflow", "_random", "_tickets", "_working_set", "compared")

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._working_set = WorkingSet(random)
        self._tickets: Sequence[TrackedEndpoint] = ()
        """The members of the working set, each repeated in proportion to its weight."""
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
        """Apply the current working set and load weights."""
        shares, self._overflow = self._working_set.select()
        measured = [member.load_weight for member in shares if not member.is_unmeasured]
        usual_load_weight = sum(measured) / len(measured) if measured else 1.0

        weights: list[float] = []
        for member, share in shares.items():
            load_weight = member.load_weight
            if member.is_unmeasured:  # It must not gain from reporting no load.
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

        # Outcomes regularly reset ``calls``, so a high count means that none arrive. The working
        # set then never rotates, so let a random similar instance compete with its member.
        if self._overflow and working_set.calls > _UNREPORTED_MAX:
            best = self._better(working_set.any_like(best), best)

        if best.in_flight:  # Look for a less busy instance outside the working set.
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
        """Sample two endpoints at random, and return the one that is expected to respond sooner."""
        n = len(endpoints)
        # One random number is cheaper than two, so draw one of the n * (n - 1) ordered pairs. The
        # remainder of its division by n is the first index. The quotient, from 0 to n - 2, is the
        # number of endpoints to skip backward to the second. A negative index wraps around.
        pair = floor(self._random() * (n * (n - 1)))
        first = pair % n
        return self._better(endpoints[first], endpoints[first - 1 - pair // n])

    def _better(self, a: TrackedEndpoint, b: TrackedEndpoint) -> TrackedEndpoint:
        """Return the endpoint that is expected to respond sooner, or ``a`` in a tie."""
        self.compared = a, b
        b_in_flight = b.in_flight
        if b.is_unmeasured and not a.is_unmeasured:
            # b may be idle only because it returns errors at once, so it counts as no less busy
            # than a. The reverse case is not adjusted.
            b_in_flight = max(b_in_flight, a.in_flight)

        are_alike = a.cost <= ALIKE * b.cost and b.cost <= ALIKE * a.cost
        if are_alike:
            # Stay with a, the random choice, unless b would be no busier even with the new call:
            #     (b_in_flight + 1) / b.weight <= a.in_flight / a.weight
            # Without the + 1, an instance with a low weight would win whenever it is idle. The test
            # below is multiplied by both weights, and is skipped if a is idle.
            is_a_busier = a.in_flight and a.in_flight * b.weight >= (b_in_flight + 1) * a.weight
            return b if is_a_busier else a

        # ``cost`` is a relative latency times ``cost_unit``, the unit when it was last set. The
        # unit grows with time (see ``latency``), so an old cost looks low, and an idle instance is
        # tried again. An instance that hangs gets no samples either, and would soon look fastest.
        # The cost of an instance with calls in flight is therefore converted to the newer unit.
        newer_unit = max(a.cost_unit, b.cost_unit)
        a_cost = a.cost / a.cost_unit * newer_unit if a.in_flight else a.cost
        b_cost = b.cost / b.cost_unit * newer_unit if b.in_flight else b.cost

        a_expected = a_cost * (a.in_flight + 1)
        b_expected = b_cost * (b_in_flight + 1)
        return a if a_expected <= b_expected else b
