"""The operations that make up a history, and the verdict that a checker returns.

Times are nanoseconds on a clock shared by all clients. Operation A precedes B if A returned before
B was called. Otherwise they are concurrent (Herlihy and Wing, "Linearizability", 1990).

A request that was rejected before it reached the log is not recorded. If it took effect anyway, the
checkers report the unexplained effect. A request with an unknown outcome is recorded as an
operation that never returned.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

import msgspec

Ns = int
Index = int

FOREVER: Final[Ns] = (1 << 63) - 1

Instances = tuple[tuple[str, str, str], ...]
"""A service's instances as (id, registered value, health) tuples, sorted by id."""
Result = str | int | Instances | None


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One request, from its call to its return."""

    client: str
    key: str
    """The service or key that is accessed. Operations on different keys are independent."""
    kind: str
    args: tuple[str, ...]
    result: Result
    """The response. It is meaningless if ``back`` is None."""
    call: Ns
    back: Ns | None
    """The return time, or None if the operation never returned and may or may not have happened."""
    index: Index | None = None
    """The log index of a write or the index that a read observed, or None if unknown."""
    place: int = -1
    """A write's position among the writes with the same index, or -1 if unknown."""
    stale: Ns | None = 0
    """The staleness allowed for a read: 0 if it is linearizable, or None for no limit."""


Outcome = Literal["ok", "violation", "unknown"]


class Verdict(msgspec.Struct, frozen=True):
    """The result of a checker."""

    outcome: Outcome
    why: str = ""
    culprits: tuple[Operation, ...] = ()
    """The operations that contradict each other."""
    order: tuple[Operation, ...] = ()
    """The longest valid order that was found."""
    steps: int = 0
    """The number of steps that the checker took."""

    @property
    def is_ok(self) -> bool:
        """True if the history is correct."""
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
    """Fill in the log position of each write that never returned.

    Operations that never returned and that ``find`` cannot locate had no effect and are removed.
    """
    retained: list[Operation] = []
    for operation in operations:
        if operation.back is None and operation.index is None:
            found = find(operation)
            if found is not None:
                retained.append(msgspec.structs.replace(operation, index=found[0], place=found[1]))
        else:
            retained.append(operation)
    return retained


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Split a history by key, since linearizability is local (Herlihy and Wing)."""
    keys: dict[str, list[Operation]] = {}
    for operation in operations:
        keys.setdefault(operation.key, []).append(operation)
    return keys


def encode_history(operations: Sequence[Operation]) -> bytes:
    """Encode a history as JSON with one operation per line, so that it can be checked later."""
    return b"".join(msgspec.json.encode(operation) + b"\n" for operation in operations)


def decode_history(data: bytes) -> list[Operation]:
    """Decode a history that ``encode_history`` wrote."""
    return [_decoder.decode(line) for line in data.splitlines() if line]


_decoder = msgspec.json.Decoder(Operation)
