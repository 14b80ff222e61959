"""Operating system threads and locks, also in a process that gevent has patched.

Gevent turns the standard library's threads into greenlets, which cannot run the client. Asyncio
tracks the running loop per operating system thread, so every other greenlet would appear to run on
the client's loop. Greenlets also survive a fork, and one busy greenlet would stop lease renewals.

Background work therefore always runs on real threads, whether gevent patches the process before or
after they start. A greenlet that waits for such a thread lets the other greenlets run.

The interpreter can crash if it shuts down while one of Waypost's threads runs its hub, which is
gevent's event loop for that thread. These threads therefore wait for a ``Flag`` on a real lock, and
destroy no hub during the exit.
"""

import _thread
import atexit
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from importlib import import_module
from typing import Any, Final
lazy import asyncio

from waypost._base.os.safe_logging import own_threads, remember_main_hub, report_fault
from waypost.errors import Invalid

# A reentrant lock that gevent does not patch. Do not wait for I/O while holding it.
OsLock = _thread.RLock

# How long the exit waits for a thread to destroy its hub, which normally takes a millisecond.
HUB_EXIT_S: Final = 1.0


def refuse_eventlet(*, is_selected: bool = False) -> None:
    """Raise ``Invalid`` if eventlet has patched this process, or if a server is about to use it."""
    patcher = sys.modules.get("eventlet.patcher")
    is_patched = patcher is not None and any(map(patcher.is_monkey_patched, ("thread", "socket")))
    if is_selected or is_patched:
        raise Invalid(
            "Waypost does not support eventlet, which is being retired. Use gevent or threads "
            "instead of eventlet."
        )


def has_greenlets() -> bool:
    """Return True if gevent has patched this process."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and any(map(monkey.is_module_patched, ("threading", "socket")))


def unpatched(module: str, name: str) -> Any:
    """Return an attribute of a standard library module as it was before gevent patched it."""
    if has_greenlets():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(import_module(module), name)


class Flag:
    """A one-time event that any thread can set, and that threads and greenlets can wait for."""

    def __init__(self) -> None:
        self.is_set = False
        self._lock = OsLock()
        self._wakers: list[Callable[[], None]] = []

    def set(self) -> None:
        with self._lock:
            self.is_set = True
            while self._wakers:
                wake = self._wakers.pop()
                wake()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the flag is set. Return False if the timeout expires first."""
        if self.is_set:
            return True

        with ExitStack() as stack:
            # ``block`` waits until ``set`` calls ``wake``, which it may do on any thread.
            wake, block = _greenlet_waiter(stack) or _thread_waiter()
            with self._lock:
                self._wakers.append(wake)
            try:
                if not self.is_set:
                    block(timeout_s)
            finally:
                with self._lock:
                    if wake in self._wakers:
                        self._wakers.remove(wake)
        return self.is_set


# A thread-safe function that ends a wait, and the function that waits with a timeout.
_Waiter = tuple[Callable[[], None], Callable[[float | None], object]]


def _thread_waiter() -> _Waiter:
    """Return a waiter that blocks the whole thread, on a lock that is held until the wakeup."""
    lock = unpatched("_thread", "allocate_lock")()
    lock.acquire()

    def block(timeout_s: float | None) -> None:
        if timeout_s is None:
            lock.acquire()
        else:
            lock.acquire(timeout=timeout_s)

    return lock.release, block


def _greenlet_waiter(stack: ExitStack) -> _Waiter | None:
    """Return a waiter that lets other greenlets run, or None if the caller must block its thread.

    Closing ``stack`` releases the resources of the waiter.
    """
    if not has_greenlets() or _thread.get_native_id() in own_threads:
        return None

    gevent = sys.modules["gevent"]
    hub = gevent.get_hub()
    # ``start_thread`` has not found the hub if gevent has patched the process only since then.
    remember_main_hub()
    if gevent.getcurrent() is hub:  # Signal handlers run in the hub, which cannot yield.
        return None

    # An async watcher is gevent's only way to wake a hub from another thread.
    event = import_module("gevent.event").Event()
    watcher = stack.enter_context(hub.loop.async_())
    watcher.start(event.set)
    stack.callback(watcher.stop)
    return watcher.send, event.wait


class OsFuture[T](Future[T]):
    """A future that greenlets and real threads can share. Call ``wait`` before ``result``."""

    def __init__(self) -> None:
        super().__init__()
        # Gevent's lock can lose a wakeup if two real threads contend for it.
        self._condition = threading.Condition(OsLock())

    def wait(self, timeout_s: float | None = None) -> None:
        is_done = Flag()
        self.add_done_callback(lambda _: is_done.set())
        is_done.wait(timeout_s)


_exiting: Final = Flag()
# A flag for each thread that is destroying its hub. `forks` clears the set in a child.
hub_cleanups: Final[set[Flag]] = set()


def _destroy_hub() -> None:
    """Destroy the hub of this thread, unless the process is exiting."""
    # Add the flag before the check, so that ``_finish_hub_cleanups`` cannot miss this thread.
    is_done = Flag()
    hub_cleanups.add(is_done)
    try:
        if not _exiting.is_set:
            sys.modules["gevent"].get_hub().destroy()
    finally:
        hub_cleanups.discard(is_done)
        is_done.set()


@atexit.register
def _finish_hub_cleanups() -> None:
    """Keep further threads from destroying their hubs, and wait for those that have begun."""
    _exiting.set()
    for is_done in hub_cleanups.copy():
        is_done.wait(HUB_EXIT_S)


def start_thread(target: Callable[[], object], name: str, *, keeps_hub: bool = False) -> Flag:
    """Run a function on a new daemon thread, and return a flag that is set when it has ended.

    Pass ``keeps_hub=True`` if sockets that the function creates can outlive it, as those of a new
    client thread do. A gevent socket cannot be closed after its creator's hub is destroyed.
    """
    has_ended = Flag()
    remember_main_hub()  # Under gevent, the new thread passes its log records to that hub.

    def run() -> None:
        own_threads.add(_thread.get_native_id())
        try:
            target()
        except Exception:  # noqa: BLE001
            report_fault(f"the thread {name!r}")
        finally:
            own_threads.discard(_thread.get_native_id())
            has_ended.set()
            # Patched sockets create a hub, which holds file descriptors.
            if has_greenlets() and not keeps_hub:
                _destroy_hub()

    # Gevent cannot fully patch a process in which the threading module knows of a second thread,
    # so bypass that module if gevent may still patch. Under uWSGI that is always possible, because
    # it imports gevent only after it has loaded the application.
    if "gevent" in sys.modules or "uwsgi" in sys.modules:
        start_real_thread = unpatched("_thread", "start_new_thread")
        start_real_thread(run, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()
    return has_ended


def run_in_thread(target: Callable[[], object], name: str) -> asyncio.Future[None]:
    """Run a function on a new daemon thread, and return a future of the running event loop."""
    future = OsFuture[None]()
    future.set_running_or_notify_cancel()  # A running future cannot be canceled.
    wrapped = asyncio.wrap_future(future)

    def run() -> None:
        try:
            target()
        finally:
            future.set_result(None)

    start_thread(run, name)
    return wrapped
