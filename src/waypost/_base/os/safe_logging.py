"""Passes log records and faults to the application that hosts the client, and never raises.

Gevent's locks can lose a wakeup if two real threads contend for them, which stops a greenlet
forever. Under gevent, Waypost's threads therefore take no lock of ``logging`` and run no handler,
filter or record factory. They queue their records, and a greenlet of the application logs them.

A log record that the application cannot log is written to standard error.
"""

import atexit
import logging
import os
import sys
from _thread import get_native_id
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from time import monotonic
from traceback import format_exception
from typing import Any, Final, NamedTuple

# How long a record waits for gevent's hub, which never runs in a process such as uWSGI's master.
# Few greenlets keep a hub from running for this long.
HUB_WAIT_S: Final = 5.0

# The minimum time between two tracebacks from one place, because every call may have the fault.
FAULT_PAUSE_S: Final = 60.0

own_threads: Final[set[int]] = set()  # The native ids of the threads that Waypost has started.
# For each place that has had a fault, the time at which it may log the next one.
faults: Final[dict[str, float]] = {}


class _Line(NamedTuple):
    """A message for standard error, and the function that passes it to the application instead."""

    text: str
    emit: Callable[[], object]

    def deliver(self) -> None:
        """Pass the message to the application, or write it to standard error if that fails."""
        try:
            self.emit()
        except Exception:  # noqa: BLE001
            self.write_to_stderr()

    def write_to_stderr(self) -> None:
        with suppress(OSError):  # Celery replaces sys.stderr with an object that logs.
            os.write(2, f"{self.text}\n".encode(errors="replace"))


class _QueuedLine(NamedTuple):
    line: _Line

    # The process that has queued the line. A forked child inherits the lines of its parent.
    pid: int

    deadline_s: float


class _HubQueue:
    """The lines that wait for a greenlet of the application.

    ``put`` asks gevent's main hub, which is its event loop, to call ``flush``. In case the hub does
    not run, ``put`` also starts a thread that writes overdue lines to standard error.
    """

    def __init__(self) -> None:
        self.hub: Any = None  # Gevent's main hub, or None until `remember_main_hub` has found it.
        self._lines = deque[_QueuedLine]()
        # The process in which a thread runs `_write_overdue`, or 0 if there is none. A flag would
        # not do, because a forked child inherits the value but not the thread.
        self._fallback_pid = 0

    def put(self, line: _Line) -> None:
        gevent = sys.modules["gevent"]
        pid = os.getpid()
        self._lines.append(_QueuedLine(line, pid, deadline_s=monotonic() + HUB_WAIT_S))
        with suppress(Exception):  # The hub may be unknown or destroyed.
            # A handler may block, which is not allowed in the hub itself.
            self.hub.loop.run_callback_threadsafe(gevent.spawn, self.flush)

        has_fallback_thread = self._fallback_pid == pid
        if not has_fallback_thread:
            start_real_thread = gevent.monkey.get_original("_thread", "start_new_thread")
            start_real_thread(self._write_overdue, ())
            self._fallback_pid = pid

    def flush(self, handle: Callable[[_Line], None] = _Line.deliver) -> None:
        """Empty the queue. Lines from before a fork are dropped, because the parent logs them."""
        with suppress(IndexError):  # Another thread may take the last line at any time.
            while True:
                queued = self._lines.popleft()
                if queued.pid == os.getpid():
                    handle(queued.line)

    def _write_overdue(self) -> None:
        """Write all lines to standard error whenever the oldest is overdue, until none waits."""
        while True:
            sleep = sys.modules["gevent.monkey"].get_original("time", "sleep")
            sleep(HUB_WAIT_S)

            # Mark this thread as ended before looking at the queue. A line that arrives just after
            # the queue was found empty then starts a new thread.
            self._fallback_pid = 0
            try:
                oldest = self._lines[0]
                if oldest.deadline_s <= monotonic():
                    self.flush(_Line.write_to_stderr)
            except IndexError:  # The queue is empty.
                return
            self._fallback_pid = os.getpid()  # This thread continues after all.


def _is_patched() -> bool:
    is_anything_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return is_anything_patched is not None and bool(is_anything_patched())


