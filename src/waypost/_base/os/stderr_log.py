"""The log on stderr of a node, or of another command that keeps running. Each event is one line.

``Unhindered`` never blocks. If stderr is a full pipe, the line is dropped, and the next line that
is written reports the number of dropped lines. Windows cannot report a full pipe, so logging blocks
there until the pipe is read.
"""

import copy
import logging
import os
import select
import time
from contextlib import suppress
from traceback import walk_tb
from typing import Final

from waypost._base.os.log_limit import LogLimit
from waypost._base.os.terminal import is_writable, visible
from waypost.errors import redacted

_STDERR: Final = 2

# Timestamps are in UTC.
_FORM: Final = "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"

# The maximum length of a log line. The limit is below Linux's PIPE_BUF, so a line is written in one
# piece there.
_LINE_BYTES_MAX: Final = 4000

# The size of a write that cannot block once a pipe is writable. It is only 512 on macOS.
_PIPE_BUF: Final[int] = getattr(select, "PIPE_BUF", _LINE_BYTES_MAX)

# The minimum time between tracebacks of one bug, which a client could otherwise repeat at will.
TRACEBACK_EVERY_S: Final = 60.0


class OneLine(logging.Formatter):
    """A formatter that puts each record on a single line, so that grep shows the whole record."""

    converter = staticmethod(time.gmtime)

    def __init__(self, form: str = _FORM) -> None:
        super().__init__(form, "%Y-%m-%dT%H:%M:%S")

    def format(self, record: logging.LogRecord) -> str:
        return visible(redacted(super().format(record)).replace("\n", " | "))


class Unhindered(logging.Handler):
    """A handler that writes to stderr and drops records instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self._dropped = 0
        self._tracebacks = LogLimit(1, TRACEBACK_EVERY_S)

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record, unless it repeats a traceback or stderr is not ready."""
        repeats = 0
        if record.exc_info:
            bug = _bug_of(record)
            # Read the count first, because admit() resets it when a new interval begins.
            repeats = self._tracebacks.omitted(bug)
            if not self._tracebacks.admit(bug, time.monotonic()):
                return

        if repeats:  # The count precedes the traceback, because a long line is cut off.
            record = copy.copy(record)
            record.msg = f"{record.msg} ({repeats} repetitions were not logged.)"

        line = self.format(record)
        if self._dropped:
            line = f"{line} | {self._dropped} earlier lines were dropped."
        self._dropped = 0 if write_now(line) else self._dropped + 1


def _bug_of(record: logging.LogRecord) -> tuple[object, ...]:
    """Identify a bug by its log statement, its exception's type and the line that raised it."""
    assert record.exc_info
    kind, _, traceback = record.exc_info
    places = [(frame.f_code.co_filename, line) for frame, line in walk_tb(traceback)]
    raised_at = places[-1] if places else None
    return record.pathname, record.lineno, kind, raised_at


def write_now(line: str) -> bool:
    """Write a line to stderr without blocking. Return False if stderr is full or closed."""
    data = visible(line).encode()[:_LINE_BYTES_MAX] + b"\n"
    with suppress(OSError):
        while data and is_writable(_STDERR):
            written = os.write(_STDERR, data[:_PIPE_BUF])
            data = data[written:]
    return not data


def log_to_stderr(*, verbose: bool, quiet: bool = False) -> None:
    """Send log output to stderr. The level is INFO if neither flag is set, or if both are."""
    handler = Unhindered()
    handler.setFormatter(OneLine())
    logging.getLogger().addHandler(handler)

    if verbose == quiet:
        level = logging.INFO
    elif verbose:
        level = logging.DEBUG
    else:
        level = logging.WARNING
    logging.getLogger("waypost").setLevel(level)
