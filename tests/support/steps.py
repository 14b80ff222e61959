"""Measure the iterations of the event loop in steps, which a busy machine cannot increase.

A step is a call of a function, or a return from one, in the loop's thread. A long call of compiled
code, such as a JSON encoder, is therefore only two steps. The benchmarks ``stalls`` and ``hostile``
measure CPU time, which includes those calls.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Self

import pytest

from waypost._server.runtime import scheduler

STEP_S = 0.25e-6
"""The typical CPU time of a step in a node."""
STALL_STEPS_MAX = round(0.05 / STEP_S)
"""The number of steps that corresponds to the goal of 50 ms for an iteration."""


class StallMeter:
    """Measures how far a clock advances at most between two runs of a frequent timer."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.longest = 0.0
        self.total = 0.0
        self._clock = clock

    def __enter__(self) -> Self:
        gc.disable()  # A collection would examine and finalize the objects of other tests.
        self._last = self._clock()
        self._tick()
        return self

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()
        self._record()
        gc.enable()

    def _tick(self) -> None:
        self._record()
        self._timer = asyncio.get_running_loop().call_later(0.001, self._tick)

    def _record(self) -> None:
        now = self._clock()
        self.total += now - self._last
        self.longest, self._last = max(self.longest, now - self._last), now


@contextmanager
def count_steps() -> Iterator[StallMeter]:
    """Measure the longest stall in steps. Meanwhile, only steps use up the scheduler's slices."""
    steps = 0

    def count(frame: object, event: str, argument: object) -> None:
        nonlocal steps
        steps += 1

    def clock_from(start_s: float) -> Callable[[], float]:
        return lambda: start_s + steps * STEP_S

    with pytest.MonkeyPatch.context() as patch, StallMeter(lambda: steps) as meter:
        cpu_clock = clock_from(time.thread_time())
        wall_clock = clock_from(time.perf_counter())
        patch.setattr(scheduler, "thread_time", cpu_clock)
        patch.setattr(scheduler, "perf_counter", wall_clock)
        # On a fast machine, the clocks of the previous count have run ahead of the real ones.
        scheduler.scheduler()._begin_slice()
        sys.setprofile(count)
        try:
            yield meter
        finally:
            sys.setprofile(None)
