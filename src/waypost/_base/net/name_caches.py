"""Caches whose keys come from clients, such as service names and addresses.

These caches are sized for the largest catalogs. In a small registry whose names keep changing, they
would fill for days with the results for instances that are gone, so each node trims them.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, cast

from waypost.model._caches import VALIDATION_CACHES

_caches: list[Any] = []


def name_cache[Function: Callable[..., Any]](entries_max: int) -> Callable[[Function], Function]:
    """Return a ``functools.lru_cache`` decorator whose cache ``trim_name_caches`` can clear."""

    def decorate(function: Function) -> Function:
        cached = lru_cache(entries_max)(function)
        _caches.append(cached)
        return cast("Function", cached)

    return decorate


def trim_name_caches(entries_max: int) -> None:
    """Clear each cache that has more than ``entries_max`` entries."""
    for cached in _caches:
        if cached.cache_info().currsize > entries_max:
            cached.cache_clear()
    for values in VALIDATION_CACHES:
        if len(values) > entries_max:
            values.clear()
