"""The history of a run, as a list of operations, and the verdict of a checker.

Times are nanoseconds of one clock that all clients share: that of the simulator, or the monotonic
clock of one machine.  Operation A precedes B if A returned before B was called.  Otherwise they are
concurrent (Herlihy and Wing, "Linearizability", 1990).

A request that certainly had no effect, because it was refused before the log, is not an operation.
If it had an effect after all, nothing in the history explains that, and the checkers report it.  A
request with an unknown outcome is an operation that never returned.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

import msgspec

Ns = int
Index = int

FOREVER: Final[Ns] = (1 << 63) - 1

Instances = tuple[tuple[str, str, str], ...]
"""A service's instances, by id: id, what its registration wrote, health."""
Result = str | int | Instances | None


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One request, from its call to its return."""

    client: str
    key: str
    """What it is about; operations on different keys are independent."""
    kind: str
    args: tuple[str, ...]
    result: Result
    """The answer; without meaning while ``back`` is None."""
    call: Ns
    back: Ns | None
    """When it returned.  None if it never did: it may have happened at any time, or not at all."""
    index: Index | None = None
    """For a write, its place in the log; for a read, what it observed; None if unknown."""
    place: int = -1
    """For a write: its position among those with the same index; -1 if it is unknown."""
    stale: Ns | None = 0
    """How old the answer of a read may be: 0 for a linearizable one, None for any age."""


Outcome = Literal["ok", "violation", "unknown"]


class Verdict(msgspec.Struct, frozen=True):
    """The result of a checker."""

    outcome: Outcome
    why: str = ""
    culprits: tuple[Operation, ...] = ()
    """Operations that cannot all have happened like this."""
    order: tuple[Operation, ...] = ()
    """The longest valid order that was found."""
    steps: int = 0
    """How many steps the checker took."""

    @property
    def is_ok(self) -> bool:
        """Whether the history is correct."""
        return self.outcome == "ok"


OK: Final = Verdict("ok")


def text(operation: Operation) -> str:
    """Return an operation as one line of text."""
    back = "never" if operation.back is None else f"{operation.back / 1e6:.3f} ms"
    index = "" if operation.index is None else f" @{operation.index}"
    result = "?" if operation.back is None else repr(operation.result)
    return (
        f"{operation.client}: {operation.kind} {operation.key} {' '.join(operation.args)} -> "
        f"{result}{index} [{operation.call / 1e6:.3f} ms, {back}]"
    )


def settled(
    operations: Iterable[Operation], find: Callable[[Operation], tuple[Index, int] | None]
) -> list[Operation]:
    """Give each write that never returned the place that the log has for it.

    Writes that ``find`` does not find were never applied, and are removed from the history.  So are
    reads that never returned.
    """
    kept: list[Operation] = []
    for operation in operations:
        if operation.back is None and operation.index is None:
            found = find(operation)
            if found is not None:
                kept.append(msgspec.structs.replace(operation, index=found[0], place=found[1]))
        else:
            kept.append(operation)
    return kept


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Split a history by key, since linearizability is local (Herlihy and Wing)."""
    keys: dict[str, list[Operation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys


def encode_history(operations: Sequence[Operation]) -> bytes:
    """Encode a history as JSON, one operation a line, so that it can be checked again."""
    return b"".join(msgspec.json.encode(operation) + b"\n" for operation in operations)


def decode_history(data: bytes) -> list[Operation]:
    """Decode a history that ``encode_history`` wrote."""
    return [_decoder.decode(line) for line in data.splitlines() if line]


_decoder = msgspec.json.Decoder(Operation)
