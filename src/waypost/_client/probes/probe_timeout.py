"""The time limit of one probe, which counts only the time that the target is responsible for."""

import asyncio
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from waypost._base.net.silence import SilenceTimer

# The iterations of the event loop that an HTTPS probe needs, with a margin. A probe whose time is
# up gets them again. That takes microseconds in an idle process, and in a busy one about as long as
# the probe has waited for the loop.
_ITERATIONS: Final = 16


class ProbeTimer:
    """Expires ``timeout`` after ``limit_s`` seconds, plus the time that the probe is owed."""

    def __init__(self, limit_s: float, timeout: asyncio.Timeout) -> None:
        self._loop = asyncio.get_running_loop()
        self._timeout = timeout
        self._owed_s = 0.0
        self._paused_at_s: float | None = None

        # It is None if the time has run out during a pause. Responses never restart it, because a
        # check's timeout bounds the whole probe.
        self._timer: SilenceTimer | asyncio.Handle | None = SilenceTimer(limit_s, self._on_time_up)

    def extend(self, seconds: float) -> None:
        self._owed_s += seconds

    @contextmanager
    def paused(self) -> Generator[None]:
        """Do not count the time that a block takes."""
        self._paused_at_s = self._loop.time()
        yield

        if self._timer is None:
            self._paused_at_s = None
            self._on_time_up()
        else:
            self.extend(self._loop.time() - self._paused_at_s)
            self._paused_at_s = None

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_time_up(self, iterations_left: int = _ITERATIONS) -> None:
        if self._paused_at_s is not None:
            self.extend(self._loop.time() - self._paused_at_s)
            self._timer = None
        elif self._owed_s > 0:
            self._timer = SilenceTimer(self._owed_s, self._on_time_up)
            self._owed_s = 0.0
        elif iterations_left:
            self._timer = self._loop.call_soon(self._on_time_up, iterations_left - 1)
        else:
            self._timeout.reschedule(0)


@asynccontextmanager
async def probe_timeout(limit_s: float) -> AsyncGenerator[ProbeTimer]:
    """Like ``asyncio.timeout``, but the delays of this process do not count.

    Raises:
        TimeoutError: The target has had ``limit_s`` seconds.
    """
    async with asyncio.timeout(None) as timeout:
        timer = ProbeTimer(limit_s, timeout)
        try:
            yield timer
        finally:
            timer.cancel()
