"""Weighted: picks each instance according to its weight, and spreads its picks evenly.

A schedule is computed when the weights change, and then repeated for ever.  It has ``slots``
picks.  An instance with share p of the weights gets ``p * slots`` of them, and this holds:

- each instance is picked exactly as often as its weight says if all weights are small whole numbers
  (or fractions of a power of two); otherwise its slots are rounded by less than one, and are at
  least one;
- at every point, the number of its picks so far differs by at most one from ``p`` times all picks
  so far;
- between two picks of the same instance there are at most ``ceil(2 / p)`` steps.

For that, the j-th pick of an instance must lie in the window of steps
``[floor(j / p), ceil((j + 1) / p))``.  Each step goes to the instance whose open window closes
first.  There is always a schedule that fits, and this rule finds it (P-fairness on one processor).
Picking the heaviest instance first, or the earliest deadline before its window opens, would bunch
the picks of a heavy instance.

Weight 0 drains an instance, so it never gets here.  An unknown weight is not 0: it counts as the
mean of the known ones.  A new schedule starts at a random step.  If it started at the first one,
and changes were more frequent than a period, the instances at its end would starve.

Sources: Baruah, Cohen, Plaxton, Varvel: Proportionate Progress (Algorithmica 15, 1996).  The bound
is that of Tijdeman, The chairman assignment problem (Discrete Mathematics 32, 1980).
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import accumulate, cycle
from math import gcd, lcm

from waypost.balance.endpoint import Endpoint
from waypost.balance.policy import Rng

SLOTS_MIN = 256
SLOTS_MAX = 16_384
"""The limit of a rounded schedule.  A slot takes about a microsecond to compute."""
SLOTS_OF_LIGHTEST = 8
"""The least that the lightest instance gets, if there are enough slots."""


class Weighted:
    """Picks by weight, along a schedule."""

    __slots__ = ("_next", "_random", "_shares")

    _next: Callable[[], Endpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._shares: dict[Endpoint, int] = {}

    def replace(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Compute a new schedule, unless instances and weights are unchanged."""
        slots = slots_of([endpoint.instance.weight for endpoint in endpoints])
        if any(endpoint.share < 1 for endpoint in endpoints):
            slots = slots_of([n * e.share for n, e in zip(slots, endpoints, strict=True)])
        shares = dict(zip(endpoints, slots, strict=True))
        if shares != self._shares:
            self._shares, self._next = shares, rotation(endpoints, slots, self._random())

    def pick(self) -> Endpoint:
        """Pick the next one of the schedule."""
        return self._next()

    def choose(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Pick any of these, with a probability according to its weight."""
        upto = list(accumulate(self._shares.get(endpoint, 1) for endpoint in endpoints))
        return endpoints[bisect_right(upto, self._random() * upto[-1])]


def rotation(endpoints: Sequence[Endpoint], slots: list[int], at: float) -> Callable[[], Endpoint]:
    """Return what gives the next pick of a schedule, beginning ``at`` this fraction of it."""
    schedule = [endpoints[i] for i in lay_out(slots)]
    start = int(at * len(schedule))
    return cycle(schedule[start:] + schedule[:start]).__next__


def slots_of(weights: Sequence[float | None]) -> list[int]:
    """Return how many slots each of these positive weights gets: at least one."""
    exact = _whole(weights)
    total = sum(exact)
    slots_max = max(SLOTS_MAX, 2 * len(exact))
    if total <= slots_max:
        return exact
    wanted = SLOTS_OF_LIGHTEST * total // min(exact)
    slots = min(max(wanted, SLOTS_MIN), slots_max)
    # Largest remainders: all get their whole slots, and the largest fractions get what is left.
    floors = [weight * slots // total for weight in exact]
    by_remainder = sorted(range(len(exact)), key=lambda i: -(exact[i] * slots % total))
    for i in by_remainder[: slots - sum(floors)]:
        floors[i] += 1
    return [max(floor, 1) for floor in floors]


def lay_out(shares: Sequence[int]) -> list[int]:
    """Spread ``shares[i]`` picks of each i evenly over a period of ``sum(shares)`` steps."""
    count = len(shares)
    period = sum(shares)
    # A job is one number made of its deadline and its owner: fast to compare, ties by list order.
    opening: list[list[int]] = [[] for _ in range(period)]
    for owner, share in enumerate(shares):
        for j in range(share):
            deadline = -(-(j + 1) * period // share)
            opening[j * period // share].append(deadline * count + owner)
    ready: list[int] = []
    order: list[int] = []
    for step, jobs in enumerate(opening, start=1):
        for job in jobs:
            heappush(ready, job)
        deadline, owner = divmod(heappop(ready), count)
        assert deadline >= step, "an instance missed its window"
        order.append(owner)
    return order


def _whole(weights: Sequence[float | None]) -> list[int]:
    """Return the same proportions in the smallest whole numbers, with unknown ones at the mean."""

    ratios = [None if weight is None else weight.as_integer_ratio() for weight in weights]
    known = [ratio for ratio in ratios if ratio is not None]
    if not known:
        return [1] * len(weights)
    denominator = lcm(*(below for _, below in known))
    mean = sum(above * (denominator // below) for above, below in known)  # times len(known)
    whole = [
        mean if ratio is None else ratio[0] * (denominator // ratio[1]) * len(known)
        for ratio in ratios
    ]
    divisor = gcd(*whole)
    return [weight // divisor for weight in whole]
