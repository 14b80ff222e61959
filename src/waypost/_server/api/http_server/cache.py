"""A cache for responses that are derived from registry state."""

from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

_Value = TypeVar("_Value")


class Cache(Generic[_Value]):
    """A cache in which each entry is tagged with the state that it was computed from.

    A lookup only returns an entry if the state is unchanged.
    """

    def __init__(self, size_max: Callable[[], int]) -> None:
        """Create a cache that is cleared whenever it reaches ``size_max()`` entries."""
        self._size_max = size_max
        self._cache: dict[Hashable, tuple[object, _Value]] = {}

    def get(self, key: Hashable, state: object) -> _Value | None:
        """Return the cached value if it was computed from ``state``, or None."""
        cached = self._cache.get(key)
        return cached[1] if cached is not None and cached[0] == state else None

    def put(self, key: Hashable, state: object, value: _Value) -> _Value:
        """Cache a value that was computed from ``state``, and return the value."""
        if len(self._cache) >= self._size_max():
            self._cache.clear()
        self._cache[key] = state, value
        return value
