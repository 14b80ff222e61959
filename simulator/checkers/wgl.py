"""A linearizability checker that searches for a valid order instead of trusting log indexes.

It uses the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with the
cache of Lowe ("Testing for linearizability", 2017), as porcupine does. The search picks the first
call whose response fits the state and removes that call and its return from the event list. It
backtracks when it reaches the return of an operation that is not ordered yet, and it never visits
the same operations and state twice. Keys are checked separately, because linearizability is local.

There are two optimizations. A read that fits the current state is never reconsidered, because it
changes nothing. The search also stops once all completed operations are ordered, because operations
that never returned may be omitted.

The problem is NP-complete (Gibbons and Korach, 1997), and the cost grows with concurrency,
especially if there is a violation. The number of steps is therefore limited, and the verdict beyond
the limit is ``unknown``.
"""

from collections.abc import Hashable, Iterable
from typing import Final

import msgspec

from simulator.checkers.models import Model
from simulator.checkers.operations import Operation, Verdict, by_key, text

STEPS_MAX: Final = 2_000_000
"""The default step limit. It keeps an exponential search from hanging a test."""


def check_linearizable[S: Hashable](
    model: Model[S], operations: Iterable[Operation], *, steps_max: int = STEPS_MAX
) -> Verdict:
    """Check each key for linearizability, using at most ``steps_max`` steps in total."""
    steps = 0
    undecided: Verdict | None = None
    for key, some in by_key(operations).items():
        verdict = _Search(model, some).run(steps_max - steps)
        steps += verdict.steps
        if verdict.outcome == "violation":
            return msgspec.structs.replace(verdict, why=f"{key}: {verdict.why}", steps=steps)
        if verdict.outcome == "unknown" and undecided is None:
            undecided = msgspec.structs.replace(verdict, why=f"{key}: {verdict.why}")
    if undecided is not None:
        return msgspec.structs.replace(undecided, steps=steps)
    return Verdict("ok", steps=steps)


class _Search[S: Hashable]:
    """The search for a valid order of one key's operations, using a linked list of events.

    Operations are numbered in call order. Event ``2n + 1`` is the call of operation ``n``, event
    ``2n + 2`` is its return, and 0 is the list head. An operation that never returned has no return
    event.
    """

    def __init__(self, model: Model[S], operations: Iterable[Operation]) -> None:
        self._model = model
        ops = [op for op in operations if not _is_uninformative(model, op)]
        ops.sort(key=lambda op: op.call)
        self._ops = ops
        self._reads = [model.is_read(op) for op in ops]
        events = [(op.call, 0, 2 * n + 1) for n, op in enumerate(ops)]
        # Calls sort before returns at the same time, which makes those operations concurrent.
        events += [(op.back, 1, 2 * n + 2) for n, op in enumerate(ops) if op.back is not None]
        events.sort()
        self._next = [0] * (2 * len(ops) + 3)
        self._before = [0] * (2 * len(ops) + 3)
        at = 0
        for _, _, event in events:
            self._next[at], self._before[event] = event, at
            at = event
        self._next[at] = 0
        self._due = sum(op.back is not None for op in ops)

    def run(self, steps_max: int) -> Verdict:
        """Search for a valid order, using at most ``steps_max`` steps."""
        model, ops, reads, following = self._model, self._ops, self._reads, self._next
        step = model.step
        seen: set[tuple[int, S]] = set()
        stack: list[tuple[int, S]] = []  # Ordered operations and their prior states.
        state, done, due, steps = model.initial, 0, self._due, 0
        longest: list[int] = []
        event = following[0]
        while due:
            if event and event & 1:
                number = event >> 1
                steps += 1
                if steps > steps_max:
                    why = f"The search was inconclusive after {steps_max} steps."
                    return Verdict("unknown", why, order=self._named(longest), steps=steps - 1)
                after = step(state, ops[number])
                if after is not None:
                    key = (done | 1 << number, after)
                    if reads[number] or key not in seen:
                        if not reads[number]:
                            seen.add(key)
                        stack.append((number, state))
                        state, done = after, key[0]
                        due -= ops[number].back is not None
                        self._unlink(event)
                        event = following[0]
                        continue
                event = following[event]
                continue
            # The search has reached a return or the end of the list, so backtrack.
            if len(stack) > len(longest):
                longest = [number for number, _ in stack]
            while True:
                if not stack:
                    return self._no_order(longest, steps)
                number, state = stack.pop()
                done &= ~(1 << number)
                due += ops[number].back is not None
                self._relink(2 * number + 1)
                if not reads[number]:
                    break
            event = following[2 * number + 1]
        return Verdict("ok", steps=steps)

    def _unlink(self, call: int) -> None:
        following, before = self._next, self._before
        a, b = before[call], following[call]
        following[a] = b
        before[b] = a
        if self._ops[call >> 1].back is not None:
            a, b = before[call + 1], following[call + 1]
            following[a] = b
            before[b] = a

    def _relink(self, call: int) -> None:
        following, before = self._next, self._before
        if self._ops[call >> 1].back is not None:
            a, b = before[call + 1], following[call + 1]
            following[a] = before[b] = call + 1
        a, b = before[call], following[call]
        following[a] = before[b] = call

    def _named(self, order: list[int]) -> tuple[Operation, ...]:
        return tuple(self._ops[number] for number in order)

    def _no_order(self, longest: list[int], steps: int) -> Verdict:
        """Return a violation that blames the first operation missing from the longest order."""
        placed = set(longest)
        left = [
            (op.back, n)
            for n, op in enumerate(self._ops)
            if n not in placed and op.back is not None
        ]
        culprit = self._ops[min(left)[1]]
        why = f"No valid order exists. The longest valid prefix ends before {text(culprit)}."
        return Verdict("violation", why, (culprit,), self._named(longest), steps)


def _is_uninformative[S: Hashable](model: Model[S], operation: Operation) -> bool:
    """Return True if the operation is a read that never returned or may have been stale."""
    return model.is_read(operation) and (operation.back is None or operation.stale != 0)
