"""Answers that are kept until what they show has changed."""

from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

_Value = TypeVar("_Value")


class Cache(Generic[_Value]):
    """What was made from the state of the registry, by a key that names the request."""

    def __init__(self, size_max: Callable[[], int]) -> None:
        """``size_max`` tells how many entries may be kept; beyond that, all are dropped."""
        self._size_max = size_max
        self._cache: dict[Hashable, tuple[object, _Value]] = {}

    def get(self, key: Hashable, state: object) -> _Value | None:
        """Return what was made from exactly this state, or None."""
        cached = self._cache.get(key)
        return cached[1] if cached is not None and cached[0] == state else None

    def put(self, key: Hashable, state: object, value: _Value) -> _Value:
        """Keep what was made from a state, and return it."""
        if len(self._cache) >= self._size_max():
            self._cache.clear()
        self._cache[key] = state, value
        return value
