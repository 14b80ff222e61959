"""Delays a server's handling of SIGTERM until its instance is drained.

Servers stop accepting connections before they run the application's shutdown code, which is too
late to drain. They receive the signal through ``signal.signal``, or through their event loop.

On Windows, Ctrl-C and Ctrl-Break are delayed instead. Windows calls the handlers of such an event
on a new thread, the most recent handler first, so the server's runs only after ours has returned. A
process that is ended with ``TerminateProcess`` receives no event, and cannot drain.
"""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any
lazy import ctypes

from waypost._base.os.safe_logging import never_raises, own_threads
from waypost._base.os.threads import Flag, has_greenlets, start_thread


def before_console_event(drain: Callable[[], None]) -> None:
    """Run ``drain`` before the process handles an event. A repeated event is passed on at once.

    A different event waits too, because a supervisor sends Ctrl-Break to its workers after Ctrl-C
    has reached all of them. Any thread may call this function.
    """
    if sys.platform == "win32":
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


class StopSignal:
    """Intercepts SIGTERM, runs ``drain`` on another thread, and then forwards the signal.

    ``install`` puts this object's handler in front of the server's. Call it again whenever the
    server may have replaced the handler. A second SIGTERM is forwarded immediately.

    Python lets only the main thread replace a handler, so ``install`` on another thread sends
    SIGURG to the main thread. Either way, ``_install_on_main_thread`` chooses one of two methods:

    - ``_install_on_event_loop``, if the server gets the signal through asyncio or uvloop. After the
      drain, the server's callback is scheduled on that loop.
    - ``_wrap_handler``, for any other handler. After the drain, the process signals itself again.

    A server's integration may replace ``is_stopping`` and ``stop_server``.
    """

    def __init__(self, drain: Callable[[], None]) -> None:
        self._drain = drain
        self._has_drain_begun = False
        self._drained = Flag()
        # The handler of SIGTERM after the last installation, to notice when it is replaced.
        self._installed_handler: object = None

        # Whether the handler for Windows is installed. No server replaces that one.
        self._has_console_handler = False

        self._pid = 0  # The process that has installed the handler. A forked child needs its own.
        # Returns True if the server got the signal too early, before `install`.
        self.is_stopping: Callable[[], bool] = lambda: False
        # Stops the server if its own handler cannot be found.
        self.stop_server: Callable[[], None] = partial(signal_main_thread, signal.SIGINT)

    def prepare(self) -> None:
        """Allow other threads to call ``install``. This has an effect only on the main thread.

        Only the main thread can replace a signal handler, so the others send it SIGURG. That signal
        is safe to use, because it is ignored by default.
        """
        if hasattr(signal, "SIGURG") and is_main_thread():
            # The SIGURG handler may need ctypes. Import that module now, because a signal could
            # arrive while the application is in the middle of importing it.
            import_module("ctypes")
            signal.signal(signal.SIGURG, self._install_on_main_thread)

    def install(self) -> None:
        """Install a handler that drains the instance before the server's handler runs."""
        if sys.platform == "win32":
            if not self._has_console_handler:
                self._has_console_handler = True
                before_console_event(self._drain_and_wait)
        elif is_main_thread():
            self.prepare()
            self._install_on_main_thread()
        elif hasattr(signal, "SIGURG") and self._needs_handler:
            # Let the main thread install the handler. See ``prepare``.
            is_prepared = signal.getsignal(signal.SIGURG) == self._install_on_main_thread
            if is_prepared:
                signal_main_thread(signal.SIGURG)

    @property
    def _needs_handler(self) -> bool:
        """Whether the drain has not begun, and this process lacks the handler."""
        is_current = signal.getsignal(signal.SIGTERM) == self._installed_handler
        return not (self._has_drain_begun or (is_current and self._pid == os.getpid()))

    def _install_on_main_thread(self, *_: object) -> None:
        """Install the handler. This runs on the main thread, directly or for SIGURG."""
        if not self._needs_handler:
            return

        self._pid = os.getpid()
        servers_handler = signal.getsignal(signal.SIGTERM)
        # If an event loop handles the signal, asyncio and uvloop install a placeholder function,
        # which can be recognized only by its name.
        name = getattr(servers_handler, "__name__", "")
        if "sighandler" in name or "noop" in name:
            self._install_on_event_loop()
        else:
            self._wrap_handler(servers_handler)

    def _install_on_event_loop(self) -> None:
        """Replace the handler that the server has registered with its event loop."""
        with suppress(RuntimeError):  # The loop may not be running yet.
            loop = sys.modules["asyncio"].get_running_loop()
            # asyncio keeps the server's callback in a private handle, whose ``_run`` calls it.
            # uvloop offers no way to get the callback, so ``stop_server`` replaces it there.
            handle = getattr(loop, "_signal_handlers", {}).get(signal.SIGTERM)
            stop = partial(_run_soon, loop, handle._run) if handle else self.stop_server

            loop.add_signal_handler(signal.SIGTERM, self._begin_drain, stop)
            self._installed_handler = signal.getsignal(signal.SIGTERM)
            loop.call_soon(self._drain_if_missed)  # The old handler may already be scheduled.

    def _wrap_handler(self, servers_handler: Any) -> None:
        """Install a handler that drains at the first signal, and passes on the later ones.

        The drain ends by sending SIGTERM again. ``on_signal`` then runs a second time, finds that
        the drain has begun, and passes that signal to the server.
        """
        pid = self._pid
        gevents_handler = c_handler(signal.SIGTERM) if "gevent" in sys.modules else 0

        def on_signal(number: int, frame: FrameType | None) -> None:
            if not self._has_drain_begun and os.getpid() == pid:
                self._begin_drain(partial(signal_main_thread, signal.SIGTERM))
            elif callable(servers_handler):
                servers_handler(number, frame)
            else:  # The server has no Python handler, so restore its setting and signal again.
                signal.signal(number, servers_handler)
                if gevents_handler:  # gevent.signal_handler installs its handler in C.
                    set_c_handler(number, gevents_handler)
                signal.raise_signal(number)

        signal.signal(signal.SIGTERM, on_signal)
        self._installed_handler = on_signal

    def _drain_if_missed(self) -> None:
        """Start the drain if the server has handled SIGTERM before ``install`` was called.

        This concerns gunicorn, whose worker processes share one instance. A worker that has got the
        signal keeps serving for up to a second. Unless it drains too, the other workers assume that
        it stays, and leave the instance registered for it.
        """
        if self.is_stopping() and not self._has_drain_begun:
            self._begin_drain(lambda: None)

    def _drain_and_wait(self) -> None:
        """Handle a console event on Windows, which reaches the server when this method returns."""
        if not self._has_drain_begun:
            self._begin_drain(lambda: None)
        self._drained.wait()

    def _begin_drain(self, then: Callable[[], None]) -> None:
        """Drain on another thread, and call ``then`` afterward. A later call skips the drain."""
        is_first = not self._has_drain_begun
        self._has_drain_begun = True
        try:
            start_thread(partial(self._finish, then, must_drain=is_first), "waypost drain")
        except RuntimeError:  # The server must also stop if the process has too many threads.
            self._finish(then, must_drain=False)

    def _finish(self, then: Callable[[], None], *, must_drain: bool) -> None:
        if must_drain:
            never_raises(self._drain)()
        self._drained.set()
        then()


