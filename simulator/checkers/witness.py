"""A fast linearizability checker that orders operations by their log indexes.

Every write has a log index, and every read has the index that it observed. Checking that order
takes one sort and two checks:

* Real time: An operation that returned before another was called must come first.
* Semantics: Replaying the operations on a model must produce the same responses.

A history that passes is linearizable, and a failure is a bug in the store or in the index that it
reported. Reads that may be stale skip the real-time check, and ``session_guarantees`` checks their
age. Writes with the same index and unknown positions are tried in every order, up to a limit.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Final

from simulator.checkers.models import Model
from simulator.checkers.operations import FOREVER, Operation, Verdict, by_key, text

UNPLACED_MAX: Final = 8
"""The maximum number of unordered writes per key and index. The search cost is exponential."""


def check_witness[S: Hashable](model: Model[S], operations: Iterable[Operation]) -> Verdict:
    """Check a history by its log indexes. A completed operation without an index fails.

    Use ``operations.settled`` first to locate writes that never returned.
    """
    reads = model.is_read
    rows: list[tuple[int, int, int, int, Operation]] = []
    for number, operation in enumerate(operations):
        index = operation.index
        if index is None:
            if operation.back is None:
                continue  # The operation was never observed.
            return Verdict("violation", "The operation returned without a log index.", (operation,))
        if reads(operation):
            if operation.back is not None:
                rows.append((index, FOREVER, operation.call, number, operation))
        else:
            rows.append((index, operation.place, operation.call, number, operation))
    rows.sort()
    ordered = [row[4] for row in rows]
    verdict = _check_real_time(ordered)
    return verdict if verdict is not None else _replay(model, ordered)


def _check_real_time(ordered: Sequence[Operation]) -> Verdict | None:
    """Check that no operation returned before an earlier-ordered operation was called.

    Writes with the same index and unknown positions are sorted by call time, so they always pass.
    """
    earliest = FOREVER
    later: Operation | None = None
    for operation in reversed(ordered):
        if operation.stale != 0:
            continue
        if operation.call > earliest:
            assert later is not None
            return Verdict(
                "violation",
                f"The log violates real-time order. {text(later)} returned before "
                f"{text(operation)} was called, but follows it in the log.",
                (later, operation),
                steps=len(ordered),
            )
        if operation.back is not None and operation.back < earliest:
            earliest, later = operation.back, operation
    return None


def _replay[S: Hashable](model: Model[S], ordered: Sequence[Operation]) -> Verdict:
    step, is_read = model.step, model.is_read
    states: dict[str, tuple[S, ...]] = {}  # The possible states of each key.
    last: dict[str, Operation] = {}
    initial = (model.initial,)
    at, count = 0, len(ordered)
    while at < count:
        operation = ordered[at]
        key = operation.key
        before = states.get(key, initial)
        if operation.place < 0 and not is_read(operation):
            end = _end_of_index(model, ordered, at)
            for key, some in by_key(ordered[at:end]).items():
                verdict, after = _in_any_order(model, states.get(key, initial), some)
                if verdict is not None:
                    return verdict
                states[key], last[key] = after, some[-1]
            at = end
            continue
        if len(before) == 1:
            only = step(before[0], operation)
            after = () if only is None else (only,)
        else:
            after = tuple(s for s in (step(each, operation) for each in before) if s is not None)
        previous = last.get(key)
        if not after:
            return _impossible(operation, previous, before, at)
        if not is_read(operation):
            if previous is not None and _share_position(previous, operation):
                why = f"Two writes share index {operation.index} and position {operation.place}."
                return Verdict("violation", why, (previous, operation), steps=at)
            last[key] = operation
        states[key] = after
        at += 1
    return Verdict("ok", steps=count)


def _share_position(one: Operation, other: Operation) -> bool:
    return (one.index, one.place) == (other.index, other.place)


def _end_of_index[S: Hashable](model: Model[S], ordered: Sequence[Operation], at: int) -> int:
    """Return the end of the run of writes that share the index of ``ordered[at]``."""
    index = ordered[at].index
    while at < len(ordered) and ordered[at].index == index and not model.is_read(ordered[at]):
        at += 1
    return at


def _in_any_order[S: Hashable](
    model: Model[S], before: tuple[S, ...], group: Sequence[Operation]
) -> tuple[Verdict | None, tuple[S, ...]]:
    """Return (None, reachable states) over all orders of the group, or a verdict on failure."""

    if len(group) > UNPLACED_MAX:
        why = (
            f"{len(group)} writes to {group[0].key!r} at index {group[0].index} have unknown "
            f"positions, but the checker can order at most {UNPLACED_MAX}."
        )
        return Verdict("unknown", why, tuple(group)), ()
    reached: dict[int, dict[S, None]] = {0: dict.fromkeys(before)}
    for _ in group:
        following: dict[int, dict[S, None]] = {}
        for done, some in reached.items():
            for number, operation in enumerate(group):
                if done >> number & 1:
                    continue
                for state in some:
                    after = model.step(state, operation)
                    if after is not None:
                        following.setdefault(done | 1 << number, {})[after] = None
        reached = following
    states = tuple(reached.get((1 << len(group)) - 1, ()))
    if not states:
        why = f"No order of the writes at index {group[0].index} produces their responses."
        return Verdict("violation", why, tuple(group)), ()
    return None, states


def _impossible(
    operation: Operation, last: Operation | None, states: Sequence[Hashable], steps: int
) -> Verdict:
    known = " or ".join(map(repr, states[:3]))
    culprits = (operation,) if last is None else (last, operation)
    why = f"{text(operation)} is impossible, because the state at that index was {known}."
    return Verdict("violation", why, culprits, steps=steps)
