"""Handle signals in an event loop, on Unix and on Windows."""

import signal
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Final
lazy import asyncio


def _existing(*names: str) -> tuple[int, ...]:
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


# The signals that stop a program gracefully. On Windows, Ctrl-Break is the only one that a program
# can send to a single child process.
STOP: Final = _existing("SIGTERM", "SIGINT", "SIGBREAK")

HANGUP: Final = _existing("SIGHUP")  # SIGHUP, if the system has it.
_CONTROL_C_EXIT: Final = 0xC000013A  # The exit code on Windows after an unhandled Ctrl-Break.


def is_ended_by(status: int, numbers: Iterable[int]) -> bool:
    """Return True if an exit code or a negated signal shows that one of these signals caused it.

    A JVM, a shell and npm handle the signal N, and then exit with the code 128 + N.
    """
    return any(status in (-number, 128 + number, _CONTROL_C_EXIT) for number in numbers)


def on_signals(numbers: Iterable[int], handle: Callable[[int], object]) -> ExitStack:
    """Call ``handle`` on the running event loop with the number of each of these signals.

    Closing the result removes the handlers.
    """
    loop = asyncio.get_running_loop()

    def hand_over(number: int, _frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(handle, number)

    handlers = ExitStack()
    for number in numbers:
        try:
            loop.add_signal_handler(number, handle, number)
            handlers.callback(loop.remove_signal_handler, number)
        except NotImplementedError:  # Windows
            previous = signal.signal(number, hand_over)
            handlers.callback(signal.signal, number, previous)
    return handlers
