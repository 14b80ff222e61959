"""A clock, a network and processes, in which one seed decides everything that is left to chance.

Each process is an asyncio event loop. The world runs one iteration of one loop at a time, and skips
the time in which no loop has work. Computation takes no time, so a busy machine changes nothing.
The test runs in the *main* process, and the other processes run while the test waits.
"""

import asyncio
import concurrent.futures
import contextvars
import heapq
import itertools
import logging
import math
import selectors
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, Final

from tests.virtual import patches
from tests.virtual.clocks import real_s, running
from tests.virtual.network import Machine, Network, Socket

Main = Callable[[asyncio.Event], Coroutine[Any, Any, None]]
"""The main function of a process. It must return after the event is set, as after SIGTERM."""

_LOGGER: Final = logging.getLogger("waypost")
_START_NS: Final = 1_000 * 10**9
"""The clock does not start at 0, which the package uses for "never"."""
_ITERATION_NS: Final = 100_000
"""The longest pause between two iterations of a loop, in which packets and timers can intervene."""
_MAIN_ITERATION_NS: Final = 1_000
"""The pause of the main process. It is tiny, but lets a busy wait advance the clock."""
_DISK_DELAY_S: Final = 0.002
"""The mean duration of a sync on a cloud disk."""
_REAL_TIMEOUT_S: Final = 600.0
"""The default limit for one run. The longest generated scenario needs a minute."""
_EXIT_S: Final = 60.0
"""How long programs may take to return when the world ends. It exceeds all shutdown timeouts."""


class VirtualWorld:
    """The clock, the network and the processes of one run. Closing ``main`` ends the world.

    Attributes:
        timeline: The faults, operations and log records so far, one line for each.
        errors: The unhandled or logged exceptions of all processes but the main one.
        starvation_s: For each busy machine, how long a process waits for the CPU before an
            iteration of its loop, on average.
        pace: How many times faster than the monotonic clock the calendar runs. See ``quiet_time``.
        digest: A hash of the time of every packet and loop iteration so far.
    """

    def __init__(self, seed: int, real_timeout_s: float = _REAL_TIMEOUT_S) -> None:
        self.seed, self.now_ns, self.digest = seed, _START_NS, 0
        self.timeline: list[str] = []
        self.errors: list[str] = []
        self.starvation_s: dict[str, float] = {}
        self.pace = 1
        self._calendar_offset_ns = 0
        self.network = Network(self)
        self.processes: list[Process] = []
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._is_ending = False
        self._real_deadline_s = real_s() + real_timeout_s
        self._undo = undo = ExitStack()
        patches.apply(undo, seed)
        _LOGGER.addHandler(handler := _LogHandler())
        undo.callback(_LOGGER.removeHandler, handler)
        undo.callback(_LOGGER.setLevel, _LOGGER.level)
        self.main = MainProcess(self, "test", self.network.machine("test"))

    @property
    def elapsed_s(self) -> float:
        return (self.now_ns - _START_NS) / 1e9

    @property
    def calendar_ns(self) -> int:
        """The time that the wall clocks follow. It is ``now_ns`` unless the pace has changed."""
        return self._calendar_offset_ns + self.pace * self.now_ns

    def set_pace(self, pace: int) -> None:
        self._calendar_offset_ns = self.calendar_ns - pace * self.now_ns
        self.pace = pace

    def note(self, text: str, *, is_error: bool = False) -> None:
        """Add a line to the timeline, in the name of the running process."""
        process = running.process or self.main
        if not self._is_ending:
            self.timeline.append(f"{self.elapsed_s:9.4f}  {process.name:<14} {text}")
            if is_error and not process.is_main:
                self.errors.append(f"{process.name}: {text}")

    def spawn(self, name: str, machine: str, program: Main) -> Process:
        """Start a program in a new process. The machine is created or switched on if necessary."""
        _LOGGER.setLevel(logging.INFO)  # The level of the waypost command.
        process = Process(self, name, self.network.machine(machine))
        process.machine.has_power = True
        self.processes.append(process)
        self.note(f"starts {name} at {process.machine.ip}")
        process.start(program)
        return process

    def cut_power(self, name: str) -> None:
        """End the processes of a machine without closing their connections."""
        self.note(f"cuts the power of {name}")
        machine = self.network.machines[name]
        machine.has_power = False
        for process in self.processes:
            if process.machine is machine:
                process.kill()

    def at(self, when_ns: int, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (when_ns, next(self._order), event))

    def after(self, delay_s: float, event: Callable[[], object]) -> None:
        self.at(self.now_ns + max(0, round(delay_s * 1e9)), event)

    def run_next_event(self) -> None:
        assert self._events, "Every task waits, and no timer is set."
        if real_s() > self._real_deadline_s:
            self._real_deadline_s += _EXIT_S  # The teardown needs the loop too.
            raise TimeoutError("The run takes too much real time. See the end of its timeline.")
        when_ns, _, event = heapq.heappop(self._events)
        self.now_ns = max(self.now_ns, when_ns)
        self.digest = hash((self.digest, when_ns))
        event()

    def end(self) -> None:
        """Let all programs close their files, including the killed ones, and undo the patches."""
        self._is_ending = True
        with self._undo:
            for name in self.network.machines:
                self.cut_power(name)
            for process in self.processes:
                process.clean_up()


