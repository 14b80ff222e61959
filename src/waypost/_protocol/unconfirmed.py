"""Recognize the instances that a restored registry lists, but has not heard from.

Such an instance is *unconfirmed*. It is a suspect whose reason starts with ``WHY_UNCONFIRMED``.
Other suspects were running a moment ago, whereas this one may have stopped long before the restore.
"""

from typing import Final

from waypost.model import Record, is_resolvable

WHY_UNCONFIRMED: Final = "unconfirmed since the registry was restored"
HOLD_MAX_S: Final = 120.0
"""The longest time for which a copy of a service prefers its own records to unconfirmed ones.

The time is longer than Eureka's default lease of 90 s, which is the longest of all APIs.
"""


def is_unconfirmed(record: Record) -> bool:
    """Return True if an instance comes from a backup, and its provider has not returned."""
    return record.suspect and record.why.startswith(WHY_UNCONFIRMED)


def is_awaited(record: Record) -> bool:
    """Return True if an instance is unconfirmed, and has neither failed a check nor left."""
    return is_unconfirmed(record) and is_resolvable(record)


def with_mark(why: str) -> str:
    """Return the reason of an unconfirmed instance whose health has the reason ``why``."""
    own = without_mark(why)
    return f"{WHY_UNCONFIRMED}; {own}" if own else WHY_UNCONFIRMED


def without_mark(why: str) -> str:
    """Return a reason as it was before ``with_mark``."""
    if not why.startswith(WHY_UNCONFIRMED):
        return why
    return why.removeprefix(WHY_UNCONFIRMED).removeprefix("; ")
