"""Brings a client's views up to date after its process was paused.

Serverless platforms freeze a process between requests, and laptops sleep. The application then
resumes before the client has learned what changed, and would call outdated addresses. Two checks
prevent that:

- If no view was used for ``QUIET_S``, the next use first lets the client loop process the changes
  that have already arrived. This takes no request.
- If the client loop itself did not run for ``PAUSE_S``, the connection may be dead. The next use
  then waits briefly for a round trip to the registry, on a new connection if necessary.

Both checks use the wall clock, because the monotonic clock stops during sleep on Linux and macOS,
and in a paused virtual machine. A change of the wall clock is treated as a pause.

In this module, a *refresh* is that round trip. Once it has ended, the views have received every
change that the node had sent before.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import time
from typing import Final

from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.channel import Channel
from waypost._os.tasks import start_task
from waypost.errors import WaypostError

QUIET_S: Final = 1.0
"""The idle time after which the next use of a view checks for a pause.

A busy process never pays for the check, and a quiet one pays less than 0.5 ms per call.
"""
WAKE_S: Final = 3.5
"""The longest time for which the client loop sleeps.

The node pings an idle client more often, so this timer causes no wakeups while connected.
"""
PAUSE_S: Final = WAKE_S + 1
"""The time without a wakeup that counts as a pause.

It allows for a late timer, and is shorter than the 5 seconds for which a drain waits by default.
"""
WAIT_S: Final = 1.0
"""How long calls wait for the registry after a pause. It allows for a new TLS connection."""
OUTAGE_WAIT_S: Final = 0.2
"""How long calls wait if the registry did not respond after the previous pause.

A serverless function is paused before every request, so an outage must not cost it ``WAIT_S``. The
time still allows for a new connection within a data center.
"""
DEAD_AFTER_S: Final = 0.3
"""How long the old connection, and then the first new one, may stay silent after a pause.

If the pause outlasted the node's deadline, the node has closed the old connection, but a NAT
gateway may have dropped that packet. The time exceeds most round trips, and fits into ``WAIT_S``
three times.
"""
_PRECISION_S: Final = 0.25
"""The shortest time between two updates of the timer, which keeps incoming data cheap.

It is a small part of the second by which ``PAUSE_S`` exceeds ``WAKE_S``.
"""
_STUCK_S: Final = 1.0
"""How much longer than the registry a caller waits for the client loop.

