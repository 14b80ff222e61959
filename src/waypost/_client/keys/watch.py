"""The public ``KeyWatch``, and the keys that it has yet to yield."""

from collections import deque
from contextlib import suppress
from typing import Self

from waypost._base.os.client_thread import on_client_loop
from waypost._base.protocol.native.keys import Key, KeyChanges
from waypost._client.keys.prefix_watch import PrefixWatch, PrefixWatches
from waypost.errors import Unavailable


class KeyWatch:
    """An asynchronous iterator over the changes to the keys under a prefix.

    Create it with ``Registry.watch_keys``. It yields ``(name, key)`` for each existing key, and
    then whenever a value has changed. ``key`` is None after a deletion. The watch continues across
    reconnects and never returns to an older state, but it may skip values that were soon replaced.

    A lock changes the revision of its key without an event. Before a conditional write, read such
    a key again.

    Iterate from one task only. Iteration ends when the watch is closed, and can raise the same
    errors as ``ready``.
    """

    def __init__(self, queue: KeyQueue) -> None:
        self._queue = queue
        queue.holders.add(self)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[str, Key | None]:
        if not self._queue.taken:
            await self._queue.fill()
        try:
            return self._queue.taken.popleft()
        except IndexError:
            raise StopAsyncIteration from None

    async def ready(self) -> None:
        """Wait until the existing keys are known, even if there are none.

        Raises:
            Denied: The token may not read the whole prefix.
            Rejected: The prefix is too large, or the cluster version is below 4.
            Unavailable: The registry did not respond in time.
        """
        await self._queue.ready()

    def close(self) -> None:
        """Stop watching and end the iteration. Closing twice has no effect."""
        self._queue.close_from_any_thread()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class KeyQueue(PrefixWatch):
    """Collects the latest state of each changed key, so its backlog is at most the prefix.

    ``fill`` moves the changes to ``taken``, which the program reads without switching threads.
    """

    def __init__(self, watches: PrefixWatches, prefix: str) -> None:
        super().__init__(watches, prefix)
        self.taken: deque[tuple[str, Key | None]] = deque()
        self._known: dict[str, bytes] = {}  # The values that have been moved to `taken`.
        self._pending: dict[str, Key | None] = {}  # The differences from `_known`.
        self._has_snapshot = False

    @property
    def is_loaded(self) -> bool:
        return self._has_snapshot

    def _apply(self, changes: KeyChanges) -> None:
        self._has_snapshot = True
        keys = changes.keys
        deleted = changes.deleted
        if changes.is_snapshot:
            self._pending.clear()
            keys = sorted(keys, key=lambda key: key.name)
            deleted = sorted(self._known.keys() - {key.name for key in keys})

        for name in deleted:
            self._pending.pop(name, None)
            if name in self._known:
                self._pending[name] = None
        for key in keys:
            self._pending.pop(key.name, None)
            if self._known.get(key.name) != key.value:
                self._pending[key.name] = key

    @on_client_loop
    async def ready(self) -> None:
        if not self.is_loaded:
            await self._wait_until_loaded()
            self._move_to_taken()

    async def fill(self) -> None:
        """Wait for changes, and move them to ``taken``. If the watch is closed, add none."""
        try:
            await self._fill()
        except Unavailable:
            if not self.is_closed:
                raise

    @on_client_loop
    async def _fill(self) -> None:
        await self.ready()
        while not (self.taken or self._pending or self.is_closed):
            if (refusal := self.refusal) is not None:
                raise refusal.with_traceback(None)
            await self._changed.wait()
        self._move_to_taken()

    def _move_to_taken(self) -> None:
        for name, key in self._pending.items():
            if key is None:
                del self._known[name]
            else:
                self._known[name] = key.value
        self.taken.extend(self._pending.items())
        self._pending.clear()

    def close(self) -> None:
        super().close()
        self._pending.clear()
        self.taken.clear()

    def close_from_any_thread(self) -> None:
        with suppress(Unavailable):  # A closed client has already closed its watches.
            self._client_loop.call(self.close)
