"""A fixed-size summary of a node's changes, from which an agent finds its outdated cache entries.

The summary is a random generation id, followed by one-byte counters. Each service name maps to a
counter, which increases when the service changes. With each cache entry, an agent stores the
generation and the counters of the entry's services (``stamp``). If a later summary has other
values, the entry may be outdated. A new generation therefore invalidates all entries.

The node needs no state per agent, and reveals no service names. Services that share a counter only
cause each other unnecessary refreshes.
"""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

# The size of the generation, which differs between nodes, and changes if access may have been lost.
GENERATION_BYTES: Final = 8

# The number of counters. They fit in one packet, and few of an agent's services share one.
COUNTERS: Final = 512


def counter_of(name: str) -> int:
    """Return the position of a service's counter in the summary.

    The position ignores namespaces and sites, so ``team/orders`` and ``orders.b`` share it.
    """
    label = name.rpartition("/")[2].partition(".")[0].lower()
    return GENERATION_BYTES + crc32(label.encode(errors="replace")) % COUNTERS


def stamp_of(summary: bytes, counters: Iterable[int]) -> bytes:
    """Return the generation and the counters at the given positions, or b"" without a summary."""
    if not summary:
        return b""
    return summary[:GENERATION_BYTES] + bytes(map(summary.__getitem__, counters))
