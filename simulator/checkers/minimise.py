"""Shrink a failing history to a small history that still fails.

``ddmin`` implements delta debugging (Zeller and Hildebrandt, "Simplifying and isolating
failure-inducing input", 2002). Arbitrary operations cannot be removed, because removing a write
would make a correct read of its value fail. ``minimise`` therefore only makes removals that
preserve linearizability:

* Everything after a point in time. Operations still open at that point lose their response.
* Whole service instances, including their rows in responses.
* Reads.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from simulator.checkers.operations import Operation

Fails = Callable[[Sequence[Operation]], bool]

ATTEMPTS_MAX: Final = 2_000
"""Maximum subsets that ``ddmin`` tests. Each test reruns a checker, so this limits the run time."""


def ddmin[T](
    items: Sequence[T], fails: Callable[[list[T]], bool], attempts: int = ATTEMPTS_MAX
) -> list[T]:
    """Return a subset of ``items`` that still fails, minimal if the attempt limit allows."""
    retained = list(items)
    parts = 2
    while retained:
        size = -(-len(retained) // parts)
        smaller = False
        for start in range(0, len(retained), size):
            if attempts == 0:
                return retained
            attempts -= 1
            rest = retained[:start] + retained[start + size :]
            if fails(rest):
                retained, parts, smaller = rest, max(parts - 1, 2), True
                break
        if not smaller:
            if size == 1:
                return retained
            parts = min(parts * 2, len(retained))
    return retained


def minimise(operations: Sequence[Operation], fails: Fails) -> list[Operation]:
    """Return the smallest failing history found. ``operations`` must fail."""
    assert fails(operations), "The history does not fail, so it cannot be minimized."
    retained = _cut(operations, fails)
    names = sorted({name for operation in retained for name in _instances(operation)})
    needed = ddmin(names, lambda some: fails(_only(retained, some)))
    retained = _only(retained, needed)
    reads = [op for op in retained if op.kind in ("resolve", "read")]
    few = ddmin(reads, lambda some: fails(_without(retained, reads, some)))
    return _without(retained, reads, few)


def until(operations: Sequence[Operation], timestamp: int) -> list[Operation]:
    """Return the operations called by ``timestamp``, without any later responses."""
    return [
        op
        if op.back is not None and op.back <= timestamp
        else msgspec.structs.replace(op, back=None, result=None)
        for op in operations
        if op.call <= timestamp
    ]


def _cut(operations: Sequence[Operation], fails: Fails) -> list[Operation]:
    """Truncate the history after the earliest response that makes it fail."""
    timestamps = sorted({op.back for op in operations if op.back is not None})
    low, high = 0, len(timestamps) - 1
    while low < high:
        middle = (low + high) // 2
        if fails(until(operations, timestamps[middle])):
            high = middle
        else:
            low = middle + 1
    cut = until(operations, timestamps[low]) if timestamps else list(operations)
    return cut if fails(cut) else list(operations)


def _instances(operation: Operation) -> list[str]:
    """Return the instances that an operation refers to, as "service id" strings."""
    if operation.kind in ("register", "deregister", "health"):
        return [f"{operation.key} {operation.args[0]}"]
    if isinstance(operation.result, tuple):
        return [f"{operation.key} {row[0]}" for row in operation.result]
    return []


def _only(operations: Sequence[Operation], names: Sequence[str]) -> list[Operation]:
    """Return the history restricted to the instances in ``names``."""
    wanted = set(names)
    retained: list[Operation] = []
    for op in operations:
        if op.kind in ("register", "deregister", "health"):
            if f"{op.key} {op.args[0]}" in wanted:
                retained.append(op)
        elif isinstance(op.result, tuple):
            rows = tuple(row for row in op.result if f"{op.key} {row[0]}" in wanted)
            retained.append(msgspec.structs.replace(op, result=rows))
        else:
            retained.append(op)
    return retained


def _without(
    operations: Sequence[Operation], among: Sequence[Operation], needed: Sequence[Operation]
) -> list[Operation]:
    """Remove the operations that are in ``among`` and not in ``needed``."""
    dropped = {id(op) for op in among} - {id(op) for op in needed}
    return [op for op in operations if id(op) not in dropped]
