"""Shuffle DNS records, so that each comes first in proportion to its weight."""

import bisect
import math
from collections.abc import Callable, Sequence

from waypost._server.api.dns.answers import DnsRecord


def put_in_order(items: Sequence[DnsRecord], random: Callable[[], float]) -> tuple[DnsRecord, ...]:
    """Return a weighted random permutation of the records.

    Each record gets an exponentially distributed key with its weight as the rate, and the records
    are sorted by key (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
    """
    keyed = [(-math.log(1.0 - random()) / item.weight, at) for at, item in enumerate(items)]
    keyed.sort()
    return tuple(items[at] for _, at in keyed)


def sample_first(
    items: Sequence[DnsRecord],
    cumulative: Sequence[float],
    count: int,
    random: Callable[[], float],
) -> tuple[DnsRecord, ...]:
    """Return up to ``count`` records from the start of a weighted random permutation.

    This avoids shuffling a long list. Records are sampled by weight and duplicates are skipped,
    which gives the same distribution as ``put_in_order``. ``cumulative`` is the running total of
    the records' weights.
    """
    sampled: dict[int, None] = {}
    last = len(items) - 1
    for _ in range(2 * count):  # Allow for duplicates, but bound the work.
        point = random() * cumulative[-1]
        at = min(bisect.bisect(cumulative, point), last)
        sampled[at] = None
        if len(sampled) == count:
            break
    return tuple(items[at] for at in sampled)