The loop may be blocked, for example by a log handler whose lock the caller holds. The time covers
the write to the disk cache, and a loop that is merely busy.
"""


class PauseDetector:
    """Detects the pauses of the process, and refreshes the views of one client afterwards.

    Attributes:
        used_at: The Unix time at which a view was last used. If that is ``QUIET_S`` ago, a user
            must call ``catch_up``. Otherwise, it updates this time, on any thread.
        on_pause: A callback that runs on the client loop when a pause has been detected.
    """

    def __init__(self, channel: Channel, views: LiveViews, timeout_s: float) -> None:
        """Start the detector on the client loop. A refresh ends after ``timeout_s``."""
        self._channel = channel
        self._views = views
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self.on_pause: Callable[[], None] = lambda: None
        self._ran_at = time()
        """The Unix time at which the client loop was last seen running."""
        self.used_at = self._ran_at
        self._timer = self._loop.call_later(WAKE_S, self._wake)
        self._refresh: asyncio.Task[None] | None = None
        self._has_refreshed = True
        """Whether the latest refresh has reached the registry."""
        self._is_outage = False
        """Whether the refresh before the latest one did not reach the registry."""
        self._refreshed_s = -inf
        """The loop time at which the latest refresh began."""
        self._waits_until = -inf
        """The loop time at which the wait after a pause ends."""

    def limit_s(self, time_left_s: float) -> float:
        """Return the time after which a caller must stop waiting for ``catch_up``."""
        return max(WAIT_S, min(time_left_s, self._timeout_s)) + _STUCK_S

    async def catch_up(self, time_left_s: float) -> None:
        """Wait until the views are as current as they would be without a pause.

        The wait for the registry ends ``WAIT_S`` after a pause. A call that would fail with the old
        views passes the time that it has left as ``time_left_s``. It then waits longer, and starts
        a round trip even if no pause was detected, because a short one can lose packets too. If
        the views come from the disk cache, such a call also waits for the first connection.
        """
        await asyncio.sleep(0)  # The loop reads its sockets between two iterations.
        self.note_running()

        began_s = self._loop.time()
        connection = self._channel.connection
        if time_left_s > 0:
            is_responsive = connection is not None and not connection.is_silent
            has_just_refreshed = began_s <= self._refreshed_s + QUIET_S
            if is_responsive and not has_just_refreshed and not self._is_refreshing:
                self._start_refresh(paused_s=0)
            if self._channel.is_starting:
                await self._wait_for_first_connection(time_left_s)

        while self._refresh is not None and self._is_refreshing:
            # Every call waits until ``_waits_until``. A call that has time left waits longer, but
            # at most ``WAIT_S`` if the previous refresh has failed.
            limit_s = WAIT_S if self._is_outage else self._timeout_s
            deadline = max(self._waits_until, began_s + min(time_left_s, limit_s))
            left_s = deadline - self._loop.time()
            if left_s <= 0:
                break
            await asyncio.wait([self._refresh], timeout=left_s)
            self.note_running()  # The process may have been paused again.

        # The caller is about to update ``used_at``, which all views share. The users of the other
        # views will then skip this method, so update their pools now as well.
        if abs(time() - self.used_at) >= QUIET_S:
            self._views.settle()

    async def _wait_for_first_connection(self, time_left_s: float) -> None:
        with suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(min(time_left_s, self._timeout_s)):
                await self._channel.connected(patient=False)
                await self._views.loaded()

    @property
    def _is_refreshing(self) -> bool:
        return self._refresh is not None and not self._refresh.done()

    def note_running(self) -> None:
        """Record that the client loop is running, and start a refresh if it was paused."""
        now = time()
        elapsed_s = abs(now - self._ran_at)
        if elapsed_s < _PRECISION_S or self._timer.cancelled():
            return

        self._ran_at = now
        self._timer.cancel()
        self._timer = self._loop.call_later(WAKE_S, self._wake)

        if elapsed_s > PAUSE_S and self._views.is_watching:
            self.on_pause()
            wait_s = WAIT_S if self._has_refreshed else OUTAGE_WAIT_S
            self._waits_until = self._loop.time() + wait_s
            self._start_refresh(elapsed_s)

    def close(self) -> None:
        """Stop detecting pauses."""
        self._timer.cancel()
        if self._refresh is not None:
            self._refresh.cancel()

    def _wake(self) -> None:
        self._timer = self._loop.call_later(WAKE_S, self._wake)
        self.note_running()

    def _start_refresh(self, paused_s: float) -> None:
        self._is_outage = not self._has_refreshed
        self._has_refreshed = False
        self._refreshed_s = self._loop.time()
        if self._refresh is not None:
            self._refresh.cancel()
        self._refresh = start_task("refresh", partial(self._run_refresh, paused_s))

    async def _run_refresh(self, paused_s: float) -> None:
        """Make the round trip after a pause of ``paused_s``, which is 0 if none was detected.

        If the pause was longer than the node's deadline, an old connection that stays silent is
        aborted. See ``DEAD_AFTER_S``.
        """
        old = self._channel.connection
        contact_at = None if old is None else old.last_contact_at

        def abort_if_silent() -> None:
            if old is None or old.last_contact_at != contact_at:
                return
            if paused_s * 1000 > old.welcome.deadline_ms:
                old.abort(f"no response after this process was paused for {paused_s:.0f} s")

        timer = self._loop.call_later(DEAD_AFTER_S, abort_if_silent)
        try:
            with suppress(TimeoutError):  # The old views stay in use.
                async with asyncio.timeout(self._timeout_s):
                    self._has_refreshed = await self._make_round_trip()
        finally:
            timer.cancel()

    async def _make_round_trip(self) -> bool:
        """Wait until the node has sent all changes. Return False if the registry is unreachable."""
        # Try twice, because a connection or an attempt from before the pause may fail although the
        # registry is up.
        for _ in range(2):
            with suppress(WaypostError):
                connection = await self._channel.reconnected(DEAD_AFTER_S)
                await connection.fence()
                # The response to the fence can arrive between the parts of a snapshot.
                await self._views.loaded()
                return True
        return False
