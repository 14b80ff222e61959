"""Delays Ctrl-C and Ctrl-Break on Windows, where they take the place of SIGTERM.

Windows calls the handlers of a console event on a new thread, the most recent handler first. The
server's signal handler therefore runs only after this module's handler has returned. A process that
is ended with ``TerminateProcess`` receives no event, and cannot drain.
"""

import atexit
import sys
from collections.abc import Callable


def before_console_event(drain: Callable[[], None]) -> None:
    """Run ``drain`` before the process handles an event. A repeated event is passed on at once.

    A different event waits too, because a supervisor sends Ctrl-Break to its workers after Ctrl-C
    has reached all of them. Any thread may call this function.
    """
    if sys.platform == "win32":
        import ctypes

        seen: set[int] = set()

        @ctypes.WINFUNCTYPE(ctypes.c_int, ctypes.c_ulong)
        def handler(event: int) -> bool:
            if event not in seen:
                seen.add(event)
                drain()
            return False  # Windows now calls the next handler.

        install = ctypes.WinDLL("kernel32", use_last_error=True).SetConsoleCtrlHandler
        if not install(handler, True):
            raise ctypes.WinError(ctypes.get_last_error())
        atexit.register(install, handler, False)  # This also keeps the callback alive.
