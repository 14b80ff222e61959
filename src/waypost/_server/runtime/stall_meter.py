"""Measure the longest iteration of the event loop, during which all other work had to wait."""

from collections.abc import Callable
from time import perf_counter, thread_time
from typing import Final

STALL_WINDOW_S: Final = 60.0
"""The minimum time for which a stall is reported. It covers the usual scrape intervals."""


class StallMeter:
    """Keeps the longest CPU time between two calls of ``measure``, which is called a *stall*.

    The scheduler calls ``measure`` in every busy iteration, and ``wakeups`` does on an idle node.
    """

    def __init__(self) -> None:
        self._measured_cpu_s: float | None = None
        """The thread's CPU time at the last measurement, or None before the first one."""
        self._stall_s = 0.0
        """The longest iteration in the current window of ``STALL_WINDOW_S``."""
        self._previous_stall_s = 0.0
        """The longest iteration in the previous window."""
        self._window_end_s = 0.0
        self.on_measured: Callable[[float], None] | None = None
        """A callback for the thread's CPU time, which runs often while the event loop is busy."""

    @property
    def longest_s(self) -> float:
        """An upper bound on the CPU time of any iteration in the last one to two minutes."""
        return max(self._previous_stall_s, self._stall_s)

    def reset(self) -> None:
        """Forget the stalls that have been measured so far."""
        self._stall_s = 0.0
        self._previous_stall_s = 0.0
        self._measured_cpu_s = thread_time()

    def measure(self) -> None:
        """Record the CPU time since the last call, which includes at least one whole iteration."""
        now_s = perf_counter()
        cpu_s = thread_time()
        if now_s > self._window_end_s:
            self._previous_stall_s = self._stall_s
            self._stall_s = 0.0
            self._window_end_s = now_s + STALL_WINDOW_S

        if self._measured_cpu_s is not None:
            self._stall_s = max(self._stall_s, cpu_s - self._measured_cpu_s)
        self._measured_cpu_s = cpu_s
        if self.on_measured is not None:
            self.on_measured(cpu_s)
