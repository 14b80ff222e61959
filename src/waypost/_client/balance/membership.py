"""Turns a service's records into the endpoints of a pool, and selects those that may get calls.

``track`` keeps an endpoint for each registered instance. ``expected_among`` selects those that are
meant to get calls, whether or not they are healthy. Of those, the *eligible* ones may get calls
now. A suspect instance may still work, so it is eligible if no healthy instance can replace it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from waypost._base.protocol.routing import offers
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost.model import InstanceId, Record, is_pickable, is_resolvable

# The smallest pool that postpones changes. A smaller one is cheap enough to rebuild each time.
POOL_SIZE_MIN: Final = 100

# A pool needs this many instances of one kind for each change that it postpones. A zone that loses
# an eighth of its instances still keeps all of its calls.
_INSTANCES_PER_CHANGE: Final = 8

# An instance's site, its version, and whether it is in the consumer's zone.
_Kind = tuple[str, str, bool]

_Known = Mapping[InstanceId, TrackedEndpoint]


class PostponementBudget:
    """The number of arrivals and departures that a pool may still postpone, by kind of instance.

    Rebuilding a large pool for each such change is expensive, so the pool applies several together.
    Until then, its shares are based on the old instances. That is harmless as long as only a small
    part of each kind has changed. For example, a pool with 80 instances of one version in the
    consumer's zone may postpone 10 such changes. The eleventh needs a rebuild, and a new budget.
    """

    def __init__(self, own_zone: str) -> None:
        self._own_zone = own_zone
        self._changes_left: dict[_Kind, int] = {}
        self.is_enabled = False  # Whether the pool may postpone any change.

    def disable(self) -> None:
        self._changes_left = {}
        self.is_enabled = False

    def renew(self, records: Iterable[Record]) -> None:
        """Compute the budget from the healthy instances of a pool that is being rebuilt."""
        counts = Counter(self._kind_of(record) for record in records if is_pickable(record))
        self._changes_left = {
            kind: count // _INSTANCES_PER_CHANGE for kind, count in counts.items()
        }
        self.is_enabled = bool(counts)

    def try_spend(self, record: Record) -> bool:
        """Use up one change for an instance's kind. Return False if none is left."""
        kind = self._kind_of(record)
        if not self._changes_left.get(kind):
            return False
        self._changes_left[kind] -= 1
        return True

    def _kind_of(self, record: Record) -> _Kind:
        is_in_own_zone = record.instance.zone == self._own_zone
        return record.site, record.instance.version, is_in_own_zone


def track(previous: _Known, records: list[Record]) -> dict[InstanceId, TrackedEndpoint]:
    """Return an endpoint for each record. The instances that remain keep their previous one."""
    known = {record.instance.id: endpoint_for(previous, record) for record in records}
    assert len(known) == len(records), "Instance ids must be unique within a pool."

    # ``ServicePool.postpone`` marks an instance as withdrawn when it leaves or becomes unhealthy,
    # so that the picks skip it. Remove the mark if the instance has recovered since.
    for endpoint in known.values():
        if endpoint.is_withdrawn and is_resolvable(endpoint.record):
            endpoint.is_withdrawn = False
    return known


def endpoint_for(known: _Known, record: Record) -> TrackedEndpoint:
    """Store a record in its instance's endpoint, and return that endpoint.

    The endpoint is a new one if the instance is unknown, or if another process now has its id.
    """
    endpoint = known.get(record.instance.id)
    if endpoint is None:
        return TrackedEndpoint(record)

    old = endpoint.record
    is_other_process = old is not record and (
        old.instance.incarnation != record.instance.incarnation
        or old.instance.host != record.instance.host
        or old.site != record.site
    )
    if is_other_process:
        return TrackedEndpoint(record)

    endpoint.record = record
    return endpoint


def expected_among(known: _Known) -> list[TrackedEndpoint]:
    return [endpoint for endpoint in known.values() if _should_serve(endpoint.record)]


def _should_serve(record: Record) -> bool:
    return record.health not in ("starting", "draining") and record.instance.weight != 0


def eligible_among(
    known: _Known,
    records: list[Record],
    expected: list[TrackedEndpoint],
    rule: RoutingRule | None,
    *,
    allows_panic: bool,
) -> tuple[TrackedEndpoint, ...]:
    """Return the endpoints that may get calls.

    ``known`` comes from ``track`` for the ``records``, and ``expected`` from ``expected_among``.
    With ``allows_panic``, critical instances are used anyway if more than half are critical.
    """
    critical = [endpoint for endpoint in expected if endpoint.record.health == "critical"]
    is_panic = allows_panic and 2 * len(critical) > len(expected)
    if is_panic:
        # Use the critical instances too, except those that are also suspect. Their address may
        # belong to another program by now.
        gone = {endpoint for endpoint in critical if endpoint.record.suspect}
        return tuple(endpoint for endpoint in expected if endpoint not in gone)

    offered = offers.serving(records, rule)  # The instances that get first attempts.
    if rule is None:
        return tuple(known[record.instance.id] for record in offered)

    # A rule may leave healthy instances without first attempts, but retries can still use them.
    offered_ids = {record.instance.id for record in offered}
    return tuple(
        known[record.instance.id]
        for record in records
        if record.instance.id in offered_ids or is_pickable(record)
    )
