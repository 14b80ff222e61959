"""Sends calls with the same key to the same instance, by consistent hashing.

Each key ranks the instances by weighted rendezvous hashing. The order of two instances depends only
on the key, their names and their weights, so all processes agree, and a new instance takes keys
only for itself. A call goes to the first instance that is not ejected. Load never moves a key,
because that would break a session.

The name is the ``lasting_name``, which survives a restart. An old and a new process at one address
share their name, and therefore their keys, so their overlap moves no key to another address.

Sources: Thaler and Ravishankar, Using Name-Based Mappings to Increase Hit Rates (IEEE/ACM ToN 6,
1998). Schindelhauer and Schomaker, Weighted Distributed Hash Tables (SPAA 2005).
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b, shake_128
from heapq import heappop, heappush
from math import log
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._protocol.generated_ids import lasting_name

AffinityKey = str | bytes | int
"""A value that identifies related calls. A number or a string equals its text in UTF-8."""

_BROKEN_FAILURES: Final = 5
"""The number of consecutive failures after which a caller may leave its instance.

Leaving ends the caller's sessions, so a few bad requests must not be enough.
"""
_BROKEN_NS: Final = 2_000_000_000
"""How long the instance must also have kept failing, so that a brief fault is not enough."""
_COLUMNS: Final = 1024
"""The number of precomputed bytes per instance. The instances' shares of the keys vary by 3%."""
_LEVELS: Final = bytes(range(256))


class CallerKey(str):
    """The key of a whole process, which keeps its instance even if its hash prefers a new one."""

    __slots__ = ()


class CallersInstance:
    """The instance of a ``CallerKey``, and its consecutive failures.

    The usual rules for an ejection compare an instance with its peers, which this process rarely
    calls. Their statistics are missing or outdated, so this class has a rule of its own.
    """

    def __init__(self, endpoint: TrackedEndpoint) -> None:
        self.endpoint = endpoint
        self._failures = 0
        self._began_ns = 0
        """The time of the first of the consecutive failures."""

    def note_served(self) -> None:
        self._failures = 0

    def note_failure(self, peers: Sequence[TrackedEndpoint], now_ns: int) -> str:
        """Record a failed or rejected call, and return the reason to eject the instance, or ""."""
        if not self._failures:
            self._began_ns = now_ns
        self._failures += 1

        is_broken = self._failures >= _BROKEN_FAILURES and now_ns - self._began_ns >= _BROKEN_NS
        # A peer is an alternative if it has neither failed nor been overloaded in the meantime.
        has_alternative = any(
            max(peer.ejection.last_failure_ns, peer.overload.until_ns) < self._began_ns
            for peer in peers
        )
        return "it failed several calls in a row" if is_broken and has_alternative else ""


def digest_of(key: AffinityKey) -> bytes:
    """Hash a key to a short value that is the same in every process."""
    data = key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")
    return blake2b(data, digest_size=16).digest()


def fraction_of(digest: bytes, name: str) -> float:
    """Hash a key's digest and a name to a uniform number in [0, 1)."""
    data = digest + name.encode(errors="surrogatepass")
    bits = int.from_bytes(blake2b(data, digest_size=5).digest())
    return bits / (1 << 40)  # Five bytes have 40 bits.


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

    def __init__(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        self.weights = {endpoint: endpoint.weight for endpoint in endpoints}
        self.names = {endpoint: lasting_name(endpoint.instance) for endpoint in endpoints}
        self._endpoints = endpoints
        self._heaviest = max(self.weights.values(), default=1.0)

        rows = [shake_128(digest_of(name)).digest(_COLUMNS) for name in self.names.values()]
        self._table = b"".join(rows)
        """One row of pseudorandom bytes for each instance."""

    def is_current(self, endpoints: tuple[TrackedEndpoint, ...]) -> bool:
        """Return True if a new ranking of these instances would equal this one."""
        if endpoints != self._endpoints:
            return False
        return all(
            endpoint.weight == self.weights[endpoint]
            and lasting_name(endpoint.instance) == self.names[endpoint]
            for endpoint in endpoints
        )

    def _levels_for(self, digest: bytes) -> bytes:
        """Return each instance's level for a key, as one byte per instance."""
        column_index = int.from_bytes(digest[:4]) % _COLUMNS
        column = self._table[column_index::_COLUMNS]

        # Add the key's offset to every byte, modulo 256. ``translate`` does so without a loop, by
        # looking each byte up in a table. For an offset of 2, the table is 2, 3, ..., 255, 0, 1.
        offset = digest[4]
        add_offset = _LEVELS[offset:] + _LEVELS[:offset]
        return column.translate(add_offset)

    def of(self, digest: bytes) -> Iterator[TrackedEndpoint]:
        """Yield all instances by ascending weighted distance. The key's first choice is nearest."""
        levels = self._levels_for(digest)

        # Sorting pays off only if most levels have no instance.
        is_large = len(levels) > len(_LEVELS) // 4
        ascending_levels = _LEVELS if is_large else sorted(set(levels))

        # The distance and the index of each instance that has been hashed, but not yet yielded.
        heap: list[tuple[float, int]] = []
        for level in ascending_levels:
            # No instance on this level or a higher one can be nearer than the heaviest instance
            # would be at the start of this level. Yield the instances that are within that bound.
            while heap and heap[0][0] <= distance(level / 256) / self._heaviest:
                _, index = heappop(heap)
                yield self._endpoints[index]

            # Compute the exact distance of each instance on this level.
            index = levels.find(level)
            while index >= 0:
                endpoint = self._endpoints[index]
                fraction = (level + fraction_of(digest, self.names[endpoint])) / 256
                heappush(heap, (distance(fraction) / self.weights[endpoint], index))
                index = levels.find(level, index + 1)

        for _, index in sorted(heap):
            yield self._endpoints[index]
