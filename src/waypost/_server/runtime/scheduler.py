"""Limit the time that one iteration of the event loop spends on clients.

There is one queue for each ``Priority``. In every iteration, each queue gets one slice, so a long
queue delays only its own work. One more slice is for the new work that sockets and timers start.

Within a queue, tenants take turns (see ``FairQueue``), so queued work names its client's account.
The account "" is shared by the node's own work, by the clients without limits, and by the delivery
of one change to many clients.

Consensus messages, disk completions and timers are never queued, so they run in every iteration.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, copy_context
from enum import IntEnum
from functools import partial
from itertools import islice
from time import perf_counter, thread_time
from typing import Any, Final
from weakref import WeakKeyDictionary

from waypost._server.runtime.problems import report_to_loop
from waypost._server.tenants import FairQueue

# A stall is reported for at least this long, which covers the usual scrape intervals.
STALL_WINDOW_S: Final = 60.0

# The length of a slice. A write needs several iterations on each node, so an iteration must be much
# shorter than the heartbeat interval. Slices are measured in CPU time, so a busy machine does not
# cause short work to be split.
TIME_SLICE_S: Final = 0.002

# The most queued callbacks, or steps in `Scheduler.run`, per slice. uvloop postpones writing to a
# socket and closing it, so the slice does not include their cost. This many of them take a few
# milliseconds.
_STEPS_MAX: Final = 256

Callback = Callable[[], object]

# The account that the current task's time slices and outgoing connections count toward.
ACCOUNT: Final = ContextVar("account", default="")


class StallMeter:
    """Keeps the longest CPU time between two calls of ``measure``, while all other work waited.

    The scheduler calls ``measure`` in every busy iteration, and ``wakeups`` does on an idle node.
    """

    def __init__(self) -> None:
        # The thread's CPU time at the last measurement, or None before the first one.
        self._measured_cpu_s: float | None = None
        self._stall_s = 0.0  # The longest iteration in the current window of `STALL_WINDOW_S`.
        self._previous_stall_s = 0.0  # The longest iteration in the previous window.
        self._window_end_s = 0.0
        # Receives the thread's CPU time, and runs often while the event loop is busy.
        self.on_measured: Callable[[float], None] | None = None

    @property
    def longest_s(self) -> float:
        """An upper bound on the CPU time of any iteration in the last one to two minutes."""
        return max(self._previous_stall_s, self._stall_s)

    def reset(self) -> None:
        self._stall_s = 0.0
        self._previous_stall_s = 0.0
        self._measured_cpu_s = thread_time()

    def measure(self) -> None:
        """Record the CPU time since the last call, which includes at least one whole iteration."""
        now_s = perf_counter()
        cpu_s = thread_time()
        if now_s > self._window_end_s:
            self._previous_stall_s = self._stall_s
            self._stall_s = 0.0
            self._window_end_s = now_s + STALL_WINDOW_S

        if self._measured_cpu_s is not None:
            self._stall_s = max(self._stall_s, cpu_s - self._measured_cpu_s)
        self._measured_cpu_s = cpu_s
        if self.on_measured is not None:
            self.on_measured(cpu_s)


class Priority(IntEnum):
    """The queues of a scheduler."""

    URGENT = 0  # Requests that may renew a lease or test whether the node is alive.
    INPUT = 1  # Other requests that have not been started yet, and disconnections.
    BULK = 2  # The delivery of changes to many clients, woken waiters and long responses.


class Scheduler:
    """The time budget and the queued work of one event loop. Use ``scheduler()`` to get it.

    An event loop does not announce its iterations, so the scheduler uses ``call_soon`` to have
    ``_iterate`` called once in the next one. A burst of requests goes like this:

    1. The scheduler is idle. The first call of ``has_time`` begins a slice and schedules
       ``_iterate``. When that slice has ended, the remaining requests are queued.
    2. In each following iteration, ``_iterate`` runs the queues, and schedules itself again.
    3. When ``_iterate`` finds the queues empty, it does not schedule itself. The scheduler is idle.
    """

    def __init__(self) -> None:
        self.stall_meter = StallMeter()
        self._queues = [FairQueue[Callback]() for _ in Priority]
        # The callbacks from `call_together` that have not run yet.
        self._together: list[Callback] = []

        # True if `_iterate` will run in the next iteration, and False while idle.
        self._is_scheduled = False

        # The current slice
        self._is_spent = False  # True once the current slice has ended.
        self._until_cpu_s = 0.0  # The thread's CPU time at which the current slice ends.
        # The earliest wall-clock time at which the slice can end. Reading the CPU time is a system
        # call, which is too slow to make for every request.
        self._check_at_s = 0.0

    @property
    def is_busy(self) -> bool:
        """True if work is queued, so that iterations take several milliseconds."""
        return any(self._queues)

    def has_time(self) -> bool:
        """Return True if the caller may take another step in this iteration."""
        if perf_counter() < self._check_at_s:
            return True  # The slice cannot have ended yet.
        if self._is_spent:
            return False

        if not self._is_scheduled:
            # The scheduler was idle, so the last slice may be from a much earlier iteration. Begin
            # a new one. Scheduling ``_iterate`` keeps this branch from running twice per iteration.
            self._schedule()
            self._begin_slice()

        # The thread may not have had the CPU all the time, so part of the slice may be left.
        left_s = self._until_cpu_s - thread_time()
        self._check_at_s = perf_counter() + left_s
        self._is_spent = left_s <= 0
        return not self._is_spent

    def defer(
        self, callback: Callback, priority: Priority = Priority.BULK, account: str = ""
    ) -> None:
        """Queue a callback for a later slice, unless it is already queued.

        The callback runs in an empty ``contextvars`` context.
        """
        self._queues[priority].push(account, callback)
        if not self._is_scheduled:
            self._schedule()

    def call(self, callback: Callback, priority: Priority = Priority.BULK) -> None:
        """Run a callback now if there is time, and queue it otherwise."""
        if self.has_time():
            callback()
        else:
            self.defer(callback, priority)

    def call_together(self, callback: Callback) -> None:
        """Run a short callback in a batch with others, at the latest in the next iteration.

        Connections use this to parse or to write one after another, which makes better use of the
        processor's caches. The batch is not limited to a slice.
        """
        if not self._together:
            asyncio.get_running_loop().call_soon(self._run_together, context=Context())
        self._together.append(callback)

    def _run_together(self) -> None:
        for callback in self._together:  # A callback may append others.
            try:
                callback()
            except Exception as error:  # noqa: BLE001 - the other callbacks must still run
                report_to_loop(error)
        self._together.clear()

    def run(self, steps: Iterator[None], account: str = "") -> None:
        """Exhaust a generator that yields before each step, starting now if there is time."""
        for count, _ in enumerate(steps, 1):
            if count == _STEPS_MAX or not self.has_time():
                self.defer(partial(self.run, steps, account), account=account)
                return

    def _schedule(self) -> None:
        self._is_scheduled = True
        asyncio.get_running_loop().call_soon(self._iterate, context=Context())

    def _begin_slice(self) -> None:
        self._is_spent = False
        self._until_cpu_s = thread_time() + TIME_SLICE_S
        self._check_at_s = perf_counter() + TIME_SLICE_S

    def _iterate(self) -> None:
        """Give each queue with work one slice, and then begin the slice of sockets and timers."""
        self.stall_meter.measure()
        if self.is_busy:
            self._schedule()
            for queue in self._queues:
                if not queue:
                    continue
                self._begin_slice()
                for callback in islice(queue.drain(), _STEPS_MAX):
                    callback()
                    if not self.has_time():
                        break
        else:
            self._is_scheduled = False

        # This slice is for the callbacks that the event loop runs after this method has returned.
        self._begin_slice()


_schedulers: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Scheduler]()


def scheduler() -> Scheduler:
    loop = asyncio.get_running_loop()
    existing = _schedulers.get(loop)
    if existing is None:
        existing = Scheduler()
        _schedulers[loop] = existing
    return existing


class Wakeup(asyncio.Future[None]):
    """A future whose task resumes within a slice after ``wake`` is called or it is canceled.

    A task that awaits a future passes a callback to ``add_done_callback``, and resumes when that
    callback is called. Ordinary futures leave the call to the event loop, so a thousand futures
    that complete together resume a thousand tasks in one iteration. This future keeps the callback,
    and calls it from the scheduler's queue.

    Exactly one task must await a ``Wakeup``, and it must do so before the loop iterates. The future
    could otherwise be done already, and the task would continue outside of the queue's slice.
    """

    __slots__ = ("_account", "_is_queued", "_priority", "_resume", "_scheduler")

    def __init__(self, scheduler: Scheduler, priority: Priority = Priority.BULK) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._priority = priority
        self._account = ACCOUNT.get()
        self._is_queued = False
        # The awaiting task's callback and context. `_run` calls it instead of the loop.
        self._resume: tuple[Callable[[Any], object], Context] | None = None

    def wake(self) -> Wakeup:
        """Queue the task to be resumed, unless it is already queued, and return this future."""
        if not self._is_queued:
            self._is_queued = True
            self._scheduler.defer(self._run, self._priority, self._account)
        return self

    def cancel(self, msg: Any | None = None) -> bool:
        self.wake()
        return super().cancel(msg)

    def add_done_callback(
        self, fn: Callable[[Any], object], /, *, context: Context | None = None
    ) -> None:
        assert self._resume is None, "Only one task may await a Wakeup."
        if context is None:
            context = copy_context()
        self._resume = fn, context

    def _run(self) -> None:
        if not self.done():
            self.set_result(None)
        if self._resume is not None:
            resume, context = self._resume
            self._resume = None
            context.run(resume, self)
