"""The public ``Watch``, and the queue that buffers a view's changes until the application reads.

A reader that falls too far behind receives the difference to the latest state instead of every
change, so its backlog stays bounded.
"""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final, Self

from waypost._base.os.client_thread import ClientLoop, on_client_loop
from waypost._base.protocol.missing_sites import MissingSites
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.view import Key
from waypost.errors import Unavailable
from waypost.model import Revision, Source, WatchEvent

# The maximum number of unread changes that a watch buffers. The limit bounds memory use when the
# application reads changes too slowly.
PENDING_MAX: Final = 4096


class Watch:
    """An asynchronous iterator over the changes to one service or to all services.

    Create it with ``Registry.watch``. It yields an "up" ``WatchEvent`` for each existing instance,
    and then every later change of an instance or its role, once and in order, even across
    reconnects. A reader that falls far behind receives only the net changes. If the time of a
    change is unknown, its ``at_ms`` is 0.

    Iterate from one task only. Iteration ends when the watch is closed, and can raise the same
    errors as ``ready``.
    """

    def __init__(self, queue: ChangeQueue) -> None:
        self._queue = queue

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent:
        if not self._queue.taken:
            await self._queue.fill()
        try:
            return self._queue.taken.popleft()
        except IndexError:
            raise StopAsyncIteration from None

    async def take(self) -> list[WatchEvent]:
        """Wait for at least one change, and return all changes that are available.

        Returns:
            The changes in order, or an empty list if the watch is closed.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        if not self._queue.taken:
            await self._queue.fill()
        return [self._queue.taken.popleft() for _ in range(len(self._queue.taken))]

    async def ready(self) -> None:
        """Wait until the current instances are known, even if there are none.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._queue.ready()

    @property
    def revision(self) -> Revision:
        """The latest registry revision that the watch has received."""
        return self._queue.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._queue.live_view.view.source

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._queue.live_view.age_s

    def close(self) -> None:
        """Stop watching and end the iteration. Closing twice has no effect."""
        self._queue.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class ChangeQueue:
    """Buffers the changes of a ``LiveView`` for one ``Watch`` or ``BlockingWatch``.

    There are two queues, because the application reads on another thread than the client loop. The
    client loop collects changes in ``_pending``. ``fill`` moves them to ``taken``, from which the
    application reads without switching threads.
    """

    def __init__(self, live_view: LiveView, client_loop: ClientLoop, timeout_s: float) -> None:
        """Subscribe to a view. This must be called on ``client_loop``."""
        self._client_loop = client_loop
        # The changes that are ready for the application. `fill` appends them, and only the reading
        # task removes them. If that task is canceled, the unread changes stay in the queue.
        self.taken: deque[WatchEvent] = deque()

        self.live_view = live_view
        self._timeout_s = timeout_s
        # The last event about each current instance that has been added to `taken`.
        self._known: dict[Key, WatchEvent] = {}

        # The buffer of changes that have not been moved to `taken` yet.
        self._pending: deque[WatchEvent] = deque()

        # Whether the buffer has overflowed and changes were dropped. If so, the next read computes
        # the net changes by comparing `_known` with the current view.
        self._is_behind = False

        self.is_closed = False  # Whether the watch is closed. Only the client loop sets this flag.
        self._changed = asyncio.Event()
        live_view.subscribers.queues.add(self)
        self.notify(live_view.subscribers.roles.since({}))

    async def fill(self) -> None:
        """Wait for changes, and move them to ``taken``. If the watch is closed, add none."""
        try:
            await self._fill()
        except Unavailable:
            if not self.is_closed:
                raise

    @on_client_loop
    async def _fill(self) -> None:
        await self._wait_for_change()
        self._move_to_taken()
        # The process may exit right after the read, so write the first data to the disk cache now.
        await self.live_view.wait_until_cached()

    @on_client_loop
    async def ready(self) -> None:
        """Wait until the view is loaded, and move the pending changes to ``taken``."""
        await self.live_view.ready(self._timeout_s)
        self._move_to_taken()
        await self.live_view.wait_until_cached()

    def close(self) -> None:
        """Unsubscribe and discard unread changes. Closing twice has no effect."""
        self.taken.clear()
        if not self.is_closed:
            with suppress(Unavailable):  # A closed client has already closed its queues.
                self._client_loop.call(self._close)

    def _close(self) -> None:
        self.is_closed = True
        self.live_view.subscribers.queues.discard(self)
        self._pending.clear()
        self._changed.set()

    def notify(self, changes: list[WatchEvent]) -> None:
        """Add changes to the buffer, and wake the task that is waiting to read them."""
        if not self._is_behind:
            if len(self._pending) + len(changes) > PENDING_MAX:
                self._pending.clear()
                self._is_behind = True
            else:
                self._pending.extend(changes)
        self._changed.set()

    async def _wait_for_change(self) -> None:
        view = self.live_view.view
        while not self._pending and not self.is_closed:
            if self.live_view.error is not None:
                raise self.live_view.error
            if view.source is None and not self.live_view.awaits_site:
                # The view is not loaded yet. If the node first has to copy the service from a
                # remote site, the next round of this loop waits for that instead of failing.
                with suppress(MissingSites):
                    await self.live_view.ready(self._timeout_s)
            elif self._is_behind:
                self._is_behind = False
                self._pending.extend(self.live_view.subscribers.roles.since(self._known))
            else:
                self._changed.clear()
                await self._changed.wait()

    def _move_to_taken(self) -> None:
        # Update the ``Service`` objects before delivering the changes.
        self.live_view.scheduler.flush_unless_throttled()
        events = list(self._pending)
        self._pending.clear()

        for event in events:
            key = event.record.instance.service, event.record.instance.id
            if event.kind == "down":
                self._known.pop(key, None)
            else:
                self._known[key] = event
        self.taken.extend(events)
