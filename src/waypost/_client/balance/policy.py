"""The interface of a policy, and the policies other than the default one.

A policy only chooses among a non-empty set of pickable instances. The pool filters out the others,
and tracks the calls.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import accumulate, count, repeat
from math import gcd, lcm
from operator import mod
from typing import ClassVar, Protocol

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.shares import lottery
from waypost.errors import Invalid
from waypost.model import Instance, InstanceId

# A function that returns a uniform random number in [0, 1), such as `random.random`.
Rng = Callable[[], float]

# The minimum length of a schedule whose weights have to be rounded. It keeps each instance's
# rounding error below 0.4% of the total traffic.
SLOTS_MIN = 256

# The maximum length of a schedule. Very large pools may use up to two slots per instance. Each slot
# takes about a microsecond to compute, so the limit keeps rebuilding the schedule fast.
SLOTS_MAX = 16_384

# The desired number of slots for the instance with the lowest weight. This limits the rounding
# error of that instance to one eighth of its share.
SLOTS_OF_LIGHTEST = 8


class Policy(Protocol):
    """A strategy for picking one of several instances.

    ``pick`` is performance-critical and takes no lock. While another thread runs ``replace``, it
    must return one of the old or the new instances.
    """

    # Whether the policy multiplies the shares by the effective weights.
    uses_weights: ClassVar[bool]

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to pick from, which are non-empty and sorted by id.

        Each endpoint has a positive ``share``, which scales its probability of being picked.
        """
        ...

    def pick(self) -> TrackedEndpoint: ...

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick an endpoint for a retry from a non-empty subset of the endpoints.

        Implementations must not advance their round-robin position here. Otherwise, if every call
        needed one retry, first attempts would reach only every other instance.
        """
        ...


class Random:
    """A policy that picks each instance with equal probability.

    It is stateless, so consumers that start together do not pick in lockstep. The load is less even
    than with round robin. With n calls to n instances, the busiest instance receives about
    ln n / ln ln n calls (Mitzenmacher and Upfal, Probability and Computing, section 5.2).
    """

    __slots__ = ("_endpoints", "_random")
    uses_weights: ClassVar[bool] = False

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._endpoints: Sequence[TrackedEndpoint] = ()

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        # The shares differ during slow start, for example.
        shares = [endpoint.share for endpoint in endpoints]
        is_even = min(shares) == max(shares)
        self._endpoints = endpoints if is_even else lottery(endpoints, shares, self._random())

    def pick(self) -> TrackedEndpoint:
        endpoints = self._endpoints
        return endpoints[int(self._random() * len(endpoints))]

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        return endpoints[int(self._random() * len(endpoints))]


class Weighted:
    """A policy that picks instances in proportion to their weights, evenly spaced.

    A schedule of ``slots`` picks is computed when the weights change, and is then repeated. An
    instance with the fraction p of the total weight gets ``p * slots`` picks, and:

    - The proportions are exact if all weights are small integers or binary fractions. Otherwise,
      each count is rounded by less than one slot, and is at least one.
    - At any point, an instance's pick count is within one of ``p`` times the total count.
    - Two picks of the same instance are at most ``ceil(2 / p)`` steps apart.

    Instances with weight 0 are drained and never reach the policy. A missing weight counts as 1. A
    new schedule starts at a random step, or else frequent changes would starve those at its end.
    """

    __slots__ = ("_next", "_random", "_slot_counts")
    uses_weights: ClassVar[bool] = True

    _next: Callable[[], TrackedEndpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random

        # The number of slots that each endpoint has in the current schedule.
        self._slot_counts: dict[TrackedEndpoint, int] = {}

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Compute a new schedule, unless instances and weights are unchanged."""
        slots = slots_of([endpoint.weight for endpoint in endpoints])
        # Slow start, overload and zone preference lower an endpoint's ``share`` below 1. Scale the
        # slots by the shares, and convert the results to whole numbers again.
        if any(endpoint.share < 1 for endpoint in endpoints):
            pairs = zip(endpoints, slots, strict=True)
            slots = slots_of([slot_count * endpoint.share for endpoint, slot_count in pairs])

        slot_counts = dict(zip(endpoints, slots, strict=True))
        if slot_counts != self._slot_counts:
            next_endpoint = rotation(endpoints, slots, self._random())
            self._slot_counts = slot_counts
            self._next = next_endpoint

    def pick(self) -> TrackedEndpoint:
        return self._next()

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick a random endpoint, with a probability proportional to its weight."""
        totals = list(accumulate(self._slot_counts.get(endpoint, 1) for endpoint in endpoints))
        point = self._random() * totals[-1]
        return endpoints[bisect_right(totals, point)]


def rotation(
    endpoints: Sequence[TrackedEndpoint], slots: list[int], at: float
) -> Callable[[], TrackedEndpoint]:
    """Return a function that cycles through the endpoints according to their slot counts.

    ``at`` is the starting position, as a fraction of the schedule's length.
    """
    schedule = [endpoints[i] for i in lay_out(slots)]
    return cycle_from(schedule, int(at * len(schedule)))


def cycle_from(endpoints: Sequence[TrackedEndpoint], start: int) -> Callable[[], TrackedEndpoint]:
    """Return a function that cycles through the endpoints, and that threads can share."""
    # The n-th call returns ``endpoints[(start + n) % len(endpoints)]``, without any Python code.
    # Unlike ``count``, ``itertools.cycle`` is not thread-safe on a free-threaded CPython 3.14.
    indexes = map(mod, count(start), repeat(len(endpoints)))
    rotating = map(list(endpoints).__getitem__, indexes)
    return rotating.__next__


def slots_of(weights: Sequence[float | None]) -> list[int]:
    """Convert positive weights to slot counts, with at least one slot for each weight."""
    exact = _whole(weights)
    total = sum(exact)
    slots_max = max(SLOTS_MAX, 2 * len(exact))
    if total <= slots_max:
        return exact

    wanted = SLOTS_OF_LIGHTEST * total // min(exact)
    slots = min(max(wanted, SLOTS_MIN), slots_max)

    # Use the largest remainder method: round down, and give the leftover slots to the largest
    # fractions.
    floors = [weight * slots // total for weight in exact]
    remainders = [weight * slots % total for weight in exact]
    by_remainder = sorted(range(len(exact)), key=lambda i: -remainders[i])
    for i in by_remainder[: slots - sum(floors)]:
        floors[i] += 1
    return [max(floor, 1) for floor in floors]


def lay_out(slot_counts: Sequence[int]) -> list[int]:
    """Return a schedule in which each index i appears ``slot_counts[i]`` times, evenly spaced.

    The j-th pick of an instance with the fraction p of the slots must fall within the window
    ``[floor(j / p), ceil((j + 1) / p))``. Each step goes to the instance whose open window closes
    first. A valid schedule always exists, and this rule finds it (P-fairness on one processor).
    Picking the heaviest instance first, or before a window opens, would cluster its picks.

    Sources: Baruah, Cohen, Plaxton and Varvel, Proportionate Progress (Algorithmica 15, 1996). The
    bound is from Tijdeman, The chairman assignment problem (Discrete Mathematics 32, 1980).
    """
    instance_count = len(slot_counts)
    period = sum(slot_counts)

    # Encode each pick's deadline and instance index as one integer. Integers compare faster than
    # tuples, and the lower index wins if two deadlines are equal.
    opening: list[list[int]] = [[] for _ in range(period)]  # The picks whose window opens, by step
    for index, slot_count in enumerate(slot_counts):
        for j in range(slot_count):
            opens = j * period // slot_count
            deadline = ((j + 1) * period + slot_count - 1) // slot_count  # This division rounds up.
            opening[opens].append(deadline * instance_count + index)

    ready: list[int] = []
    order: list[int] = []
    for step, picks in enumerate(opening, start=1):
        for pick in picks:
            heappush(ready, pick)
        deadline, index = divmod(heappop(ready), instance_count)
        assert deadline >= step, "Every pick must be scheduled within its window."
        order.append(index)
    return order


def _whole(weights: Sequence[float | None]) -> list[int]:
    """Convert the weights to the smallest integers that have the same ratios."""
    ratios = [(weight or 1).as_integer_ratio() for weight in weights]
    common = lcm(*(denominator for _, denominator in ratios))
    whole = [numerator * (common // denominator) for numerator, denominator in ratios]
    divisor = gcd(*whole)
    return [weight // divisor for weight in whole]


class RoundRobin:
    """A policy that picks the instances in turn, ordered by id.

    With n unchanged instances, any n consecutive picks include each instance once. After a change,
    the rotation continues from the last pick, because restarting it would favor low ids. The first
    pick is random, so that consumers that start together do not pick in lockstep.
    """

    __slots__ = ("_last", "_next", "_random")
    uses_weights: ClassVar[bool] = False

    _next: Callable[[], TrackedEndpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._last: TrackedEndpoint | None = None

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints, and continue the rotation after the last pick."""
        shares = [endpoint.share for endpoint in endpoints]
        if min(shares) < max(shares):
            # Some instances get fewer calls, as during slow start. That needs a weighted schedule,
            # which starts at a random position instead of after the last pick.
            self._next = rotation(endpoints, slots_of(shares), self._random())
            return

        if self._last is None:
            start = int(self._random() * len(endpoints))
        else:
            start = bisect_right(endpoints, self._last.id, key=lambda endpoint: endpoint.id)
        self._next = cycle_from(endpoints, start)

    def pick(self) -> TrackedEndpoint:
        self._last = endpoint = self._next()
        return endpoint

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        return endpoints[int(self._random() * len(endpoints))]


