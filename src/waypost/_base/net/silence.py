"""Limits how long a peer may stay silent, whatever its distance and the load of this machine.

One fixed time for several round trips would take a distant peer for a dead one. This limit begins
again whenever the peer responds. The caller's own timeout still bounds the whole.

A stalled process cannot read what has arrived, so its stall must not count against the peer. The
limit is therefore a series of short timers, and a stall of any length uses up only one of them.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Final

_STEPS: Final = 8  # More steps would excuse a stall more exactly, but wake the process more often.


class SilenceTimer:
    """Calls ``on_silent`` once, when the peer has not responded for ``limit_s`` seconds."""

    __slots__ = ("_loop", "_on_silent", "_step_s", "_timer")

    def __init__(self, limit_s: float, on_silent: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._step_s = limit_s / _STEPS
        self._on_silent = on_silent
        self._timer: asyncio.TimerHandle | None = None
        self._step(_STEPS)

    def heard(self) -> None:
        """Begin again, because the peer has responded. A timer that has ended stays so."""
        if self._timer is not None:
            self._timer.cancel()
            self._step(_STEPS)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _step(self, steps_left: int) -> None:
        if steps_left:
            self._timer = self._loop.call_later(self._step_s, self._step, steps_left - 1)
        else:
            self._timer = None
            self._on_silent()


@asynccontextmanager
async def silence_timeout(limit_s: float) -> AsyncGenerator[SilenceTimer]:
    """Like ``asyncio.timeout``, but the time begins again at each ``heard`` of the yielded timer.

    Raises:
        TimeoutError: The peer has been silent for ``limit_s`` seconds.
    """
    async with asyncio.timeout(None) as timeout:
        timer = SilenceTimer(limit_s, lambda: timeout.reschedule(0))
        try:
            yield timer
        finally:
            timer.cancel()
