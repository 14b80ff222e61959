"""Brings a client's views up to date after its process was paused.

Serverless platforms freeze a process between requests, and laptops sleep. The application then
resumes before the client has learned what changed, and would call outdated addresses. Two checks
prevent that:

- If no view was used for ``QUIET_S``, the next use first lets the client loop process the changes
  that have already arrived. This takes no request.
- If the client loop itself did not run for ``PAUSE_S``, the connection may be dead. The next use
  then waits briefly for a round trip to the registry, on a new connection if necessary. Once the
  round trip has ended, the views have received every change that the node had sent before.

Both checks use the wall clock, because the monotonic clock stops during sleep on Linux and macOS,
and in a paused virtual machine. A change of the wall clock is treated as a pause.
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
_NOTE_INTERVAL_S: Final = 0.25
"""The shortest time between two restarts of the wakeup timer.

All incoming data shows that the loop is running, but restarting the timer each time would be slow.
The value is well below the margin between ``WAKE_S`` and ``PAUSE_S``.
"""
_STUCK_S: Final = 1.0
"""The extra time that a caller allows ``catch_up``, beyond the wait for the registry.

It covers the write to the disk cache, and a busy client loop. After it, the caller assumes that the
loop is blocked, for example by a log handler whose lock the caller holds.
"""


class PauseDetector:
    """Detects the pauses of the process, and brings the views of one client up to date afterwards.

    Before each use of a view, on any thread, the caller does the following::

        if abs(time() - detector.used_at) >= QUIET_S:
            ...  # Run ``catch_up`` on the client loop, and wait for at most ``caller_timeout_s``.
        detector.used_at = time()

    Attributes:
        used_at: The Unix time at which any view of the client was last used.
        on_pause: A callback that runs on the client loop when a pause has been detected.
    """

    def __init__(self, channel: Channel, views: LiveViews, timeout_s: float) -> None:
        """Start the detector on the client loop. A round trip is abandoned after ``timeout_s``."""
        self._channel = channel
        self._views = views
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self.on_pause: Callable[[], None] = lambda: None
        self._is_closed = False

        self._ran_at = time()
        """The Unix time at which the client loop was last seen running."""
        self.used_at = self._ran_at
        self._timer = self._loop.call_later(WAKE_S, self._wake)
        self._calls_wait_until = -inf
        """The loop time until which all calls wait for the round trip after the latest pause."""

        self._round_trip: asyncio.Task[None] | None = None
        """The latest round trip, which may have ended."""
        self._trip_began_at = -inf
        """The loop time at which the latest round trip began."""
        self._has_trip_succeeded = True
        """Whether the latest round trip has reached the registry. It is False while that runs."""
        self._has_previous_trip_failed = False
        """Whether the round trip before the latest one did not reach the registry."""

    def close(self) -> None:
        """Stop detecting pauses."""
        self._is_closed = True
        self._timer.cancel()
        if self._round_trip is not None:
            self._round_trip.cancel()

    # Detecting pauses

    def note_running(self) -> None:
        """Record that the client loop is running, and start a round trip if it was paused."""
        now = time()
        elapsed_s = abs(now - self._ran_at)
        if elapsed_s < _NOTE_INTERVAL_S or self._is_closed:
            return

        self._ran_at = now
        self._timer.cancel()
        self._timer = self._loop.call_later(WAKE_S, self._wake)

        if elapsed_s > PAUSE_S and self._views.is_watching:
            self.on_pause()
            wait_s = WAIT_S if self._has_trip_succeeded else OUTAGE_WAIT_S
            self._calls_wait_until = self._loop.time() + wait_s
            self._start_round_trip(paused_s=elapsed_s)

    def _wake(self) -> None:
        self._timer = self._loop.call_later(WAKE_S, self._wake)
        self.note_running()

    # Waiting

    def caller_timeout_s(self, time_left_s: float) -> float:
        """Return the time after which a caller must stop waiting for ``catch_up``."""
        failing_call_wait_s = min(time_left_s, self._timeout_s)
        longest_wait_s = max(WAIT_S, failing_call_wait_s)
        return longest_wait_s + _STUCK_S

    async def catch_up(self, time_left_s: float) -> None:
        """Wait until the views are as current as they would be without a pause.

        Args:
            time_left_s: 0 for an ordinary call, which waits at most ``WAIT_S`` after a pause and
                then uses the old views. A call that would fail with the old views passes the time
                until its own deadline, and may wait for that long.
        """
        await asyncio.sleep(0)  # The loop reads its sockets between two iterations.
        self.note_running()

        if time_left_s > 0:
            await self._catch_up_for_failing_call(time_left_s)
        else:
            await self._wait_for_round_trip(lambda: self._calls_wait_until)

        # The caller is about to update ``used_at``, which all views share, so the users of the
        # other views will skip this method. Pass the received changes on to those users now.
        if abs(time() - self.used_at) >= QUIET_S:
            self._views.flush_refreshes()

    async def _catch_up_for_failing_call(self, time_left_s: float) -> None:
        began_at = self._loop.time()

        # A pause that was too short to be detected can lose packets too, so make a round trip.
        connection = self._channel.connection
        is_responsive = connection is not None and not connection.is_silent
        has_recent_trip = began_at <= self._trip_began_at + QUIET_S
        if is_responsive and not has_recent_trip and not self._is_trip_running:
            self._start_round_trip(paused_s=0)

        if self._channel.is_starting:  # So far, the views can only come from the cache.
            await self._wait_for_first_connection(time_left_s)

        def deadline() -> float:
            # If the registry seems to be down, a long wait would probably be in vain.
            limit_s = WAIT_S if self._has_previous_trip_failed else self._timeout_s
            own_deadline = began_at + min(time_left_s, limit_s)
            return max(own_deadline, self._calls_wait_until)

        await self._wait_for_round_trip(deadline)

    async def _wait_for_first_connection(self, time_left_s: float) -> None:
        with suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(min(time_left_s, self._timeout_s)):
                await self._channel.connected(patient=False)
                await self._views.loaded()

    async def _wait_for_round_trip(self, deadline: Callable[[], float]) -> None:
        """Wait until no round trip is running, or until the loop time that ``deadline`` returns.

        If the process is paused again meanwhile, a new round trip starts, and the deadline moves.
        """
        while self._round_trip is not None and self._is_trip_running:
            left_s = deadline() - self._loop.time()
            if left_s <= 0:
                return
            await asyncio.wait([self._round_trip], timeout=left_s)
            self.note_running()

    # The round trip

    @property
    def _is_trip_running(self) -> bool:
        return self._round_trip is not None and not self._round_trip.done()

    def _start_round_trip(self, paused_s: float) -> None:
        self._has_previous_trip_failed = not self._has_trip_succeeded
        self._has_trip_succeeded = False
        self._trip_began_at = self._loop.time()

        if self._round_trip is not None:
            self._round_trip.cancel()
        self._round_trip = start_task("refresh", partial(self._run_round_trip, paused_s))

    async def _run_round_trip(self, paused_s: float) -> None:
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
                    self._has_trip_succeeded = await self._receive_all_changes()
        finally:
            timer.cancel()

    async def _receive_all_changes(self) -> bool:
        """Wait until the node has sent all changes. Return False if the registry is unreachable."""
        # Try twice, because a connection or an attempt from before the pause may fail although the
        # registry is up.
        for _ in range(2):
            with suppress(WaypostError):
                connection = await self._channel.reconnect_after_pause(DEAD_AFTER_S)
                await connection.fence()  # The node responds after all earlier changes.
                # The response to the fence can arrive between the parts of a snapshot.
                await self._views.loaded()
                return True
        return False