class Endpoint(Protocol):
    """An instance that can receive a call, as one consumer sees it.

    Do not assign to its attributes. They are the client's own state, and only type checkers reject
    an assignment, because a check at run time would slow down every call.
    """

    @property
    def id(self) -> InstanceId:
        """The instance id."""
        ...

    @property
    def instance(self) -> Instance:
        """The instance as its provider registered it, with its address, weight and metadata."""
        ...

    @property
    def in_flight(self) -> int:
        """The number of this consumer's calls to the instance that have not ended."""
        ...


PolicyFunction = Callable[[Sequence[Endpoint]], Endpoint]
"""A policy of your own, which receives one or more endpoints and returns one of them."""


class Custom:
    """A user's own policy, which calls a ``PolicyFunction``.

    The function does not see shares. Instead, an instance with a reduced share is offered for only
    that fraction of the calls, so slow start, zones and overload apply to every function.
    """

    __slots__ = ("_endpoints", "_function", "_random")
    uses_weights: ClassVar[bool] = True

    def __init__(self, function: PolicyFunction, random: Rng) -> None:
        self._function = function
        self._random = random
        self._endpoints: Sequence[TrackedEndpoint] = ()

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        self._endpoints = endpoints

    def pick(self) -> TrackedEndpoint:
        return self.pick_among(self._endpoints)

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        # Copy the shares, because another thread may update them.
        shares = [endpoint.share for endpoint in endpoints]
        largest = max(shares)

        # Offer each endpoint with the probability share / largest, so at least one is offered.
        offered = tuple(
            endpoint
            for endpoint, share in zip(endpoints, shares, strict=True)
            if share == largest or self._random() * largest < share
        )

        chosen = self._function(offered)
        for endpoint in offered:
            if endpoint is chosen:
                return endpoint

        raise Invalid(
            f"The policy function returned {chosen!r}, which is not one of the objects that it "
            "received in this call. Return one of those, not a copy or an endpoint from an earlier "
            "call.",
            field="policy",
        )