class _LogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if running.process is not None:
            is_error = bool(record.exc_info) and record.levelno >= logging.WARNING
            running.process.world.note(self.format(record), is_error=is_error)


class _SeededHash:
    """Makes the order of a set of tasks or futures independent of their addresses in memory."""

    __slots__ = ()
    _hash = 0

    def __hash__(self) -> int:
        self._hash = self._hash or next(self.get_loop().hashes)
        return self._hash


class _Future(_SeededHash, asyncio.Future[Any]):
    pass


class _Task(_SeededHash, asyncio.Task[Any]):
    pass


class _Selector(selectors.SelectSelector):
    """Reports the virtual sockets that are ready, and never waits."""

    def __init__(self, sockets: dict[int, Socket]) -> None:
        super().__init__()
        self._sockets = sockets
        self.candidates: set[int] = set()
        """The descriptors that may be ready."""

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        self.candidates.add(key.fd)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for fd in self.candidates and sorted(self.candidates):
            key, socket = self._fd_to_key.get(fd), self._sockets.get(fd)
            if key and socket and (events := socket.events() & key.events):
                ready.append((key, events))
            else:
                self.candidates.remove(fd)
        return ready


class Process(asyncio.SelectorEventLoop):
    """An event loop with its own sockets and random numbers, which can be paused and killed."""

    is_main = False

    def __init__(self, world: VirtualWorld, name: str, machine: Machine) -> None:
        self.world, self.name, self.machine = world, name, machine
        self.rng = Random(f"{world.seed} {name} {world.now_ns}")
        self.hashes = itertools.count(1)
        self.sockets: dict[int, Socket] = {}
        self.is_alive, self.is_paused = True, False
        self._stop_signal, self._exited = asyncio.Event(), asyncio.Event()
        self._due_ns = math.inf
        super().__init__(_Selector(self.sockets))
        self.set_task_factory(lambda loop, work, **options: _Task(work, loop=loop, **options))

    def start(self, program: Main) -> None:
        async def run() -> None:
            try:
                await program(self._stop_signal)
                self.world.note("exits")
            except Exception:
                self.world.note(traceback.format_exc(), is_error=True)
            self._exit()

        self.set_exception_handler(self._report)
        self._program = self.create_task(run(), context=contextvars.Context())
        self._wake()

    async def terminate(self) -> None:
        """Signal the program to stop, and wait until the process has ended."""
        self.world.note(f"stops {self.name}")
        self.call_soon_threadsafe(self._stop_signal.set)
        await self._exited.wait()

    def kill(self) -> None:
        """End the process like SIGKILL: its sockets close, and it runs no further code."""
        if self.is_alive:
            self.world.note(f"kills {self.name}")
            self._exit()

    def pause(self) -> None:
        """Freeze the process like SIGSTOP. Its machine still accepts connections and data."""
        self.world.note(f"pauses {self.name}")
        self.is_paused = True

    def resume(self) -> None:
        self.world.note(f"resumes {self.name}")
        self.is_paused = False
        self._wake()

    def disk_delay_s(self) -> float:
        return self.rng.expovariate(1 / _DISK_DELAY_S)

    def notify(self, fd: int) -> None:
        """Wake the process, because a socket may have become ready."""
        self._selector.candidates.add(fd)
        self._wake()

    def clean_up(self) -> None:
        """Run the rest of an ended program without a network, and close the loop."""
        self._stop_signal.set()
        self._program.cancel()
        self._run_alone(self._program.done)
        for task in asyncio.all_tasks(self):
            task.cancel()
        for transport in list(self._transports.values()):
            transport.abort()
        self._run_alone(lambda: not (self._ready or asyncio.all_tasks(self)))
        self.close()

    def _run_alone(self, is_done: Callable[[], bool]) -> None:
        until_s = self.time() + _EXIT_S
        while not is_done() and self._next_work_ns() < until_s * 1e9:
            self.world.now_ns = self._next_work_ns()
            self._iterate()

    def _exit(self) -> None:
        self.is_alive = False
        for socket in list(self.sockets.values()):
            socket.release()
        self._exited.set()
        self.world.main._wake()

    def _report(self, _loop: object, context: dict[str, Any]) -> None:
        error = context.get("exception")
        trace = traceback.format_exception(error) if error else ()
        with inside(self):  # The garbage collector reports a task's error from any process.
            self.world.note("".join((f"{context['message']}\n", *trace)), is_error=True)

    def _pause_ns(self) -> int:
        return 1 + int(self.rng.random() * _ITERATION_NS) + self._starvation_ns()

    def _starvation_ns(self) -> int:
        mean_s = self.world.starvation_s.get(self.machine.name)
        return int(self.rng.uniform(0, 2e9 * mean_s)) if mean_s else 0

    def _next_work_ns(self) -> float:
        if self._ready or self._stopping or self._selector.select():
            return self.world.now_ns + self._pause_ns()
        while self._scheduled and self._scheduled[0].cancelled():  # As in asyncio's _run_once.
            self._timer_cancelled_count -= 1
            heapq.heappop(self._scheduled)._scheduled = False
        if self._scheduled and (when_s := self._scheduled[0].when()) < math.inf:
            return max(self.world.now_ns + 1, math.ceil(when_s * 1e9))
        return math.inf

    def _wake(self) -> None:
        self._wake_at(self.world.now_ns + self._pause_ns())

    def _wake_at(self, when_ns: float) -> None:
        if when_ns < self._due_ns:
            self._due_ns = when_ns
            self.world.at(when_ns, self._on_due)

    def _on_due(self) -> None:
        if self._due_ns <= self.world.now_ns:  # Otherwise, an earlier wakeup has replaced this one.
            self._due_ns = math.inf
            self._take_turn()

    def _take_turn(self) -> None:
        if self.is_alive and not self.is_paused:
            self._iterate()
            self._wake_at(self._next_work_ns())

    def _iterate(self) -> None:
        outer = running.process
        running.process = self
        asyncio._set_running_loop(self)
        try:
            self._run_once()
        finally:
            running.process = outer
            asyncio._set_running_loop(outer)

    # The following methods override those of asyncio's loop.

    def time(self) -> float:
        return self.world.now_ns / 1e9

    def is_running(self) -> bool:
        return running.process is self

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(loop=self)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        # If the waiting task is canceled, a thread goes on, and its result or error is discarded.
        outcome = concurrent.futures.Future[Any]()
        outcome.set_running_or_notify_cancel()

        async def run() -> None:
            try:
                outcome.set_result(await patches.run_like_thread(self, func, *args))
            except Exception as error:
                outcome.set_exception(error)

        self.create_task(run())
        return asyncio.wrap_future(outcome, loop=self)

    async def _sock_sendfile_native(self, *_: object) -> int:
        raise asyncio.SendfileNotAvailableError  # The kernel would write to a real descriptor.

    def _make_self_pipe(self) -> None:
        pass

    _close_self_pipe = _make_self_pipe
    _write_to_self = _wake


