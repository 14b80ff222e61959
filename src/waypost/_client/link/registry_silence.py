"""Ends the waits of callers that can do without the registry, once no node responds.

A lookup has its cache, a call after a pause has its old view, and a job that has ended can exit
unrecorded. Each of them is wrong if the registry was only slow. They therefore wait for as long as
any node responds, however distant it is, and give up together after ``SILENCE_S`` without a
response. From then on, no caller waits until a node responds again.

A TCP handshake is no response, because the kernel of a frozen node completes it.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Final

from waypost._base.net.silence import SilenceTimer

# A new connection's first response takes two round trips, so this covers a round trip of 0.9 s.
SILENCE_S: Final = 2.0


class RegistrySilence:
    """Measures the silence of all nodes, for as long as any caller of one client waits."""

    def __init__(self) -> None:
        self.has_lasted = False  # Whether the callers have given up, and no node has responded.
        self._limit_s = SILENCE_S
        self._timer: SilenceTimer | None = None
        self._waits: dict[asyncio.Timeout, Callable[[], bool]] = {}

    @property
    def is_awaited(self) -> bool:
        return bool(self._waits)

    @asynccontextmanager
    async def limit(self, has_fallback: Callable[[], bool]) -> AsyncGenerator[None]:
        """Raise ``TimeoutError`` as soon as the silence has lasted, which may be at once.

        If ``has_fallback`` returns False at that moment, the caller keeps waiting.
        """
        if self.has_lasted and has_fallback():
            raise TimeoutError

        async with asyncio.timeout(None) as wait:
            self._waits[wait] = has_fallback
            if self._timer is None:
                self.restart_timer()
            try:
                yield
            finally:
                del self._waits[wait]
                if not self._waits:
                    self.restart_timer()

    def begin_again(self, limit_s: float = SILENCE_S) -> None:
        """Forget the silence so far, as after each response, and let callers wait ``limit_s``."""
        self.has_lasted = False
        self._limit_s = limit_s
        self.restart_timer()

    def restart_timer(self) -> None:
        """Give the callers that are waiting now the whole limit again."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = SilenceTimer(self._limit_s, self._give_up) if self._waits else None

    def _give_up(self) -> None:
        self.has_lasted = True
        for wait, has_fallback in self._waits.items():
            if not wait.expired() and has_fallback():
                wait.reschedule(0)  # A deadline in the past expires at once.
