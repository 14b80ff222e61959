"""The access log, which has one line for each call, and for each connection to an inbound proxy.

A call can end in a finalizer, and must never wait for the log's reader. It therefore only queues
its entry, and a thread writes it. If the queue is full, the entry is dropped, and a warning gives
the number of dropped lines.
"""

import atexit
import logging
import os
import sys
from _queue import SimpleQueue  # Gevent does not patch this class.
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from time import monotonic, time
from typing import Final, Literal
from urllib.parse import quote

import msgspec

from waypost._base.os.counter_lock import counter_lock
from waypost._base.os.safe_logging import SafeLogger, never_raises
from waypost._base.os.threads import Flag, start_thread
from waypost._base.protocol.reports.routes import path_of
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, NO_INSTANCE, REDIRECT
from waypost._client.settings.variables import ACCESS_LOG_VARIABLE, is_on
from waypost.model import Instance

_safe_logger = SafeLogger("waypost.access")

# The standard logger. `BalancedCall` logs a call if this logger's own level is INFO or lower. It
# ignores an inherited level, because many programs set the root logger to INFO.
logger: Final = _safe_logger.logger

# The form of the lines on stderr, "text" or "json", or "" if only the logger gets them.
stderr_format = ""

QUEUED_MAX: Final = 10_000  # The most lines that wait for a slow reader. They take about 10 MB.

# The maximum length of a path. It keeps a line short enough for one atomic write.
_PATH_CHARS_MAX: Final = 500

_EXIT_S: Final = 1.0  # How long the end of the process waits for the remaining lines.
_STDERR: Final = 2


class LoggedAttempt(msgspec.Struct, gc=False):
    instance: str
    version: str
    outcome: str = CANCELED

    def __str__(self) -> str:
        version = f"@{_quoted(self.version)}" if self.version else ""
        return f"{self.instance}{version}:{self.outcome}"


class LoggedCall(msgspec.Struct, gc=False):
    """One line. Its fields are those of the JSON, and ``str`` formats it for people."""

    time: str
    service: str
    method: str
    path: str
    status: str
    duration_ms: float
    attempts: list[LoggedAttempt]
    error: str = ""  # Why the proxy has responded by itself, instead of an instance.

    def __str__(self) -> str:
        attempts = ",".join(map(str, self.attempts))
        error = f" error={self.error}" if self.error else ""
        return (
            f"{self.time} {self.service} {self.method} {self.path or '-'} {self.status} "
            f"{self.duration_ms:.1f}ms attempts={attempts or '-'}{error}"
        )


# "failed" means that the caller was admitted, but the program could not be reached.
ConnectionResult = Literal["admitted", "refused", "failed"]


class LoggedConnection(msgspec.Struct, gc=False):
    """The line of an inbound proxy."""

    time: str
    service: str
    identity: str
    address: str
    verdict: str
    result: ConnectionResult

    def __str__(self) -> str:
        return (
            f"{self.time} {self.service} {self.result} identity={_quoted(self.identity) or '-'} "
            f"address={self.address or '-'} verdict={self.verdict.replace(' ', '-')}"
        )


def log_connection(
    service: str, identity: str, address: str, verdict: str, result: ConnectionResult
) -> None:
    line = LoggedConnection(
        time=_time_text(time()),
        service=service,
        identity=identity,
        address=address,
        verdict=verdict,
        result=result,
    )
    _writer.start()
    _writer.put(partial(_emit, logging.INFO, line))