def _run_soon(loop: Any, callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # The loop has been closed during the drain.
        loop.call_soon_threadsafe(callback)


def c_handler(number: int) -> int:
    """Return the address of the C function that handles a signal.

    The ``signal`` module does not know the handlers that C code, such as uWSGI's, has installed.
    """
    prototype = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)
    get_handler = prototype(("PyOS_getsig", ctypes.pythonapi))
    return int(get_handler(number))


def set_c_handler(number: int, address: int) -> None:
    """Install a handler that ``c_handler`` has returned. Any thread may call this function."""
    prototype = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int, ctypes.c_size_t)
    set_handler = prototype(("PyOS_setsig", ctypes.pythonapi))
    set_handler(number, address)


def is_main_thread() -> bool:
    """Return True on the thread that can install signal handlers, in any of its greenlets."""
    # Rule out Waypost's own threads first, because the tests below have side effects. They would
    # create a gevent hub for the thread, or make it known to the ``threading`` module.
    if threading.get_native_id() in own_threads:
        return False
    if has_greenlets():
        return bool(sys.modules["gevent"].get_hub().main_hub)
    return threading.current_thread() is threading.main_thread()


def signal_main_thread(number: int) -> None:
    """Send a signal directly to the main thread.

    A signal sent to the whole process could be delivered to another thread, and would then not wake
    the main thread.
    """
    if has_greenlets():  # Gevent replaces the id of the main thread with the id of a greenlet.
        os.kill(os.getpid(), number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)