class MainProcess(Process):
    """The loop for ``asyncio.Runner``. It runs the other processes between its iterations."""

    is_main = True
    is_running = asyncio.SelectorEventLoop.is_running

    def run_forever(self) -> None:
        with inside(self):
            super().run_forever()

    def close(self) -> None:
        if not self.is_closed():
            self.world.end()
            super().close()

    def _asyncgen_firstiter_hook(self, agen: Any) -> None:
        if running.process is self:  # All processes share the hooks that run_forever installs.
            super()._asyncgen_firstiter_hook(agen)

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        Process._asyncgen_finalizer_hook(running.process or self, agen)

    def _pause_ns(self) -> int:
        return _MAIN_ITERATION_NS + self._starvation_ns()

    def _take_turn(self) -> None:
        self._has_turn = True

    def _run_once(self) -> None:
        self._has_turn = False
        self._wake_at(self._next_work_ns())
        while not self._has_turn:
            self.world.run_next_event()
        super()._run_once()


@contextmanager
def inside(process: Process) -> Iterator[None]:
    """Use the clock, the machine and the random numbers of a process."""
    outer, running.process = running.process, process
    try:
        yield
    finally:
        running.process = outer


def current_world() -> VirtualWorld:
    """Return the world in which the calling code runs."""
    assert running.process, "This code needs virtual time. Mark the test with 'virtual_time'."
    return running.process.world


def stall(seconds: float) -> None:
    """Advance the clock as if the current callback had blocked all processes."""
    current_world().now_ns += round(seconds * 1e9)