class AccessEntry:
    """Collects the line of one call, until both the call and its response body have ended."""

    own_status = ""  # The status of a response that the proxy has made for a failed call, if any.

    def __init__(self, service: str, method: str, target: str) -> None:
        _writer.start()
        self._service = service
        self._method = method
        self._target = target[:_PATH_CHARS_MAX]
        self._time_s = time()
        self._began_s = monotonic()
        self._attempts: list[LoggedAttempt] = []

        # How many of the call and its open body have yet to end. At 0, the line is queued.
        self._holders = 1

        # Whether the line's status ignores the attempts that failed to connect.
        self._prefers_response = False

        self.success = "OK"  # The current attempt's outcome if nothing goes wrong, such as "200".

    def begin(self, instance: Instance) -> None:
        self._attempts.append(LoggedAttempt(instance.id, instance.version))

    def end(self, status: str) -> None:
        """End the current attempt with one of ``STATUSES``, or with "" for a success."""
        is_success = status in ("", REDIRECT)
        self._attempts[-1].outcome = self.success if is_success else status

    def forget(self) -> None:
        self._attempts.pop()

    def hold(self) -> None:
        """Delay the line until an open body calls ``release``."""
        self._holders += 1

    def finish(self, *, prefers_response: bool) -> None:
        """End the call, and queue its line unless a body is still open.

        ``prefers_response`` is True if the caller got a response. That may be from an earlier
        attempt, if the later ones failed to connect.
        """
        self._prefers_response = prefers_response
        self.release()

    def release(self) -> None:
        """Record that the call or its body has ended. The later of the two queues the line."""
        with counter_lock:
            self._holders -= 1
            if not self._holders:
                _writer.put(partial(self._log, monotonic() - self._began_s))

    def _log(self, duration_s: float) -> None:
        outcomes = [attempt.outcome for attempt in self._attempts]
        if self._prefers_response:
            outcomes = [outcome for outcome in outcomes if outcome != CONNECT]
        outcome = outcomes[-1] if outcomes else NO_INSTANCE

        call = LoggedCall(
            time=_time_text(self._time_s),
            service=self._service,
            method=_quoted(self._method[:_PATH_CHARS_MAX]),
            path=_quoted(path_of(self._target)) if self._target else "",
            status=self.own_status or outcome,
            duration_ms=round(duration_s * 1000, 3),
            attempts=self._attempts,
            error=outcome if self.own_status else "",
        )
        _emit(logging.INFO, call)


def _time_text(time_s: float) -> str:
    text = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def _quoted(text: str) -> str:
    """Escape spaces and control characters, so that a caller cannot forge a field or a line."""
    return quote(text, safe="/%!$&'()*+,;=:@", errors="replace")[:_PATH_CHARS_MAX]


class _Writer:
    """The thread that does all work which may block."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._pid = 0  # The process in which the thread was started, or 0 before the first start.
        self._dropped = 0

    def start(self) -> None:
        """Start the thread of this process, unless it runs. A fork has ended that of the parent."""
        with counter_lock:
            if self._pid == os.getpid():
                return
            self._queue = SimpleQueue()
            self._pid = os.getpid()
            self._dropped = 0

        start_thread(self._run, "waypost access log")
        if multiprocessing := sys.modules.get("multiprocessing.util"):  # Its children skip atexit.
            multiprocessing.Finalize(None, self.flush, exitpriority=0)

    def put(self, work: Callable[[], object]) -> None:
        if self._queue.qsize() < QUEUED_MAX:
            self._queue.put(work)
        else:
            with counter_lock:
                self._dropped += 1

    def flush(self) -> None:
        """Wait briefly until the thread has done the work that is queued now."""
        if self._pid == os.getpid():
            is_done = Flag()
            self._queue.put(is_done.set)
            is_done.wait(_EXIT_S)

    def _run(self) -> None:
        while True:
            work = self._queue.get()
            # Warn only after the reader has caught up, so that one warning covers the whole gap.
            if self._dropped and self._queue.qsize() < QUEUED_MAX // 2:
                with counter_lock:
                    dropped = self._dropped
                    self._dropped = 0
                text = f"The access log dropped {dropped} lines, because its reader is slow."
                _emit(logging.WARNING, text)
            never_raises(work)()


def _write(line: bytes) -> None:
    """Write to stderr without a lock, for which the program or its exit could be waiting."""
    with suppress(OSError):
        os.write(_STDERR, line + b"\n")


def _emit(level: int, line: LoggedCall | LoggedConnection | str) -> None:
    # The lines for stderr bypass ``logging``, because ``dictConfig`` can disable a handler, and
    # gevent would delay it.
    if stderr_format == "json":
        _write(msgspec.json.encode({"warning": line} if isinstance(line, str) else line))
    elif stderr_format:
        _write(str(line).encode())
    if not stderr_format or logger.handlers:
        _safe_logger.log(level, "%s", line)


def read_variable() -> None:
    """Switch the log on if the environment requests that."""
    global stderr_format  # noqa: PLW0603
    text = os.environ.get(ACCESS_LOG_VARIABLE, "").strip()
    if is_on(ACCESS_LOG_VARIABLE) and text:
        stderr_format = text.lower()
        logger.setLevel(logging.INFO)
        logger.propagate = False


read_variable()
_writer: Final = _Writer()
flush: Final = _writer.flush
atexit.register(flush)
