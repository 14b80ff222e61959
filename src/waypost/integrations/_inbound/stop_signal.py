"""Delays a server's handling of SIGTERM until its instance is drained.

Servers stop accepting connections before they run the application's shutdown code, which is too
late to drain. They receive the signal in one of three ways:

- through ``signal.signal`` (uvicorn, gunicorn, and granian with WSGI),
- through an event loop handler (granian, and hypercorn without workers), or
- through an event that the parent process sets (hypercorn workers).

On Windows, ``console_events`` delays Ctrl-C and Ctrl-Break instead.
"""

import asyncio
import ctypes  # A signal handler uses it, and could interrupt a lazy import.
import os
import signal
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from waypost._client.application import never_raises
from waypost._client.os_threads import Flag, has_greenlets, start_thread
from waypost.integrations._inbound.console_events import before_console_event


class StopSignal:
    """Intercepts SIGTERM, runs ``drain`` on another thread, and then forwards the signal.

    A second SIGTERM is forwarded immediately.

    Attributes:
        is_fatal: Whether the server has no handler, so that the forwarded signal kills it at once.
    """

    def __init__(self, drain: Callable[[], None]) -> None:
        self._drain = drain
        self._has_begun = self._is_polled = self.is_fatal = False
        self._drained = Flag()
        self._installed: object = None

    @property
    def is_held(self) -> bool:
        return self._has_begun or signal.getsignal(signal.SIGTERM) == self._installed

    def hold(self) -> None:
        """Install a SIGTERM handler that drains the instance before the server's handler runs.

        On Unix, this has no effect unless it is called on the main thread.
        """
        if sys.platform == "win32":
            if self._installed is None:
                self._installed = self._drain_and_wait
                before_console_event(self._drain_and_wait)
            return
        if not is_main_thread() or self.is_held:
            return
        theirs = signal.getsignal(signal.SIGTERM)
        name, owner = getattr(theirs, "__name__", ""), os.getpid()
        self.is_fatal = theirs == signal.SIG_DFL
        gevents = c_handler(signal.SIGTERM) if "gevent" in sys.modules else 0

        def on_signal(number: int, frame: FrameType | None) -> None:
            if not self._has_begun and os.getpid() == owner:
                self._begin(partial(signal_main_thread, signal.SIGTERM))
            elif callable(theirs):
                theirs(number, frame)
            elif not self._is_polled or os.getpid() != owner:
                signal.signal(number, theirs)
                if gevents:  # gevent.signal_handler installs its handler in C.
                    set_c_handler(number, gevents)
                signal.raise_signal(number)

        if "sighandler" in name or "noop" in name:
            # The server registered its SIGTERM handler with the event loop.
            with suppress(RuntimeError):  # The loop may not be running yet.
                loop = asyncio.get_running_loop()
                _on_loop[loop] = partial(self._begin, _on_loop.get(loop) or _graceful_stop(loop))
                loop.add_signal_handler(signal.SIGTERM, _on_loop[loop])
                self._installed = signal.getsignal(signal.SIGTERM)
                loop.call_soon(self._drain_if_missed)  # The old handler may already be scheduled.
        else:
            signal.signal(signal.SIGTERM, on_signal)
            self._installed = on_signal

    def hold_hypercorn(self) -> None:
        """Patch hypercorn so that its workers do not shut down until the instance is drained.

        Hypercorn workers look up the patched function only after they have imported the
        application, so it is not too late to patch it here.
        """
        module: Any = sys.modules.get("hypercorn.trio.run") or sys.modules.get(
            "hypercorn.asyncio.run"
        )
        if not hasattr(module, "check_multiprocess_shutdown_event"):
            return

        _under_hypercorn.append(self)  # An application may be registered under several names.

        async def until_drained(event: Any, sleep: Callable[[float], Awaitable[None]]) -> None:
            while not all(each._drained.is_set for each in _under_hypercorn):
                for each in _under_hypercorn:
                    each._is_polled = True
                    if event.is_set() and not each._has_begun:
                        each._begin(lambda: None)
                await sleep(0.05)

        module.check_multiprocess_shutdown_event = until_drained

    def _drain_if_missed(self) -> None:
        """Start the drain if a gunicorn worker has handled SIGTERM before ``hold`` was called.

        Such a worker keeps serving for up to a second, so the other workers would hand the instance
        over to it instead of draining.
        """
        worker = gunicorn_worker()
        if worker is not None and not worker.alive and not self._has_begun:
            self._begin(lambda: None)

    def _drain_and_wait(self) -> None:
        if not self._has_begun:
            self.is_fatal = signal.getsignal(getattr(signal, "SIGBREAK", 0)) == signal.SIG_DFL
            self._begin(lambda: None)
        self._drained.wait()

    def _begin(self, then: Callable[[], None]) -> None:
        def drain(is_first: bool) -> None:
            if is_first:
                never_raises(self._drain)()
            self._drained.set()
            then()

        is_first, self._has_begun = not self._has_begun, True
        try:
            start_thread(lambda: drain(is_first), "waypost drain")
        except RuntimeError:  # The server must also stop if the process has too many threads.
            drain(False)


