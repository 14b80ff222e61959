"""Reads a program's output, and turns it into lines that can share a screen with those of others.

Ruby, Perl and C buffer their output unless it is a terminal. If ``waypost up`` writes to a
terminal, each program therefore gets a pseudoterminal. It is not the program's controlling
terminal, so a request for a password on ``/dev/tty`` fails instead of waiting forever.

Only text and colors pass. The syntax of the other sequences is that of ECMA-48, section 5.
"""

import codecs
import os
import re
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final
lazy import termios

# The length at which a line is split, so that an endless line cannot fill the memory.
_LINE_CHARS_MAX: Final = 64 << 10

# How long to wait before showing a line without an end, such as a prompt or a progress bar.
_UNFINISHED_S: Final = 1.0

# The width below which wrapped lines are easier to read than a program's own layout.
_COLUMNS_MIN: Final = 40

_STDERR: Final = 2
_COLOR: Final = re.compile(r"\x1b\[[0-9;:]*m")
_REDRAW: Final = re.compile(r"\r|\x1b\[[01]?G")  # Matches a move to the first column.
_CONTROL: Final = re.compile(
    rf"({_COLOR.pattern})"
    r"|\x1b\[[0-?]*[ -/]*[@-~]?"  # A control sequence, such as a move of the cursor.
    r"|\x1b[\]PX^_][^\x07\x1b]*"  # A control string, such as the title of the window.
    r"|\x1b[ -/]*[0-~]?"  # Any other escape sequence.
    r"|[\x00-\x08\x0a-\x1f\x7f-\x9f]"  # A single control character, except for a tab.
)


def plain_line(text: str) -> str:
    """Return the last state of a line that may have been redrawn, with only its text and colors."""
    for state in reversed(_REDRAW.split(text)):
        line = _CONTROL.sub(r"\1", state)  # The first group is a color, which stays.
        has_text = _COLOR.sub("", line).strip()
        if has_text:
            # Reset the colors, so that they do not continue in the next program's line.
            return f"{line}\x1b[0m" if "\x1b" in line else line
    return ""


class ProgramOutput:
    """A pipe or a pseudoterminal, with a thread that reads it."""

    def __init__(self, on_line: Callable[[str], None], indent: int) -> None:
        """Prepare to read a program's output.

        ``indent`` is the number of columns that ``on_line`` puts in front of each line.
        """
        self._on_line = on_line
        self._indent = indent
        # `descriptor` is the end for the program. Close it once the program has its own copy.
        self._read_end, self.descriptor = _open_terminal() or os.pipe()
        self.is_terminal = sys.platform != "win32" and os.isatty(self.descriptor)
        self._lock = threading.Lock()
        self._unfinished = ""  # The text after the latest newline that has not been shown yet.

        # When to show the unfinished text even without a newline, or infinity if there is no such
        # text.
        self._due_s = inf

        # Whether the start of the current line was shown before its newline arrived.
        self._has_shown_start = False
        self._is_open = True
        self.refresh()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def refresh(self) -> None:
        """Follow the size of the window, and show a line that has remained unfinished."""
        if sys.platform == "win32" or not self.is_terminal:
            return
        # Do not wait for the lock, which the reader holds while the user's terminal is paused.
        if not self._lock.acquire(blocking=False):
            return

        try:
            if monotonic() > self._due_s:
                self._show_unfinished()
            if self._is_open:
                # No SIGWINCH follows, which is good, because that signal stops Apache.
                with suppress(termios.error):
                    rows, columns = termios.tcgetwinsize(_STDERR)
                    columns = max((columns or 80) - self._indent, _COLUMNS_MIN)
                    termios.tcsetwinsize(self._read_end, (rows or 24, columns))
        finally:
            self._lock.release()

    def wait(self, timeout_s: float) -> None:
        """Wait until all processes have closed the output, and its lines have been passed on."""
        self._reader.join(timeout_s)

    def _read(self) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        with suppress(OSError):  # Linux reports the end of a terminal as an error.
            while data := os.read(self._read_end, _LINE_CHARS_MAX):
                with self._lock:
                    self._add(decoder.decode(data))

        with self._lock:
            self._show_unfinished()
            self._is_open = False
            os.close(self._read_end)

    def _add(self, text: str) -> None:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        for line in map(plain_line, lines):
            # If only the newline of a shown line was missing, do not add an empty line for it.
            is_fully_shown = self._has_shown_start and not line
            if not is_fully_shown:
                self._on_line(line)
            self._due_s = inf
            self._has_shown_start = False

        if len(self._unfinished) >= _LINE_CHARS_MAX:
            self._show_unfinished()
        elif self._unfinished:
            self._due_s = min(self._due_s, monotonic() + _UNFINISHED_S)

    def _show_unfinished(self) -> None:
        if line := plain_line(self._unfinished):
            self._on_line(line)
            self._has_shown_start = True
        self._unfinished = ""
        self._due_s = inf


def _open_terminal() -> tuple[int, int] | None:
    if sys.platform != "win32" and os.isatty(_STDERR):
        with suppress(OSError):  # A sandbox may have no pseudoterminals.
            return os.openpty()
    return None
