"""Views of a table that avoid copying all of it.

A ``Capture`` lets a snapshot read a table as of one point in time. Each value is copied when the
reader reaches it or just before it is modified, whichever happens first, so neither side waits for
more than one copy. An ``overlay`` lets the dry run of a transaction write without changing a table.
"""

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, cast


def overlay[K, V](under: dict[K, V], wrap: Callable[[V], V] | None = None) -> dict[K, V]:
    """Return a copy-on-write view of a dict.

    The view is valid only while the original dict is unchanged. If the caller mutates values in
    place, ``wrap`` must return a private copy or view of each value. Values must not be None.
    """
    return cast("dict[K, V]", _Overlay(under, wrap))


class _Overlay[K, V](MutableMapping[K, V]):
    __slots__ = ("_count", "_own", "_under", "_wrap")

    def __init__(self, under: Mapping[K, V], wrap: Callable[[V], V] | None) -> None:
        self._under = under
        self._wrap = wrap
        self._own: dict[K, V | None] = {}  # The local changes. None marks a deleted key.
        self._count = len(under)

    def get(self, key: K, default: Any = None) -> Any:
        if key in self._own:
            value = self._own[key]
        else:
            value = self._under.get(key)
            if value is not None and self._wrap is not None:
                value = self._own[key] = self._wrap(value)
        return default if value is None else value

    def __getitem__(self, key: K) -> V:
        value: V | None = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: K, value: V) -> None:
        if self.get(key) is None:
            self._count += 1
        self._own[key] = value

    def __delitem__(self, key: K) -> None:
        if self.get(key) is None:
            raise KeyError(key)
        self._count -= 1
        self._own[key] = None

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        merged = {**self._under, **self._own}
        return (key for key, value in merged.items() if value is not None)


class Capture[K, C]:
    """A point-in-time view of a table that can be iterated while the table changes.

    Invariant: a value is never modified until the capture has either copied it or yielded it.
    """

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
