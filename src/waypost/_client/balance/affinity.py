"""Sends calls with the same key to the same instance, by consistent hashing.

Each key ranks the instances by weighted rendezvous hashing. The order of two instances depends only
on the key, their names and their weights, so all processes agree, and a new instance takes keys
only for itself. A call goes to the first instance that is not ejected. Load never moves a key,
because that would break a session.

The name is the ``lasting_name``, which survives a restart. An old and a new process at one address
share their name, and therefore their keys, so their overlap moves no key to another address.

With the call setting ``key = "caller"``, a process uses one ``CallerKey`` for all of its calls. The
first pick hashes that key like any other. The pool then keeps the instance, even if the hash would
prefer one that arrives later, until it becomes unusable or is ejected.

Sources: Thaler and Ravishankar, Using Name-Based Mappings to Increase Hit Rates (IEEE/ACM ToN 6,
1998). Schindelhauer and Schomaker, Weighted Distributed Hash Tables (SPAA 2005).
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b, shake_128
from heapq import heappop, heappush
from math import log
from typing import Final

from waypost._base.protocol.generated_ids import lasting_name
from waypost._client.balance.endpoint import TrackedEndpoint

# The number of consecutive failures after which the process's instance may be ejected. Moving to
# another instance ends the process's sessions, so a few bad requests must not be enough.
_BROKEN_FAILURES: Final = 5

# How long the instance must also have kept failing before it may be ejected, so that a brief fault
# is not enough.
_BROKEN_NS: Final = 2_000_000_000

AffinityKey = str | bytes | int
"""A value that identifies related calls. A number or a string equals its text in UTF-8."""

# The number of precomputed bytes per instance. The instances' shares of the keys vary by 3%.
_COLUMNS: Final = 1024

_LEVELS: Final = bytes(range(256))


class CallerKey(str):
    """The affinity key that all calls of a process share. The pool recognizes it by its type."""

    __slots__ = ()


class CallersInstance:
    """The instance of a ``CallerKey``, and its consecutive failures.

    The usual rules for an ejection compare an instance with its peers, which this process rarely
    calls. Their statistics are missing or outdated, so this class has a rule of its own.
    """

    def __init__(self, endpoint: TrackedEndpoint) -> None:
        self.endpoint = endpoint
        self._failures = 0
        self._began_ns = 0  # The time of the first of the consecutive failures.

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

    If each of several such numbers is divided by a weight, the probability that one of them is the
    smallest is proportional to its weight.
    """
    return -log(1 - fraction)


def _row_of(name: str) -> bytes:
    return shake_128(digest_of(name)).digest(_COLUMNS)


class Ranking:
    """The order in which each key prefers a fixed set of instances.

    For a key, each instance gets a pseudorandom ``fraction`` from 0 to 1, and from that a score.
    The instance with the lowest score is the key's first choice::

        score = distance(fraction) / weight
        fraction = (level + rest) / 256

    ``level`` is a number from 0 to 255 that is cheap to look up in a table. ``rest`` is a number
    from 0 to 1 that needs a hash of the key and the instance's name. Hashing every instance would
    take a millisecond in a large pool. A low score needs a low level, however, so ``of`` goes
    through the levels in ascending order, and usually hashes only a few instances.
    """

    def __init__(
        self, endpoints: tuple[TrackedEndpoint, ...], previous: Ranking | None = None
    ) -> None:
        """Rank the instances, and hash only the names that the ``previous`` ranking lacks."""
        self.weights = {endpoint: endpoint.weight for endpoint in endpoints}
        self.names = {endpoint: lasting_name(endpoint.instance) for endpoint in endpoints}
        self._endpoints = endpoints
        self._heaviest = max(self.weights.values(), default=1.0)
        self._is_large = len(endpoints) > len(_LEVELS) // 4

        known = previous._rows_by_name() if previous else {}
        # One row of pseudorandom bytes for each instance.
        self._table = b"".join([known.get(name) or _row_of(name) for name in self.names.values()])
        # The used columns of a large table. Gathering one misses the CPU's cache for each row.
        self._columns: dict[int, bytes] = {}

    def _rows_by_name(self) -> dict[str, memoryview]:
        table = memoryview(self._table)
        return {
            name: table[index * _COLUMNS : (index + 1) * _COLUMNS]
            for index, name in enumerate(self.names.values())
        }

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
        # The key selects one column of the table, which has a byte for each instance.
        column_index = int.from_bytes(digest[:4]) % _COLUMNS
        column = self._columns.get(column_index)
        if column is None:
            column = self._table[column_index::_COLUMNS]
            if self._is_large:
                self._columns[column_index] = column

        # Many keys share a column, and would all rank the instances alike. The key therefore also
        # selects an offset, which is added to every byte, modulo 256. ``translate`` does that by
        # looking each byte up in ``add_offset``. For an offset of 2, that is 2, 3, ..., 255, 0, 1.
        offset = digest[4]
        add_offset = _LEVELS[offset:] + _LEVELS[:offset]
        return column.translate(add_offset)

    def of(self, digest: bytes) -> Iterator[TrackedEndpoint]:
        """Yield all instances by ascending score, beginning with the key's first choice."""
        levels = self._levels_for(digest)

        # Sorting pays off only if most levels have no instance.
        ascending_levels = _LEVELS if self._is_large else sorted(set(levels))

        # The score and the index of each instance that has been hashed, but not yet yielded.
        heap: list[tuple[float, int]] = []
        for level in ascending_levels:
            # The lowest score that is still possible is that of the heaviest instance, with this
            # level and a rest of 0. Yield the instances whose score is at least as good.
            while heap and heap[0][0] <= distance(level / 256) / self._heaviest:
                _, index = heappop(heap)
                yield self._endpoints[index]

            # Compute the score of each instance on this level.
            index = levels.find(level)
            while index >= 0:
                endpoint = self._endpoints[index]
                fraction = (level + fraction_of(digest, self.names[endpoint])) / 256
                heappush(heap, (distance(fraction) / self.weights[endpoint], index))
                index = levels.find(level, index + 1)

        for _, index in sorted(heap):
            yield self._endpoints[index]
