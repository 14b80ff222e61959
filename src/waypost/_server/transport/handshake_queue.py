"""Limit the CPU time of TLS handshakes, and divide it fairly among the waiting clients.

A handshake costs one to five milliseconds of CPU time, and any unauthenticated client can start
one. Without a limit, handshakes could starve the clients that are already connected.
"""

import asyncio
import ssl
import time
from collections import deque
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

_HANDSHAKES_AT_ONCE: Final = 4
"""The number of TLS handshakes to start before pausing to serve existing clients.

A pause lasts at least two event loop iterations, which can take longer than a handshake on a busy
node. Pausing after every handshake would therefore be too slow.
"""
_MEASURE_AFTER_S: Final = 0.001
"""How long to wait after starting a batch of handshakes before measuring their CPU time.

The delay gives the handshakes time to run.
"""
_CPU_SHARE: Final = 1 / 3
"""The share of the time that handshakes may use. The rest is for the clients that are connected."""


class _Waiter(NamedTuple):
    turn: asyncio.Future[None]
    """Completes when the connection may start its handshake."""
    has_left: Callable[[], bool]
    """Returns whether the client has disconnected."""


class HandshakeQueue:
    """Schedules TLS handshakes fairly and limits the CPU time that they use.

    Handshakes start in batches of ``_HANDSHAKES_AT_ONCE``. After each batch, the queue pauses until
    the batch's CPU time is at most ``_CPU_SHARE`` of the elapsed time. Meanwhile, connections wait
    in *lanes*, which take turns. ``TlsListener`` uses one lane for each source network and type of
    client. Within a lane the newest connection goes first, because its client is the most likely to
    still be waiting.
    """

    def __init__(self) -> None:
        self._lanes: dict[Hashable, deque[_Waiter]] = {}
        """The waiters of each lane, oldest first. The first lane is next."""
        self._room = _HANDSHAKES_AT_ONCE
        """The number of handshakes that may still start before the next pause."""
        self._began_s = time.monotonic()
        self.spent_s = 0.0
        """The CPU time of the handshakes since ``_began_s``, when the last pause ended."""

        queue = self  # ``TimedTls`` has its own ``self``.

        class TimedTls(ssl.SSLObject):
            def do_handshake(self) -> None:
                began_s = time.thread_time()
                try:
                    super().do_handshake()
                finally:
                    queue.spent_s += time.thread_time() - began_s

        self.timed_tls: type[ssl.SSLObject] = TimedTls
        """An ``SSLObject`` subclass that adds the CPU time of its handshakes to ``spent_s``."""

    def admit(self) -> bool:
        """Take a place in the current batch. Return False if the handshake must ``wait``."""
        if not self._room:
            return False
        self._room -= 1
        if not self._room:
            asyncio.get_running_loop().call_later(_MEASURE_AFTER_S, self._schedule_resume)
        return True

    async def wait(self, lane: Hashable, has_left: Callable[[], bool] = lambda: False) -> None:
        """Wait for this connection's turn to start its TLS handshake.

        If ``has_left`` returns True when the turn comes, the client has disconnected and the wait
        is canceled.
        """
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._lanes.setdefault(lane, deque())
        waiting.append(_Waiter(turn, has_left))
        self._fill_batch()

        try:
            await turn
        finally:
            # Remove the waiters that have finished or timed out. Only the front of the queue needs
            # to be checked, because the oldest waiters time out first.
            while waiting and waiting[0].turn.done():
                waiting.popleft()

    def _schedule_resume(self) -> None:
        """Schedule the next batch for when the last one has used only its share of the time."""
        pause_s = self._began_s + self.spent_s / _CPU_SHARE - time.monotonic()
        asyncio.get_running_loop().call_later(max(0.0, pause_s), self._resume)

    def _resume(self) -> None:
        self._room = _HANDSHAKES_AT_ONCE
        self._began_s = time.monotonic()
        self.spent_s = 0.0
        self._fill_batch()

    def _fill_batch(self) -> None:
        """Fill the batch with the newest waiter of each lane in turn."""
        while self._lanes and self._room:
            lane = next(iter(self._lanes))
            waiting = self._lanes.pop(lane)
            if not waiting:
                continue

            turn, has_left = waiting.pop()
            if turn.done() or has_left():
                turn.cancel()
            elif self.admit():
                turn.set_result(None)
            if waiting:
                self._lanes[lane] = waiting  # The lane moves to the end of the order.
