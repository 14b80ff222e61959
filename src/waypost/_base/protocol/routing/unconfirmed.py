"""Recognize the instances that a restored registry lists, but has not heard from.

Such an instance is *unconfirmed*. It is less trustworthy than other suspect instances, which were
running a moment ago, because it may have stopped long before the registry was restored.
"""

from typing import Final

from waypost.model import Record, is_resolvable

# The longest time for which a cached copy of a service is preferred to unconfirmed records. It
# exceeds Eureka's default lease of 90 s, which is the longest of all APIs.
HOLD_MAX_S: Final = 120.0


def is_unconfirmed(record: Record) -> bool:
    """Return True if an instance comes from a backup, and its provider has not returned."""
    return record.silence is not None and record.silence.source == "restore"


def is_awaited(record: Record) -> bool:
    """Return True if an instance is unconfirmed, and has neither failed a check nor left."""
    return is_unconfirmed(record) and is_resolvable(record)
