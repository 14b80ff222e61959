"""Runs callbacks later: on the event loop in a node, on virtual time in the simulator."""

from collections.abc import Callable
from typing import Protocol


class Timer(Protocol):
    """A callback that is due at a certain time."""

    def cancel(self) -> None: ...


class Timers(Protocol):
    """The part of an event loop that schedules callbacks."""

    def time(self) -> float:
        """The time in seconds since some fixed moment."""
        ...

    def call_soon(self, what: Callable[[], None], /) -> object:
        """Call ``what`` after the present callback."""
        ...

    def call_later(self, delay_s: float, what: Callable[[], None], /) -> Timer:
        """Call ``what`` after so many seconds."""
        ...
