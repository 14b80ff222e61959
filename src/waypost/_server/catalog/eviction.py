"""Limit the rate at which instances with expired leases are evicted.

If one instance misses its lease, it is probably dead. If half of a large service misses its leases
at the same time, a network problem is more likely, and evicting those instances would turn a
registry problem into an outage. Eureka handles this with self-preservation. Above a threshold it
stops evicting entirely, and can keep dead instances for hours (Netflix/eureka#1247, #1267). Envoy
handles it on the consumer side with a panic threshold, below which it ignores health.

Waypost instead limits the eviction *rate* with one token bucket per service. The capacity is 30% of
the service's peak size since the bucket was last full, and at least five, so small services are
never throttled. An empty bucket refills in 30 seconds of cluster time. Instances over the limit
stay registered as suspects, are resolved only as a last resort, and are evicted gradually. There is
no threshold to get stuck at, and even an entire dead service is removed within two minutes.

The rate limit is the second stage of the *eviction guard*. The first one delays the end of a lease
while there is a sign that its provider only lost the registry (``sessions.eviction_pause``). The
rate limit needs no such sign, so it also covers one session with many instances, and the end of a
pause. Both stages keep instances as suspects, and both use ``EVICTIONS_PERCENT``.

The arithmetic uses only integers, because every replica must compute the same result. The current
time is the timestamp of the log entry being applied.
"""

import msgspec

EVICTIONS_MIN = 5
"""The minimum capacity of a service's token bucket, in evictions.

The minimum ensures that evictions in small services are not delayed.
"""
EVICTIONS_PERCENT = 30
"""The capacity of a service's token bucket, as a percentage of the service's instances.

The percentage is well below 50, so that a brief network failure cannot cause most instances of a
service to be evicted.
"""
WINDOW_MS = 30_000
"""The time that an empty token bucket takes to refill.

At this rate, all instances of a dead service are evicted within two minutes.
"""


class Bucket(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The remaining eviction budget of one service. A service without a bucket has a full budget.

    One eviction costs ``WINDOW_MS`` units, and each millisecond adds ``capacity`` units.

    Invariant: ``0 <= level < capacity * WINDOW_MS``.
    """

    capacity: int
    level: int
    at_ms: int


def exceeds_share(silent: int, instances: int) -> bool:
    """Return True if too many of some instances are silent for that to be a coincidence."""
    return 100 * silent > EVICTIONS_PERCENT * instances


def take_budget(
    bucket: Bucket | None, instances: int, wanted: int, now_ms: int
) -> tuple[int, Bucket | None]:
    """Return how many of the ``wanted`` evictions are allowed now, and the updated bucket.

    ``instances`` is the size of the service, including the instances to evict.
    """
    assert 0 <= wanted <= instances
    capacity = max(EVICTIONS_MIN, -(-instances * EVICTIONS_PERCENT // 100))
    level = capacity * WINDOW_MS
    if bucket is not None:
        assert now_ms >= bucket.at_ms
        # Refill at the rate for the service's earlier, larger size. Otherwise, each eviction would
        # shrink the service and slow down the remaining evictions.
        draining = max(capacity, bucket.capacity)
        refilled = bucket.level + draining * (now_ms - bucket.at_ms)
        if refilled < draining * WINDOW_MS:
            capacity, level = draining, refilled
    granted = min(wanted, level // WINDOW_MS)
    if granted == 0:
        return 0, bucket
    return granted, Bucket(capacity, level - granted * WINDOW_MS, now_ms)
