"""A copy-on-write view of a table at one point in time.

Each value is copied when the reader reaches it or just before it is modified, whichever happens
first. Neither the reader nor the writer ever has to wait for more than one value to be copied.
"""

from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

K = TypeVar("K")
C = TypeVar("C")


class Capture(Generic[K, C]):
    """A point-in-time view of a table that can be iterated while the table changes.

    Invariant: a value is never modified until the capture has either copied it or yielded it.
    """

    __slots__ = ("_copies", "_copy", "_keys", "_untouched")

    def __init__(self, table: dict[K, Any], copy: Callable[[Any], C]) -> None:
        self._keys = list(table)
        self._untouched = table.copy()
        self._copies: dict[K, C] = {}
        self._copy = copy

    def keep(self, key: K) -> None:
        """Save a copy of the value for ``key``. Call this before modifying the value."""
        value = self._untouched.pop(key, None)
        if value is not None:
            self._copies[key] = self._copy(value)

    def __iter__(self) -> Iterator[C]:
        """Yield the captured values. A capture can be iterated only once."""
        for key in self._keys:
            self.keep(key)
            yield self._copies.pop(key)
