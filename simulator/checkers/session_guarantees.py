"""Check per-client guarantees and staleness bounds, using only log indexes.

* Monotonicity: After a client's operation at index i has returned, its later operations are at i or
  above (read your writes and monotonic reads in Terry et al., "Session guarantees for weakly
  consistent replicated data", 1994).
* Bounded staleness: A read at time t with staleness limit s observes at least the highest index
  that any client had received by t - s.
* At most once: No request takes effect at two log indexes.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate

from simulator.checkers.operations import OK, Index, Ns, Operation, Verdict, text


def check_monotonic(operations: Iterable[Operation]) -> Verdict:
    """Check that the indexes that each client observes never decrease."""
    clients: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.index is not None and operation.back is not None:
            clients.setdefault(operation.client, []).append(operation)
    for some in clients.values():
        returns = _Returns(some)
        for operation in some:
            highest = returns.highest_by(operation.call - 1)
            if highest is not None and highest.index > _index(operation):
                why = (
                    f"A client went back to an older state. It ran {text(highest.operation)} "
                    f"and then {text(operation)}."
                )
                return Verdict("violation", why, (highest.operation, operation))
    return OK


def check_staleness(
    operations: Sequence[Operation], reads: Iterable[Operation], *, slack: Ns = 0
) -> Verdict:
    """Check that none of ``reads`` exceeds its staleness limit.

    ``slack`` is the tolerance for timing measurement errors.
    """
    returns = _Returns([op for op in operations if op.index is not None and op.back is not None])
    for read in reads:
        if read.stale is None or read.back is None:
            continue
        if read.index is None:
            return Verdict("violation", "The operation returned without a log index.", (read,))
        highest = returns.highest_by(read.call - read.stale - slack - 1)
        if highest is not None and highest.index > read.index:
            why = (
                f"The read {text(read)} is too old. Its staleness limit is {read.stale / 1e6:g} "
                f"ms, but it does not reflect {text(highest.operation)}."
            )
            return Verdict("violation", why, (highest.operation, read))
    return OK


def check_once(applied: Iterable[tuple[str, int, Index]]) -> Verdict:
    """Check that no request took effect twice, given (client, number, log index) tuples."""
    first: dict[tuple[str, int], Index] = {}
    for client, number, index in applied:
        before = first.setdefault((client, number), index)
        if before != index:
            why = (
                f"Request {number} of client {client} took effect twice, at indexes {before} "
                f"and {index}."
            )
            return Verdict("violation", why)
    return OK


class _Highest:
    """An operation and its index."""

    __slots__ = ("index", "operation")

    def __init__(self, operation: Operation) -> None:
        self.operation = operation
        self.index = _index(operation)


class _Returns:
    """Finds the highest index among the operations that had returned by a given time."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        known = sorted(operations, key=lambda op: (_return_time(op), _index(op)))
        self._times = [_return_time(op) for op in known]
        self._highest = list(accumulate(known, _higher))

    def highest_by(self, timestamp: Ns) -> _Highest | None:
        """Return the operation with the highest index that returned by ``timestamp``, if any."""
        count = bisect_right(self._times, timestamp)
        return _Highest(self._highest[count - 1]) if count else None


def _higher(one: Operation, other: Operation) -> Operation:
    return other if _index(other) > _index(one) else one


def _index(operation: Operation) -> Index:
    assert operation.index is not None, f"The operation has no log index: {text(operation)}"
    return operation.index


def _return_time(operation: Operation) -> Ns:
    assert operation.back is not None, f"The operation never returned: {text(operation)}"
    return operation.back