def _must_queue() -> bool:
    """Return True if the caller is one of Waypost's threads in a process that gevent patched."""
    return _is_patched() and get_native_id() in own_threads


def remember_main_hub() -> None:
    """Remember gevent's main hub, which only the main thread can look up."""
    if not _is_patched() or _must_queue():
        return

    hub = sys.modules["gevent"].get_hub()
    if hub.main_hub:
        _queue.hub = hub


def _deliver_or_queue(line: _Line) -> None:
    if _must_queue():
        _queue.put(line)
    else:
        line.deliver()


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that any thread may use, and that never raises."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if self._allows(level):
            error = kwargs.get("exc_info") or None
            if error is True:
                error = sys.exception()
            self._send(level, msg, args, error)

    def announce(self, text: str) -> None:
        """Log a line at INFO level, even if Python's default configuration would hide it.

        The line is hidden only if the user has chosen a level above INFO: on this logger, on the
        "waypost" logger, or on the root logger, whose default WARNING does not count as a choice.
        Handlers say nothing about that choice, because Waitress adds one to the root logger.

        Most servers configure only their own loggers, so the line goes to standard error if there
        is no handler.
        """
        has_level = self.logger.level or _package_logger.level
        is_unconfigured = not has_level and logging.root.level == logging.WARNING
        if not (is_unconfigured or self._allows(logging.INFO)):
            return

        if self.logger.hasHandlers():
            self._send(logging.INFO, text, (), None)
        else:
            with suppress(Exception):
                _deliver_or_queue(_Line(text, lambda: sys.stderr.write(f"{text}\n")))

    def _allows(self, level: int) -> bool:
        # ``isEnabledFor`` can take the lock of the logging module.
        return level >= self.logger.getEffectiveLevel() and level > self.logger.manager.disable

    def _send(
        self, level: int, msg: object, args: tuple[object, ...], error: BaseException | None
    ) -> None:
        """Prepare a message on this thread. Its record is created where it is delivered."""
        logger = self.logger
        with suppress(Exception):
            # Skip this method and the one that called it, to name the code that logs.
            path, line_number, function, _ = logger.findCaller(stacklevel=3)
            info = None if error is None else (type(error), error, error.__traceback__)

            def emit() -> None:
                record = logger.makeRecord(
                    logger.name, level, path, line_number, msg, args, info, function
                )
                logger.handle(record)

            text = str(msg) % args if args else str(msg)
            if error is not None:
                text += "\n" + "".join(format_exception(error))
            _deliver_or_queue(_Line(text, emit))


class LastingWarning:
    """A warning about a state, which gets a second line when that state ends.

    Both lines have the same logger and level, so whoever sees one also sees the other.
    """

    def __init__(self, logger: SafeLogger, level: int = logging.WARNING) -> None:
        self._logger = logger
        self._level = level
        self.is_active = False

    def warn(self, text: str, *args: object) -> None:
        self.is_active = True
        self._logger.log(self._level, text, *args)

    def end(self, text: str, *args: object) -> None:
        """Log that the state has ended, unless there was no warning."""
        if self.is_active:
            self.is_active = False
            self._logger.log(self._level, text, *args)


def report_fault(place: str) -> None:
    """Log the exception that is being handled, which must not reach the application."""
    now_s = monotonic()
    allowed_from_s = faults.get(place, now_s)
    if now_s >= allowed_from_s:
        faults[place] = now_s + FAULT_PAUSE_S
        text = "Waypost continues after an unexpected error in %s."
        log.error(text, place, exc_info=sys.exception())


def never_raises[**P](function: Callable[P, object]) -> Callable[P, None]:
    """Wrap a callback or a function that only keeps statistics, so that its errors are logged.

    The wrapper costs a call. On a hot path, use ``try`` and ``report_fault``, which cost nothing.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            function(*args, **kwargs)
        except Exception:  # noqa: BLE001
            report_fault(getattr(function, "__qualname__", "a callback"))

    return call


log = SafeLogger("waypost.client")
_package_logger: Final = logging.getLogger("waypost")
_queue: Final = _HubQueue()
atexit.register(_queue.flush)
# Asyncio logs debug messages about the client's event loop. Under gevent, drop them, because they
# would run the application's handlers on Waypost's thread.
logging.getLogger("asyncio").addFilter(lambda _: not _must_queue())
