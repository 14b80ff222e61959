"""Keeps a service from picking outdated instances after its process was paused.

A *pause* is a time in which the process was frozen, as on a serverless platform or in a sleeping
laptop. The application then resumes before the client has learned what changed. The client's
``PauseDetector`` brings the views up to date, and this module lets a caller wait for that. A caller
waits in the same way for a delayed refresh that contains a write of its own client.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from time import time

from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.pauses import QUIET_S, PauseDetector
from waypost._os.client_thread import ClientLoop
from waypost.errors import Unavailable


class Freshness:
    """Brings the instance pool of one service up to date before it is used.

    Before each pick, on any thread, the caller does the following::

        if freshness.must_catch_up():
            await freshness.catch_up()  # Or catch_up_blocking()
    """

    def __init__(
        self,
        live_view: LiveView,
        pauses: PauseDetector,
        client_loop: ClientLoop,
        is_pool_filled: Callable[[], bool],
    ) -> None:
        self._live_view = live_view
        self._scheduler = live_view.scheduler
        self._pauses = pauses
        self._client_loop = client_loop
        self._is_pool_filled = is_pool_filled
        self._has_caught_up_once = False
        """Whether ``catch_up`` has run since the pool was first filled."""

    def must_catch_up(self) -> bool:
        """Return True if ``catch_up`` must precede the next pick. Otherwise, record the use.

        A client that was used within ``QUIET_S`` cannot have been paused for long. Every pick runs
        this method, so the check and the recording share one reading of the clock.
        """
        now = time()
        # The difference can be negative, because the system clock can be set back.
        if self._has_caught_up_once and -QUIET_S < now - self._pauses.used_at < QUIET_S:
            self._pauses.used_at = now
            return self._scheduler.is_required
        return self._is_pool_filled()  # A pool that was never filled has nothing to update.

    async def catch_up(self, time_left_s: float = 0.0) -> None:
        """Wait until the pool reflects the changes that a pause of the process has delayed.

        The first time, also wait until the view is in the disk cache.

        Args:
            time_left_s: With the default, the wait for the registry is brief. A call that would
                fail with the old instances passes the time until its deadline, to wait longer.
        """
        with suppress(Unavailable, TimeoutError):  # A closed or stuck client keeps its last view.
            async with asyncio.timeout(self._pauses.caller_timeout_s(time_left_s)):
                await self._client_loop.run(self._update_on_client_loop(time_left_s))
        self._note_caught_up()

    def catch_up_blocking(self, time_left_s: float = 0.0) -> None:
        """Block until ``catch_up`` has ended. The thread that would run it only refreshes."""
        if self._client_loop.is_here:
            if self._scheduler.is_required:
                self._scheduler.flush()
        else:
            with suppress(Unavailable):
                work = self._client_loop.submit(self._update_on_client_loop(time_left_s))
                work.wait(self._pauses.caller_timeout_s(time_left_s))
            self._note_caught_up()

    async def _update_on_client_loop(self, time_left_s: float) -> None:
        if time_left_s > 0:
            await self._pauses.catch_up_for_failing_call(time_left_s)
        else:
            await self._pauses.catch_up()

        self._scheduler.flush()  # Pass the view's changes on to the pool.
        await self._live_view.wait_until_cached()

    def _note_caught_up(self) -> None:
        self._has_caught_up_once = self._is_pool_filled()
        self._pauses.used_at = time()
