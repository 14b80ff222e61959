"""The timer interface, implemented by the event loop and by the simulator's virtual clock."""

from collections.abc import Callable
from typing import Protocol


class Timer(Protocol):
    def cancel(self) -> None: ...


class Timers(Protocol):
    """The part of an event loop that schedules callbacks."""

    def time(self) -> float:
        """Return the monotonic time in seconds."""
        ...

    def call_soon(self, what: Callable[[], None], /) -> object:
        """Schedule a callback to run as soon as the current callback has returned."""
        ...

    def call_later(self, delay_s: float, what: Callable[[], None], /) -> Timer: ...
