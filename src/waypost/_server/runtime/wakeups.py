"""Decide when a node wakes up for its periodic work.

After a sleep, the processor's caches are cold, so a wake-up costs more than the work that it does.
A member of a cluster wakes up for every heartbeat anyway. Periodic work therefore runs with the
last heartbeat before its deadline. Without heartbeats, one timer runs all work that is due soon.

Use the event loop's own timers for a timeout, and for anything that must not happen early.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from math import inf
from typing import Final
from weakref import WeakKeyDictionary

from waypost._server.runtime.problems import report_to_loop
from waypost._server.runtime.scheduler import scheduler

# How early a callback may run. It is a little longer than a busy leader's heartbeat interval.
EARLY_S: Final = 0.055

# The value of `Wakeups._next_s` while no callback is waiting. Every deadline is earlier.
_NO_DEADLINE: Final = inf

# The value of `Wakeups._next_s` while `_run` is about to start or is running. No deadline is
# earlier than this value, so a new callback does not set the timer during that time.
_RUNNING: Final = -inf


class Wakeups:
    """The shared timer of one event loop. Use ``wakeups()`` to get it."""

    def __init__(self) -> None:
        self._deadlines_s: dict[Callable[[], object], float] = {}
        self._next_s = _NO_DEADLINE  # The deadline of `_timer`, or `_NO_DEADLINE` or `_RUNNING`.
        self._timer: asyncio.Handle | None = None
        self._scheduler = scheduler()
        self._measured_s = 0.0  # When `share` last made the scheduler measure the CPU time.

    def call_by(self, deadline_s: float, callback: Callable[[], object]) -> None:
        """Run a callback once, at most ``EARLY_S`` before a time of the event loop's clock.

        If the callback is already waiting, the earlier deadline applies.
        """
        if deadline_s < self._deadlines_s.get(callback, _NO_DEADLINE):
            self._deadlines_s[callback] = deadline_s
            if deadline_s < self._next_s:
                self._set_timer()

    def call_within(self, delay_s: float, callback: Callable[[], object]) -> None:
        """Run a callback once after ``delay_s``, or up to ``EARLY_S`` earlier."""
        self.call_by(asyncio.get_running_loop().time() + delay_s, callback)

    def cancel(self, callback: Callable[[], object]) -> None:
        deadline_s = self._deadlines_s.pop(callback, None)
        if deadline_s == self._next_s:
            self._set_timer()

    async def sleep(self, delay_s: float) -> None:
        """Wait between two rounds of periodic work."""
        is_due = asyncio.Event()
        self.call_within(delay_s, is_due.set)
        try:
            await is_due.wait()
        finally:
            self.cancel(is_due.set)

    def share(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the callbacks that are due soon, because the node is awake anyway.

        ``MemberRunner`` calls this method after it has handled consensus traffic, such as a
        heartbeat. The callbacks run in the next iteration of the event loop, so they do not delay
        the engine's output. If none is due, the wakeup serves the scheduler's stall meter instead.
        """
        now_s = loop.time()
        if now_s + EARLY_S >= self._next_s and self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._next_s = _RUNNING
            loop.call_soon(self._run, context=Context())
        elif now_s - self._measured_s > EARLY_S:
            # The scheduler needs frequent measurements to detect long iterations. On a follower
            # without clients, it has no work that would trigger them.
            self._measured_s = now_s
            self._scheduler.stall_meter.measure()

    def _set_timer(self) -> None:
        if self._next_s == _RUNNING:
            return  # ``_run`` sets the timer when it ends.
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._next_s = min(self._deadlines_s.values(), default=_NO_DEADLINE)
        if self._deadlines_s:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(self._next_s, self._run, context=Context())

    def _run(self) -> None:
        """Call the callbacks that are due within ``EARLY_S``, and set the timer for the rest."""
        self._timer = None
        self._next_s = _RUNNING
        until_s = asyncio.get_running_loop().time() + EARLY_S
        self._scheduler.stall_meter.measure()

        due = [callback for callback, at_s in self._deadlines_s.items() if at_s <= until_s]
        for callback in due:
            try:
                # An earlier callback may have canceled this one.
                if self._deadlines_s.pop(callback, None) is not None:
                    callback()
            except Exception as error:  # noqa: BLE001 - the other callbacks must still run
                report_to_loop(error)

        self._next_s = _NO_DEADLINE
        self._set_timer()


_wakeups: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Wakeups]()


def wakeups() -> Wakeups:
    loop = asyncio.get_running_loop()
    shared = _wakeups.get(loop)
    if shared is None:
        shared = Wakeups()
        _wakeups[loop] = shared
    return shared