_under_hypercorn: list[StopSignal] = []
_on_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, Callable[[], None]] = WeakKeyDictionary()
"""The latest SIGTERM handler of each loop. The handler for a further service name calls it."""


def _graceful_stop(loop: asyncio.AbstractEventLoop) -> Callable[[], None]:
    """Return a function that stops the running server without SIGTERM."""
    # Gunicorn's workers cancel their requests on SIGINT. Other servers treat it like SIGTERM.
    if (worker := gunicorn_worker()) is not None:
        return partial(worker.handle_exit, signal.SIGTERM, None)
    # A script may handle only SIGTERM. Unlike asyncio, uvloop offers no way to get that handler.
    if handle := getattr(loop, "_signal_handlers", {}).get(signal.SIGTERM):
        return partial(_run_soon, loop, handle._run)
    return partial(signal_main_thread, signal.SIGINT)


def _run_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # The loop has been closed during the drain.
        loop.call_soon_threadsafe(callback)


def gunicorn_worker() -> Any:
    """Return the gunicorn worker that is running the calling code, or None."""
    if workers := sys.modules.get("gunicorn.workers.base"):
        for frame, _ in traceback.walk_stack(None):
            if isinstance(worker := frame.f_locals.get("self"), workers.Worker):
                return worker
    return None


def c_handler(number: int) -> int:
    """Return the address of the C function that handles a signal.

    The ``signal`` module does not know the handlers that C code, such as uWSGI's, has installed.
    """
    get = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)
    return int(get(("PyOS_getsig", ctypes.pythonapi))(number))


def set_c_handler(number: int, address: int) -> None:
    """Install a handler that ``c_handler`` has returned. Any thread may call this function."""
    install = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int, ctypes.c_size_t)
    install(("PyOS_setsig", ctypes.pythonapi))(number, address)


def is_main_thread() -> bool:
    """Return True on the thread that can install signal handlers, in any of its greenlets."""
    if has_greenlets():
        return bool(sys.modules["gevent"].get_hub().main_hub)
    return threading.current_thread() is threading.main_thread()


def can_hold() -> bool:
    """Return True if this thread can intercept the stop signal, or the main thread has done so."""
    handler = signal.getsignal(signal.SIGTERM)
    is_held = getattr(handler, "__module__", "") == __name__
    return is_held or is_main_thread() or sys.platform == "win32"


def is_hypercorn() -> bool:
    """Return True under hypercorn, which cancels requests 3 seconds after it begins to stop."""
    return "hypercorn.asyncio.run" in sys.modules or "hypercorn.trio.run" in sys.modules


def signal_main_thread(number: int) -> None:
    """Send a signal directly to the main thread.

    A signal sent to the whole process could be delivered to another thread, and would then not wake
    the main thread.
    """
    if has_greenlets():  # Gevent replaces the id of the main thread with the id of a greenlet.
        os.kill(os.getpid(), number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)
