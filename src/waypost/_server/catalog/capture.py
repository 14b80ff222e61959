"""A table as it was at one moment, while it goes on changing.

Each of its values is copied when the reader gets there, or just before it changes, whichever comes
first: so nobody ever waits for more than one value to be copied.
"""

from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

K = TypeVar("K")
C = TypeVar("C")


class Capture(Generic[K, C]):
    """What a reader of a table sees.

    Invariant: each value is untouched since the capture began, or its copy is kept, or it was read.
    """

    __slots__ = ("_copies", "_copy", "_keys", "_untouched")

    def __init__(self, table: dict[K, Any], copy: Callable[[Any], C]) -> None:
        self._keys = list(table)
        self._untouched = table.copy()
        self._copies: dict[K, C] = {}
        self._copy = copy

    def keep(self, key: K) -> None:
        """Copy a value as it is; call it before it changes."""
        value = self._untouched.pop(key, None)
        if value is not None:
            self._copies[key] = self._copy(value)

    def __iter__(self) -> Iterator[C]:
        """Go through the values as they were, once."""
        for key in self._keys:
            self.keep(key)
            yield self._copies.pop(key)
