"""Sequential specifications, which define the valid responses to serial requests.

Model states are immutable and hashable so that a search can backtrack. ``step`` returns the state
after an operation, or None if the operation's response is impossible in that state. An operation
that never returned matches any response.
"""

from bisect import bisect_left
from collections.abc import Hashable
from typing import Final, Protocol

from simulator.checkers.operations import Instances, Operation

OK: Final = "ok"
UNKNOWN: Final = "unknown"


class Model[S: Hashable](Protocol):
    """A sequential specification of one key."""

    @property
    def initial(self) -> S:
        """The state before any operation."""
        ...

    def is_read(self, operation: Operation) -> bool:
        """Return True if the operation never changes the state."""
        ...

    def step(self, state: S, operation: Operation) -> S | None:
        """Return the state after the operation, or None if its response is impossible."""
        ...


class ServicesModel:
    """A sequential specification of one service, with these operations and responses:

        register(id, value)        ok
        deregister(id)             ok, or unknown
        health(id, health)         ok, or unknown
        resolve()                  all instances, sorted by id
        resolve("passing")         the instances that are passing or warning

    ``value`` is a registered attribute such as a port. Unique values make writes distinguishable.
    A new instance is passing. Registering an instance again resets it to passing, unless it
    is draining. Instances are independent, so removing one instance from a valid history leaves a
    valid history.
    """

    initial: Instances = ()

    def is_read(self, operation: Operation) -> bool:
        """Return True for a resolve operation."""
        return operation.kind == "resolve"

    def step(self, state: Instances, operation: Operation) -> Instances | None:
        """Return the state after the operation, or None if its response is impossible."""
        kind = operation.kind
        if kind == "resolve":
            seen = operation.result
            if operation.args:
                return state if seen == _usable(state) else None
            return state if seen == state else None
        name = operation.args[0]
        at = bisect_left(state, (name,))
        held = state[at] if at < len(state) and state[at][0] == name else None
        if kind == "register":
            if operation.back is not None and operation.result != OK:
                return None
            # The value is the port, and a new address starts an incarnation without the drain.
            is_drained = held is not None and held[1:] == (operation.args[1], "draining")
            health = "draining" if is_drained else "passing"
            row = (name, operation.args[1], health)
            return (*state[:at], row, *state[at + (held is not None) :])
        if held is None:
            return state if operation.back is None or operation.result == UNKNOWN else None
        if operation.back is not None and operation.result != OK:
            return None
        if kind == "deregister":
            return state[:at] + state[at + 1 :]
        assert kind == "health", f"Unknown service operation {kind!r}."
        return (*state[:at], (name, held[1], operation.args[1]), *state[at + 1 :])


class Counter:
    """A counter whose ``add(n)`` and ``read()`` operations return the current sum.

    With one counter per session, a retry that is applied twice shows up in the next response.
    """

    initial: int = 0

    def is_read(self, operation: Operation) -> bool:
        """Return True for a read operation."""
        return operation.kind == "read"

    def step(self, state: int, operation: Operation) -> int | None:
        """Return the state after the operation, or None if its response is impossible."""
        if operation.kind == "read":
            return state if operation.result == state else None
        assert operation.kind == "add", f"Unknown counter operation {operation.kind!r}."
        after = state + int(operation.args[0])
        return after if operation.back is None or operation.result == after else None


class Cell:
    """A register with ``write(v)``, ``cas(a, b)`` and ``read()`` operations."""

    initial: str = ""

    def is_read(self, operation: Operation) -> bool:
        """Return True for a read operation."""
        return operation.kind == "read"

    def step(self, state: str, operation: Operation) -> str | None:
        """Return the state after the operation, or None if its response is impossible."""
        match operation.kind:
            case "read":
                return state if operation.result == state else None
            case "write":
                return operation.args[0] if operation.result in (None, OK) else None
            case _:
                assert operation.kind == "cas", f"Unknown cell operation {operation.kind!r}."
                fits = state == operation.args[0]
                if operation.back is not None and fits != (operation.result == OK):
                    return None
                return operation.args[1] if fits else state


class RegistryModel:
    """A model of services and keys, where each key behaves like a ``Cell``."""

    initial: Instances | str = ()

    def __init__(self) -> None:
        self._services = ServicesModel()
        self._cell = Cell()

    def is_read(self, operation: Operation) -> bool:
        """Return True for a resolve or a key read."""
        return operation.kind in ("resolve", "read")

    def step(self, state: Instances | str, operation: Operation) -> Instances | str | None:
        """Apply the operation with ``Cell`` for a key or ``ServicesModel`` for a service."""
        if operation.kind in ("write", "cas", "read"):
            return self._cell.step(state if isinstance(state, str) else "", operation)
        assert not isinstance(state, str), f"{operation.key} is a key, not a service."
        return self._services.step(state, operation)


def _usable(state: Instances) -> Instances:
    return tuple(row for row in state if row[2] in ("passing", "warning"))
