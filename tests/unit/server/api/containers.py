"""Measure the containers that an object retains, to find tables that only grow."""

import asyncio
import gc
import logging
import sys
from collections import Counter, deque
from collections.abc import Iterator
from types import FunctionType, ModuleType

from waypost._base.net import name_caches

SHARED = type | ModuleType | asyncio.AbstractEventLoop | logging.Logger
"""Objects through which the search would reach the test runner."""


BOUNDED = {
    "BackgroundTests._latest",
    "BackgroundTests._queue",
    "ConsensusTrace.writes",
    "Catalog.crashes",
    "Consumers._lookups",
    "History._latest_services",
    "History.latest",
    "Losses._losses",
    "NativeServer._sent",
    "Problems._open",  # It has a row for some of ``Catalog.crashes``.
    "Problems._recent",
    "RepeatedRequests._by_headers",
    "RepeatedRequests._by_request",
    "Departures.by_tenant",
    "ServiceProblems.judgments",  # It has a row for each of ``Catalog.crashes``.
    "SoloCore._log",
    "TrafficSummary.sparkline",
    "_KeysByValue._entries",
}
"""Tables whose size limit is reached within minutes at one round per second, and their contents."""


def attributes(owner: object) -> Iterator[tuple[str, object]]:
    slots = (name for kind in type(owner).__mro__ for name in getattr(kind, "__slots__", ()))
    for name in sorted({*getattr(owner, "__dict__", ()), *slots} - {"__weakref__", "__dict__"}):
        yield f"{type(owner).__name__}.{name}", getattr(owner, name, None)


def sizes(root: object) -> Counter[str]:
    """Count the items of all containers in ``root`` and in modules, by owning attribute."""
    counts, seen, queue = Counter[str](), set[int](), deque([("", root)])
    while queue:
        path, value = queue.popleft()
        if id(value) in seen or path in BOUNDED or isinstance(value, SHARED):
            continue
        seen.add(id(value))
        if isinstance(value, dict | list | set | deque):
            counts[path] += len(value)
        if type(value).__module__.startswith("waypost") and not isinstance(value, dict | tuple):
            queue.extend(attributes(value))
        elif isinstance(value, FunctionType):
            queue.extend((path, cell) for cell in value.__closure__ or ())
        else:
            queue.extend((path, each) for each in gc.get_referents(value))
    counts["name caches"] = sum(each.cache_info().currsize for each in name_caches._caches)
    for module in [each for name, each in sys.modules.items() if name.startswith("waypost")]:
        for name, value in vars(module).items():
            if isinstance(value, dict | list | set | deque) and not name.startswith("__"):
                counts[f"{module.__name__}.{name}"] = len(value)
    return counts
