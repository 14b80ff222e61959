"""The least-response-time policy, which picks the faster of two random instances.

A pick has three steps:

1. Sample two instances from the working set (see ``working_set``).
2. Keep the instance that is expected to respond sooner. The comparison uses the number of calls in
   flight, and the ``cost``, which measures the recent response time (see ``latency``).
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
from typing import ClassVar, Final

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.latency import ALIKE
from waypost._client.balance.policy import Rng
from waypost._client.balance.shares import lottery
from waypost._client.balance.working_set import WorkingSet

# After this many picks without an outcome, all instances are used again. The working set changes
# only when it learns outcomes, so a consumer that reports none would call the same few instances
# forever. Ordinary consumers stay below this number, although they leave fast calls unreported for
# 30 ms at a time.
_UNREPORTED_MAX: Final = 1_000


class LeastResponseTime:
    __slots__ = ("_overflow", "_random", "_tickets", "_working_set", "compared")
    uses_weights: ClassVar[bool] = True

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._working_set = WorkingSet(random)

        # The instances in the working set, which are called its members. A pick draws from this
        # sequence. If the members' weights differ, `lottery` has repeated each member in proportion
        # to its weight.
        self._tickets: Sequence[TrackedEndpoint] = ()

        # For each member, the instances outside the set that may take a call while it is busy.
        self._overflow: Mapping[TrackedEndpoint, Sequence[TrackedEndpoint]] = {}
        self.compared: tuple[TrackedEndpoint, ...] = ()  # The two candidates of the latest pick.

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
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
        """Rebuild ``_tickets``, in which each member has the weight ``portion * load_weight``.

        The portion is the relative amount of calls that the working set assigns to the member. The
        load weight comes from the registry, and is low if the instance reports a high load.
        """
        portions, self._overflow = self._working_set.select()
        load_weights = [member.load_weight for member in portions if member.last_call_succeeded]
        usual_load_weight = sum(load_weights) / len(load_weights) if load_weights else 1.0

        weights: list[float] = []
        for member, portion in portions.items():
            load_weight = member.load_weight
            if not member.last_call_succeeded:
                # An instance that returns errors at once reports no load, and must not get more
                # calls than the others for that.
                load_weight = min(load_weight, usual_load_weight)
            weights.append(portion * load_weight)

        members = tuple(portions)
        is_even = min(weights) == max(weights)
        self._tickets = members if is_even else lottery(members, weights, self._random())

    def note_call(
        self, endpoint: TrackedEndpoint, elapsed_ns: int, usual_ns: float, now_ns: int
    ) -> None:
        """Adapt the working set to a call that has ended."""
        if self._working_set.note_call(endpoint, elapsed_ns, usual_ns, now_ns):
            self.weigh()

    def pick(self) -> TrackedEndpoint:
        working_set = self._working_set
        working_set.calls += 1
        best = self._better_of_two(self._tickets)

        # The working set regularly resets ``calls`` while outcomes arrive. If none arrive, give the
        # instances outside the set a chance: a random instance that is similar to the winner
        # becomes the incumbent, so that it gets the call unless the winner is clearly better.
        if self._overflow:  # Some usable instances are outside the set.
            lacks_outcomes = working_set.calls > _UNREPORTED_MAX
            if lacks_outcomes:
                incumbent = working_set.random_similar_to(best)
                best = self._better(incumbent, best)

        # A call to a busy member needs another connection anyway, so it may as well leave the set.
        if best.in_flight:
            for other in self._overflow.get(best, ()):
                if other.in_flight < best.in_flight and not other.is_withdrawn:
                    best = self._better(best, other)
                    if not best.in_flight:
                        break
        return best

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick one of the given endpoints, as for a retry. The working set plays no part."""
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

    def _better(self, incumbent: TrackedEndpoint, challenger: TrackedEndpoint) -> TrackedEndpoint:
        """Return the challenger if it is expected to respond sooner, and otherwise the incumbent.

        The comparison deliberately favors the incumbent if the two are close.
        """
        self.compared = incumbent, challenger

        challenger_in_flight = challenger.in_flight
        if not challenger.last_call_succeeded and incumbent.last_call_succeeded:
            # The challenger may be idle only because it returns errors at once. It must not win
            # for that, so it counts as at least as busy as the incumbent.
            challenger_in_flight = max(challenger_in_flight, incumbent.in_flight)

        have_similar_costs = (
            incumbent.cost <= ALIKE * challenger.cost and challenger.cost <= ALIKE * incumbent.cost
        )
        if not have_similar_costs:
            return _with_shorter_wait(incumbent, challenger, challenger_in_flight)

        # A small difference in cost is noise, which could send all calls to one of two identical
        # replicas. Compare only the calls in flight per unit of registered weight.
        if not incumbent.in_flight:
            return incumbent

        # The challenger's load includes the new call. Otherwise, a challenger with a low weight
        # would win whenever it is idle. The loads are cross-multiplied to avoid dividing.
        incumbent_load = incumbent.in_flight * challenger.weight
        challenger_load = (challenger_in_flight + 1) * incumbent.weight
        return challenger if challenger_load <= incumbent_load else incumbent


def _with_shorter_wait(
    incumbent: TrackedEndpoint, challenger: TrackedEndpoint, challenger_in_flight: int
) -> TrackedEndpoint:
    """Return the endpoint with the lower ``cost * (in_flight + 1)``, or the incumbent in a tie.

    A cost is a relative response time multiplied by ``cost_unit``, the pool's unit at the time of
    the measurement. That unit doubles every 6.9 s. The same response time thus costs 3 now, and 6
    if it is measured 6.9 s later, so an instance that is not called looks faster and faster.
    """
    incumbent_cost = incumbent.cost
    challenger_cost = challenger.cost

    # An idle instance should look faster with time, so that it gets another try. An instance with
    # calls in flight must not, because it may hang. Convert its cost to the newer unit.
    newer_unit = max(incumbent.cost_unit, challenger.cost_unit)
    if incumbent.in_flight:
        incumbent_cost = incumbent_cost / incumbent.cost_unit * newer_unit
    if challenger.in_flight:
        challenger_cost = challenger_cost / challenger.cost_unit * newer_unit

    incumbent_wait = incumbent_cost * (incumbent.in_flight + 1)
    challenger_wait = challenger_cost * (challenger_in_flight + 1)
    return incumbent if incumbent_wait <= challenger_wait else challenger
