"""Prepares for forks, and runs callbacks in the children, including the workers of uWSGI.

uWSGI forks in C and by default runs no ``os.register_at_fork`` callback. It calls
``uwsgi.post_fork_hook`` instead.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Final
lazy import ctypes

from waypost._base.os.threads import hub_cleanups, unpatched

# More bytes than a pipe holds, which is 1 MiB on systems with large pages.
_OVERFLOW_BYTES: Final = 2 << 20

# References that keep callbacks alive while the C library may call them.
_c_callbacks: Final[list[object]] = []

# How long a fork and a paused thread wait for each other. Each normally takes milliseconds. The
# limit ends a deadlock if the forking thread holds a lock that the other thread needs.
PAUSE_S: Final = 2.0

_private_sockets: Final[set[Any]] = set()
_callbacks: list[Callable[[], object]] = []
# The process that has imported this module, or the latest child that has run the callbacks.
_pid = os.getpid()

# Schedules a function on a background thread, or returns False if there is no such thread.
type _RunOnThread = Callable[[Callable[[], object]], bool]


class UwsgiForkPause:
    """Keeps a thread away from the GIL while the master process of uWSGI forks.

    By default, the master forks without taking the GIL. If another thread holds the GIL at that
    moment, the new worker hangs forever. uWSGI has no hook that runs before a fork, so this class
    uses that of the C library.

    Before the fork, the thread starts to write more bytes than a pipe holds, so it blocks without
    the GIL. After the fork, the master empties the pipe, which lets the thread continue.
    """

    def __init__(self, run_on_thread: _RunOnThread) -> None:
        self._run_on_thread = run_on_thread
        self._reader, self._writer = os.pipe()
        self._master_pid = os.getpid()

        # The bytes that the master must still read from the pipe to unblock the thread.
        self._unread_bytes = 0

        # True during a fork by Python, which holds the GIL and needs no pause.
        self._is_python_fork = False

    def install(self) -> None:
        os.register_at_fork(before=self._note_python_fork)

        c_function = ctypes.CFUNCTYPE(None)
        before_fork = c_function(self._pause)
        after_fork_in_parent = c_function(self._resume)
        _c_callbacks.extend((before_fork, after_fork_in_parent))

        libc = ctypes.CDLL(None)
        # Glibc exports the function only under its internal name, which takes one more argument.
        register = getattr(libc, "__register_atfork", None) or libc.pthread_atfork
        register(before_fork, after_fork_in_parent, None, None)

    def _note_python_fork(self) -> None:
        self._is_python_fork = True

    def _pause(self) -> None:
        if self._is_python_fork or os.getpid() != self._master_pid:
            return

        if self._run_on_thread(self._overfill_pipe):
            # The first byte of a blocking write proves that the thread has released the GIL.
            first_byte = os.read(self._reader, 1)
            self._unread_bytes = _OVERFLOW_BYTES - len(first_byte)

    def _overfill_pipe(self) -> None:
        """Block the calling thread until ``_resume`` has emptied the pipe."""
        data = bytes(_OVERFLOW_BYTES)
        while data:
            written = os.write(self._writer, data)
            data = data[written:]

    def _resume(self) -> None:
        self._is_python_fork = False
        while self._unread_bytes and os.getpid() == self._master_pid:
            self._unread_bytes -= len(os.read(self._reader, self._unread_bytes))


def running_uwsgi() -> Any:
    """Return the API module of uWSGI, or None if uWSGI does not run this process."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi if hasattr(uwsgi, "worker_id") else None


def after_uwsgi_fork(callback: Callable[[], object]) -> None:
    """Call a function in each process that uWSGI starts, after the ``after_fork`` callbacks.

    Without a master, the first worker is the original process, which also calls the function.
    """
    # Importing uwsgidecorators replaces the hook, so do not leave the import to the application.
    # The module raises a plain Exception if uWSGI has no master.
    with suppress(Exception):
        import_module("uwsgidecorators")

    uwsgi = running_uwsgi()
    earlier_hook = getattr(uwsgi, "post_fork_hook", lambda: None)

    def hook() -> None:
        _run_callbacks()  # The application's own hooks may use a client.
        earlier_hook()
        callback()

    uwsgi.post_fork_hook = hook


class _ForkPause:
    """Makes a background thread wait for the duration of each fork by another thread."""

    def __init__(self, run_on_thread: _RunOnThread) -> None:
        self._run_on_thread = run_on_thread
        self._new_lock = unpatched("_thread", "allocate_lock")
        self._thread_id = unpatched("_thread", "get_ident")
        # For each thread that is forking, the signal that lets the background thread continue.
        self._resume_signals: dict[int, Any] = {}

    def before_fork(self) -> None:
        """Ask the background thread to wait, and block the forking thread until it does."""
        forker = self._thread_id()
        paused = self._new_signal()
        resumed = self._new_signal()
        self._resume_signals[forker] = resumed

        def wait_on_background_thread() -> None:
            paused.release()
            if self._thread_id() != forker:  # A thread must not wait for its own fork.
                resumed.acquire(timeout=PAUSE_S)

        if self._run_on_thread(wait_on_background_thread):
            paused.acquire(timeout=PAUSE_S)

    def in_parent(self) -> None:
        resumed = self._resume_signals.pop(self._thread_id(), None)
        if resumed is not None:
            resumed.release()

    def in_child(self) -> None:
        self._resume_signals.clear()

    def _new_signal(self) -> Any:
        """Return a held lock. ``release`` sends the signal, and ``acquire`` waits for it."""
        lock = self._new_lock()
        lock.acquire()
        return lock


def pause_during_forks(run_on_thread: _RunOnThread) -> None:
    """Keep a thread idle while another one forks.

    A child inherits the locks that the thread holds, and nothing ever releases them. After a fork
    during a TLS handshake, for example, every use of OpenSSL in the child could hang.
    """
    pause = _ForkPause(run_on_thread)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=pause.before_fork, after_in_parent=pause.in_parent, after_in_child=pause.in_child
        )

    uwsgi = running_uwsgi()
    is_uwsgi_master = uwsgi and not uwsgi.worker_id()  # The master has the id 0.
    if is_uwsgi_master:
        UwsgiForkPause(run_on_thread).install()


def after_fork(callback: Callable[[], object]) -> None:
    """Call a function once in each forked child, before the child runs application code."""
    _callbacks.append(callback)


def close_in_children(socket: Any) -> None:
    """Keep forked children from holding a socket open after this process has closed it."""
    closed = [private for private in _private_sockets.copy() if private.fileno() < 0]
    _private_sockets.difference_update(closed)
    _private_sockets.add(socket)


def _release_sockets() -> None:
    """Point the descriptors from ``close_in_children`` at the null device, in a new child.

    The objects that own the descriptors will close them later. If the descriptors were closed here,
    their numbers could belong to other files by then.
    """
    while _private_sockets:
        descriptor = _private_sockets.pop().fileno()
        if descriptor >= 0:
            null = os.open(os.devnull, os.O_RDWR)
            os.dup2(null, descriptor, inheritable=False)
            os.close(null)


def _run_callbacks() -> None:
    """Run the ``after_fork`` callbacks, unless they have already run in this process."""
    global _pid  # noqa: PLW0603
    if _pid != os.getpid():
        _pid = os.getpid()
        for callback in _callbacks:
            callback()


# A child lacks its parent's threads, so its exit must not wait for them to clean up after gevent.
after_fork(hub_cleanups.clear)
after_fork(_release_sockets)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_run_callbacks)
if running_uwsgi():
    after_uwsgi_fork(lambda: None)  # This installs the hook that calls ``_run_callbacks``.
