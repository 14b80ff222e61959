"""Sends calls with the same key to the same instance, by consistent hashing with bounded loads.

Each key ranks the instances by weighted rendezvous hashing. The order of two instances depends only
on the key, their names and their weights, so all processes agree, and a new instance takes keys
only for itself. A call goes to the first instance that is usable and not above the load bound.

The name is the ``lasting_name``, which survives a restart. An old and a new process at one address
share their name, and therefore their keys, so their overlap moves no key to another address.

The bound applies to each consumer's recent picks. A bound on calls in flight would have no effect
on many consumers that make one call each. However, the picks of a consumer that is mostly idle, or
that serves only a few keys, are uneven without overloading any instance. Such a consumer applies
the bound only to an instance on which it has many calls in flight.

Sources: Thaler and Ravishankar, Using Name-Based Mappings to Increase Hit Rates (IEEE/ACM ToN 6,
1998). Schindelhauer and Schomaker, Weighted Distributed Hash Tables (SPAA 2005). Mirrokni, Thorup
and Zadimoghaddam, Consistent Hashing with Bounded Loads (SODA 2018).
"""

from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b, shake_128
from heapq import heappop, heappush
from math import log
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._protocol.generated_ids import lasting_name

AffinityKey = str | bytes | int
"""A value that identifies related calls. A number or a string equals its text in UTF-8."""

_BOUND: Final = 1.15
"""The most picks that an instance receives, as a multiple of its fair share.

A lower bound moves more calls away from their first choice, which lowers the hit rate of caches.
"""
_RECENT_PER_INSTANCE: Final = 48
_RECENT_MIN: Final = 768
"""The number of picks at which the counts are halved, for each instance and at least in total.

With fewer picks, an instance would often reach the bound by chance.
"""
_MANY_KEYS: Final = 50
"""The number of recent keys from which a consumer's picks are a sample of the service's load."""
_BUSY_GAP_NS: Final = 20_000_000
_BUSY_GAP_RESPONSES: Final = 4
"""The longest average time between the picks of a busy consumer, absolute and in response times.

The second limit covers slow services such as model servers, which a few calls per second can fill.
"""
_MANY_IN_FLIGHT: Final = 16
"""The number of calls in flight on one instance that is more than a user's session causes."""
_COLUMNS: Final = 1024
"""The number of precomputed bytes per instance. The instances' shares of the keys vary by 3%."""
_LEVELS: Final = bytes(range(256))


def digest_of(key: AffinityKey) -> bytes:
    """Hash a key to a short value that is the same in every process."""
    data = key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")
    return blake2b(data, digest_size=16).digest()


def fraction_of(digest: bytes, name: str) -> float:
    """Hash a key's digest and a name to a uniform number in [0, 1)."""
    data = digest + name.encode(errors="surrogatepass")
    return int.from_bytes(blake2b(data, digest_size=5).digest()) / (1 << 40)


def distance(fraction: float) -> float:
    """Convert a uniform number in [0, 1) to an exponentially distributed number.

    If such numbers are divided by weights, each is the smallest in proportion to its weight.
    """
    return -log(1 - fraction)


class Ranking:
    """The order in which each key prefers a fixed set of instances.

    Hashing the key with every instance would take a millisecond in a large pool. The first byte of
    each hash, its *level*, therefore comes from a table, in which the key selects a column and an
    offset. Only the few instances on the lowest levels need the rest of their hash.
    """

    def __init__(
        self, weights: dict[TrackedEndpoint, float], names: dict[TrackedEndpoint, str]
    ) -> None:
        self.weights, self.names = weights, names
        self._endpoints = tuple(weights)
        self._heaviest = max(weights.values(), default=1.0)
        self._table = b"".join(
            shake_128(digest_of(names[each])).digest(_COLUMNS) for each in weights
        )

    def of(self, digest: bytes) -> Iterator[TrackedEndpoint]:
        """Yield all instances, beginning with the key's first choice."""
        column, offset = int.from_bytes(digest[:4]) % _COLUMNS, digest[4]
        levels = self._table[column::_COLUMNS].translate(_LEVELS[offset:] + _LEVELS[:offset])
        nearest: list[tuple[float, int]] = []
        for level in _LEVELS if len(levels) > len(_LEVELS) // 4 else sorted(set(levels)):
            while nearest and nearest[0][0] <= distance(level / 256) / self._heaviest:
                yield self._endpoints[heappop(nearest)[1]]
            index = -1
            while (index := levels.find(level, index + 1)) >= 0:
                endpoint = self._endpoints[index]
                fraction = (level + fraction_of(digest, self.names[endpoint])) / 256
                heappush(nearest, (distance(fraction) / self.weights[endpoint], index))
        for _, index in sorted(nearest):
            yield self._endpoints[index]


class Affinity:
    """Picks instances for keys, and counts the recent picks.

    Threads update the counts without a lock, because the effect of a lost update decays.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self.ranking = Ranking({}, {})
        self._capacity = 0.0
        self._counts: dict[TrackedEndpoint, float] = {}
        self._total = 0.0
        self._is_busy = False
        self._begin_period()

    def replace(self, endpoints: Sequence[TrackedEndpoint]) -> None:
        """Set the healthy instances, including those that are ejected or in other zones."""
        weights = {each: each.instance.weight or 1.0 for each in endpoints}
        names = {each: lasting_name(each.instance) for each in endpoints}
        capacities: dict[str, float] = {}
        for each, name in names.items():
            capacities[name] = max(capacities.get(name, 0), weights[each] * each.key_share)
        self._capacity = sum(capacities.values())
        if (weights, names) != (self.ranking.weights, self.ranking.names):
            self.ranking = Ranking(weights, names)

    def pick(self, digest: bytes, usual_ns: float) -> TrackedEndpoint | None:
        """Pick the instance for a first attempt, or return None if no instance accepts the key.

        ``usual_ns`` is the service's average response time.
        """
        ranking, counts = self.ranking, self._counts
        recent_max = max(_RECENT_MIN, _RECENT_PER_INSTANCE * len(ranking.weights))
        allowed = _BOUND * max(self._total + 1, recent_max / 2) / (self._capacity or 1)
        for endpoint in ranking.of(digest):
            # A reduced share turns away a fixed part of the keys, so the other keys stay in place.
            share = endpoint.key_share
            if share < 1 and fraction_of(digest, f"share {ranking.names[endpoint]}") >= share:
                continue
            count = counts.get(endpoint, 0) + 1
            is_bounded = self._is_busy or endpoint.in_flight >= _MANY_IN_FLIGHT
            if not is_bounded or count <= allowed * ranking.weights[endpoint] * share:
                counts[endpoint] = count
                self._note(digest, usual_ns, recent_max)
                return endpoint
        return None

    def _note(self, digest: bytes, usual_ns: float, recent_max: int) -> None:
        self._total += 1
        self._picks += 1
        if len(self._keys) < _MANY_KEYS:
            self._keys.add(digest)
            if len(self._keys) >= _MANY_KEYS:
                gap_ns = (self._clock() - self._began_ns) / (self._picks or 1)
                self._is_busy = gap_ns <= max(_BUSY_GAP_NS, _BUSY_GAP_RESPONSES * usual_ns)
        if self._total >= recent_max:
            counts, current = self._counts.copy(), self.ranking.weights
            self._counts = {each: count / 2 for each, count in counts.items() if each in current}
            self._total = sum(self._counts.copy().values())
            self._is_busy &= len(self._keys) >= _MANY_KEYS
            self._begin_period()

    def _begin_period(self) -> None:
        self._keys: set[bytes] = set()
        self._picks, self._began_ns = 0, self._clock()
