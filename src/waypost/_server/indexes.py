"""Update indexes and counters without leaving empty entries.

Clients choose most keys, so an entry that outlives its last item is a memory leak.
"""

from typing import Any


def discard_from[Key, Group: dict[Any, Any]](
    index: dict[Key, Group], key: Key, item: object
) -> None:
    """Remove an item from the group ``index[key]`` if it is there, and the group if it is empty."""
    if key in index:
        group = index[key]
        group.pop(item, None)
        if not group:
            del index[key]


def add_count[Key](counts: dict[Key, int], key: Key, change: int) -> None:
    """Change a count, and remove it if it becomes 0."""
    counts[key] = count = counts.get(key, 0) + change
    if not count:
        del counts[key]
