"""The round trips to the registry that prove a client's views current, typically after a pause.

A pause is a time in which the process was frozen. The node responds to a round trip only after all
changes that it has sent before, so the views have received those changes once the trip has ended.
"""

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.channel import Channel
from waypost._os.tasks import start_task
from waypost.errors import WaypostError

DEAD_AFTER_S: Final = 0.3
"""How long the old connection, and then the first new one, may stay silent after a pause.

If the pause outlasted the node's deadline, the node has closed the old connection, but a NAT
gateway may have dropped that packet. The time exceeds most round trips, and fits three times into
the second for which a call waits after a pause.
"""


class RoundTrips:
    """Runs one round trip at a time, on a new connection if the old one is dead."""

    def __init__(self, channel: Channel, views: LiveViews, timeout_s: float) -> None:
        """Create the object on the client loop. A round trip is abandoned after ``timeout_s``."""
        self._channel = channel
        self._views = views
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()

        self.latest: asyncio.Task[None] | None = None
        """The latest round trip, which may have ended."""
        self.began_at = -inf
        """The loop time at which the latest round trip began."""
        self._has_latest_succeeded = True
        self.registry_seems_down = False
        """Whether the round trip before the latest one did not reach the registry."""

    @property
    def is_running(self) -> bool:
        return self.latest is not None and not self.latest.done()

    def start(self, paused_s: float) -> None:
        """Start a round trip, which replaces a running one."""
        self.registry_seems_down = not self._has_latest_succeeded
        self._has_latest_succeeded = False
        self.began_at = self._loop.time()

        self.cancel()
        self.latest = start_task("refresh", partial(self._run, paused_s))

    def cancel(self) -> None:
        if self.latest is not None:
            self.latest.cancel()

    async def _run(self, paused_s: float) -> None:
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
                    self._has_latest_succeeded = await self._receive_all_changes()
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
