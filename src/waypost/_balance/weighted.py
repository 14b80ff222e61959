"""The weighted policy, which picks instances in proportion to their weights, evenly spaced.

A schedule of ``slots`` picks is computed when the weights change, and is then repeated. An instance
with the fraction p of the total weight gets ``p * slots`` picks, with these guarantees:

- The proportions are exact if all weights are small integers or binary fractions. Otherwise, each
  count is rounded by less than one slot, and is at least one.
- At any point, an instance's pick count is within one of ``p`` times the total count.
- Two picks of the same instance are at most ``ceil(2 / p)`` steps apart.

To achieve this, the j-th pick of an instance must fall within the window ``[floor(j / p), ceil((j +
1) / p))``. Each step goes to the instance whose open window closes first. A valid schedule always
exists, and this rule finds it (P-fairness on one processor). Picking the heaviest instance first,
or picking before a window opens, would cluster the picks of a heavy instance.

Instances with weight 0 are drained and never reach the policy. A missing weight counts as 1.
A new schedule starts at a random step, or else frequent changes would starve
the instances at its end.

Sources: Baruah, Cohen, Plaxton and Varvel, Proportionate Progress (Algorithmica 15, 1996). The
bound is from Tijdeman, The chairman assignment problem (Discrete Mathematics 32, 1980).
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import accumulate, count, repeat
from math import gcd, lcm
from operator import mod

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.policy import Rng

SLOTS_MIN = 256
"""The minimum length of a schedule whose weights have to be rounded.

With this many slots, each instance's rounding error is below 0.4% of the total traffic.
"""
SLOTS_MAX = 16_384
"""The maximum length of a schedule. Very large pools may use up to two slots per instance.

Each slot takes about a microsecond to compute, so the limit keeps rebuilding the schedule fast.
"""
SLOTS_OF_LIGHTEST = 8
"""The desired number of slots for the instance with the lowest weight.

This limits the rounding error of that instance to one eighth of its share.
"""


class Weighted:
    """A policy that picks instances in proportion to their weights."""

    __slots__ = ("_next", "_random", "_slot_counts")

    _next: Callable[[], TrackedEndpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._slot_counts: dict[TrackedEndpoint, int] = {}
        """The number of slots that each endpoint has in the current schedule."""

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Compute a new schedule, unless instances and weights are unchanged."""
        slots = slots_of([endpoint.instance.weight for endpoint in endpoints])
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
        """Pick the next endpoint in the schedule."""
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
    """Return a schedule in which each index i appears ``slot_counts[i]`` times, evenly spaced."""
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
