"""Limits the changes that a large pool may postpone.

Rebuilding a large pool for every instance that arrives or leaves is expensive, so the pool applies
several such changes together. Until then, its shares are based on the old instances. That is
harmless as long as only a small part of each kind of instance has changed.

For example, a pool with 80 instances of one version in the consumer's zone may postpone 10 arrivals
and departures of such instances. The eleventh needs a rebuild, which also renews the budget.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from waypost.model import Record, is_pickable

POOL_SIZE_MIN: Final = 100
"""The smallest pool that postpones changes. A smaller one is cheap enough to rebuild each time."""
_INSTANCES_PER_CHANGE: Final = 8
"""How many instances of one kind a pool needs for each change that it postpones.

A zone that loses an eighth of its instances still keeps all of its calls.
"""

_Kind = tuple[str, str, bool]
"""An instance's site, its version, and whether it is in the consumer's zone."""


class PostponementBudget:
    """The number of arrivals and departures that a pool may still postpone, by kind of instance."""

    def __init__(self, own_zone: str) -> None:
        self._own_zone = own_zone
        self._changes_left: dict[_Kind, int] = {}
        self.is_enabled = False
        """Whether the pool may postpone any change."""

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
