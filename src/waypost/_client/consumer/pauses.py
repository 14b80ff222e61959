"""Brings a client's views up to date after a pause of its process.

After a pause, the application resumes before the client has learned what changed, and would call
outdated addresses. Two checks prevent that:

- If no view was used for ``QUIET_S``, the next use first lets the client loop process the changes
  that have already arrived. This takes no request.
- If the client loop itself did not run for ``PAUSE_S``, the connection may be dead. The next use
  then waits for a round trip to the registry, on a new connection if necessary, unless no node
  responds. The node responds only after all changes that it has sent before, so the views are then
  current.

Both checks use the wall clock, because the monotonic clock stops during sleep on Linux and macOS,
and in a paused virtual machine. A change of the wall clock is treated as a pause.

A client has one ``PauseDetector``. Each service has a ``Freshness``, through which a pick waits for
the detector, or for a delayed refresh that contains a write of its own client.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import time
from typing import Final

from waypost._base.net.silence import SilenceTimer
from waypost._base.os.client_thread import ClientLoop
from waypost._base.os.tasks import start_task
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.channel import Channel
from waypost.errors import Unavailable, WaypostError

# How long the old connection may stay silent after a pause, beyond its usual round trip. If the
# pause outlasted the node's deadline, the node has closed the old connection, but a NAT gateway may
# have dropped that packet.
DEAD_AFTER_S: Final = 0.3

# Detecting pauses

# After this idle time, the next use of a view checks for a pause. A busy process never pays for the
# check, and a quiet one pays less than 0.5 ms per call.
QUIET_S: Final = 1.0

# The longest sleep of the client loop. The node pings an idle client more often, so this timer
# causes no wakeups while connected.
WAKEUP_INTERVAL_S: Final = 3.5

# The time without a wakeup that counts as a pause. It allows for a late timer, and is shorter than
# the 5 seconds for which a drain waits by default.
PAUSE_S: Final = WAKEUP_INTERVAL_S + 1

# The shortest time between two restarts of the wakeup timer. All incoming data shows that the loop
# is running, but restarting the timer each time would be slow. The value is well below the second
# that `PAUSE_S` allows for a late timer.
_TIMER_RESTART_INTERVAL_S: Final = 0.25

# Waiting after a pause

# How long a call that has reached no instance waits for a registry that did not respond after the
# previous pause either. A longer wait would probably be in vain.
FAILING_WAIT_S: Final = 1.0

# The time that a caller allows for catching up, beyond the wait for the registry. It covers the
# write to the disk cache, and a busy client loop. After it, the caller assumes that the loop is
# blocked, for example by a log handler whose lock the caller holds.
_STUCK_S: Final = 1.0


class PauseDetector:
    """Detects the pauses of the process, and brings the views of one client up to date afterwards.

    A call waits for the views in one of two ways, both of which run on the client loop:

    - Normally, a call runs ``catch_up`` if no view was used for ``QUIET_S``. It waits for the round
      trip for as long as a node responds. Otherwise, it uses the old views.
    - A call that has reached no instance with the old views has more to gain from waiting. It runs
      ``catch_up_for_failing_call``, even without a pause, and waits until its own deadline, but at
      most for the client's timeout.

    Both waits are shorter if the registry seems to be down.
    """

    def __init__(self, channel: Channel, views: LiveViews, timeout_s: float) -> None:
        """Start the detector on the client loop. A round trip is abandoned after ``timeout_s``."""
        self._channel = channel
        self._views = views
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()

        # A callback that runs on the client loop when a pause has been detected.
        self.on_pause: Callable[[], None] = lambda: None

        # Waits until the watches of keys have their snapshots, if the client has any.
        self.keys_loaded: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)

        self._is_closed = False

        self._ran_at = time()  # The Unix time at which the client loop was last seen running.
        self.used_at = self._ran_at  # The Unix time at which any view was last used.
        self._timer = self._loop.call_later(WAKEUP_INTERVAL_S, self._wake)
        self._has_looked_up = False  # Whether the client uses the registry without a view.

        # A task that runs for as long as all calls wait for the round trip after the latest pause.
        self._hold: asyncio.Task[None] | None = None

        self._trip: asyncio.Task[None] | None = None  # The latest round trip, which may have ended.
        self._trip_began_at = -inf
        self._has_trip_succeeded = True

        # Whether the round trip before the latest one did not reach the registry.
        self._registry_seems_down = False

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()
        for task in self._trip, self._hold:
            if task is not None:
                task.cancel()

    # Detecting pauses

    def note_lookup(self) -> None:
        """Keep a lookup from taking the state of the connection before a pause for current."""
        self._has_looked_up = True
        self.note_running()

    def note_running(self) -> None:
        """Record that the client loop is running, and start a round trip if it was paused."""
        now = time()
        elapsed_s = abs(now - self._ran_at)
        if elapsed_s < _TIMER_RESTART_INTERVAL_S or self._is_closed:
            return

        self._ran_at = now
        self._timer.cancel()
        self._timer = self._loop.call_later(WAKEUP_INTERVAL_S, self._wake)

        if elapsed_s > PAUSE_S and (self._views.is_watching or self._has_looked_up):
            self.on_pause()
            self._channel.note_pause()
            self._start_trip(paused_s=elapsed_s)
            if self._hold is None or self._hold.done():
                self._hold = start_task("pause", self._hold_calls)

    def _wake(self) -> None:
        self._timer = self._loop.call_later(WAKEUP_INTERVAL_S, self._wake)
        self.note_running()

    # Round trips

    def _start_trip(self, paused_s: float) -> None:
        """Start a round trip, which replaces a running one."""
        self._registry_seems_down = not self._has_trip_succeeded
        self._has_trip_succeeded = False
        self._trip_began_at = self._loop.time()
        if self._trip is not None:
            self._trip.cancel()
        self._trip = start_task("refresh", partial(self._make_trip, paused_s))

    async def _make_trip(self, paused_s: float) -> None:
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

        usual_s = 0.0 if old is None else old.hello_s
        timer = SilenceTimer(DEAD_AFTER_S + usual_s, abort_if_silent)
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
                connection = await self._channel.reconnect()
                await connection.fence()  # The node responds after all earlier changes.
                # The response to the fence can arrive between the parts of a snapshot.
                await self._views.loaded()
                await self.keys_loaded()
                return True
        return False

    # Waiting

    @property
    def caller_timeout_s(self) -> float:
        """The time after which a caller must stop waiting for the client loop to catch up."""
        return self._timeout_s + _STUCK_S

    @property
    def is_catching_up(self) -> bool:
        """Whether a pause has just ended, so that the views may be outdated. Any thread may ask."""
        hold = self._hold
        return abs(time() - self._ran_at) > PAUSE_S or (hold is not None and not hold.done())

    async def _hold_calls(self) -> None:
        with suppress(TimeoutError):
            async with self._channel.unless_silent():
                await self._wait_for_round_trip()

    async def catch_up(self) -> None:
        """Wait until the views are as current as without a pause, unless the registry is silent."""
        await self._check_for_pause()
        await self._wait_for_hold()
        self._refresh_pools_if_quiet()

    async def catch_up_for_failing_call(self, time_left_s: float) -> None:
        """Wait until the views are current, for a call whose deadline is ``time_left_s`` away."""
        await self._check_for_pause()
        began_at = self._loop.time()

        # A pause that was too short to be detected can lose packets too, so make a round trip.
        if self._is_round_trip_useful(began_at):
            self._start_trip(paused_s=0)
        if self._channel.is_starting:  # So far, the views can only come from the cache.
            await self._wait_for_first_connection(time_left_s)

        await self._wait_for_hold()  # Wait no less than an ordinary call.
        limit_s = FAILING_WAIT_S if self._registry_seems_down else self._timeout_s
        with suppress(TimeoutError):
            async with asyncio.timeout_at(began_at + min(time_left_s, limit_s)):
                await self._wait_for_round_trip()
        self._refresh_pools_if_quiet()

    async def _check_for_pause(self) -> None:
        await asyncio.sleep(0)  # The loop reads its sockets between two iterations.
        self.note_running()

    def _is_round_trip_useful(self, now: float) -> bool:
        connection = self._channel.connection
        is_responsive = connection is not None and not connection.is_silent
        has_recent_trip = now <= self._trip_began_at + QUIET_S
        is_running = self._trip is not None and not self._trip.done()
        return is_responsive and not has_recent_trip and not is_running

    async def _wait_for_first_connection(self, time_left_s: float) -> None:
        with suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(min(time_left_s, self._timeout_s)):
                await self._channel.connected(give_up="always")
                await self._views.loaded()

    async def _wait_for_hold(self) -> None:
        while self._hold is not None and not self._hold.done():
            await asyncio.wait([self._hold])
            self.note_running()

    async def _wait_for_round_trip(self) -> None:
        """Wait until no round trip is running. If the process is paused again, a new one starts."""
        while self._trip is not None and not self._trip.done():
            await asyncio.wait([self._trip])
            self.note_running()

    def _refresh_pools_if_quiet(self) -> None:
        """Pass the received changes on to the instance pools of all views, not only the caller's.

        The caller is about to update ``used_at``, which all views share. The next calls to other
        services will therefore not catch up, and would pick from outdated pools.
        """
        if abs(time() - self.used_at) >= QUIET_S:
            self._views.flush_refreshes()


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

        # Whether `catch_up` has run since the pool was first filled.
        self._has_caught_up_once = False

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

        The first time, also wait until the view is in the disk cache. By default, the wait ends
        when the registry is silent. If a call would fail with the old instances, pass the time
        until its deadline as ``time_left_s``, to wait longer.
        """
        with suppress(Unavailable, TimeoutError):  # A closed or stuck client keeps its last view.
            async with asyncio.timeout(self._pauses.caller_timeout_s):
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
                work.wait(self._pauses.caller_timeout_s)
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
