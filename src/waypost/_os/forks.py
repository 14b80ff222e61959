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

from waypost._os.threads import hub_cleanups, unpatched

PAUSE_S: Final = 2.0
"""How long a fork and a paused thread wait for each other.

Each normally takes milliseconds. The limit ends a deadlock if the forking thread holds a lock that
the other thread needs.
"""
_OVERFLOW_BYTES: Final = 2 << 20
"""More bytes than a pipe holds, which is 1 MiB on systems with large pages."""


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
    earlier = getattr(uwsgi, "post_fork_hook", lambda: None)

    def hook() -> None:
        _run_callbacks()  # The application's own hooks may use a client.
        earlier()
        callback()

    uwsgi.post_fork_hook = hook


def pause_during_forks(run_on_thread: Callable[[Callable[[], object]], bool]) -> None:
    """Keep a thread idle while another one forks.

    A child inherits the locks that the thread holds, and nothing ever releases them. After a fork
    during a TLS handshake, for example, every use of OpenSSL in the child could hang.

    Args:
        run_on_thread: Schedules a function on the thread, or returns False if there is no thread.
    """
    new_lock = unpatched("_thread", "allocate_lock")
    thread_id = unpatched("_thread", "get_ident")
    # For each thread that is forking, the lock whose release lets the paused thread continue.
    resumes: dict[int, Any] = {}

    def pause() -> None:
        forker = thread_id()
        # Both locks start out held, and the release of each one is a signal to the other thread.
        paused = new_lock()
        resumed = new_lock()
        paused.acquire()
        resumed.acquire()
        resumes[forker] = resumed

        def wait() -> None:
            paused.release()
            if thread_id() != forker:  # A thread must not wait for its own fork.
                resumed.acquire(True, PAUSE_S)

        if run_on_thread(wait):
            paused.acquire(True, PAUSE_S)

    def resume() -> None:
        if (resumed := resumes.pop(thread_id(), None)) is not None:
            resumed.release()

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=pause, after_in_parent=resume, after_in_child=resumes.clear)
    _pause_during_uwsgi_forks(run_on_thread)


def _pause_during_uwsgi_forks(run_on_thread: Callable[[Callable[[], object]], bool]) -> None:
    """Keep a thread away from the GIL while the uWSGI master forks.

    By default, the master forks without taking the GIL. If another thread holds the GIL at that
    moment, the new worker hangs forever. uWSGI has no hook that runs before a fork, so this
    function uses that of the C library.

    Before the fork, the thread starts to write more bytes than a pipe holds, so it blocks without
    the GIL. After the fork, the master empties the pipe, which lets the thread continue.
    """
    uwsgi = running_uwsgi()
    if not uwsgi or uwsgi.worker_id():  # The master has the id 0.
        return
    import ctypes

    reader, writer = os.pipe()
    master = os.getpid()
    unread = 0  # The bytes that the master must still read to unblock the thread.
    holds_gil = False  # True during a fork by Python, which holds the GIL and needs no pause.

    def note_python_fork() -> None:
        nonlocal holds_gil
        holds_gil = True

    def pause() -> None:
        nonlocal unread
        if holds_gil or os.getpid() != master:
            return
        # The first byte of a blocking write proves that the thread has released the GIL.
        if run_on_thread(lambda: _write_all(writer, bytes(_OVERFLOW_BYTES))):
            unread = _OVERFLOW_BYTES - len(os.read(reader, 1))

    def resume() -> None:
        nonlocal unread, holds_gil
        holds_gil = False
        while unread and os.getpid() == master:
            unread -= len(os.read(reader, unread))

    os.register_at_fork(before=note_python_fork)

    c_function = ctypes.CFUNCTYPE(None)
    before_fork = c_function(pause)
    after_fork_in_parent = c_function(resume)
    _c_callbacks.extend((before_fork, after_fork_in_parent))

    libc = ctypes.CDLL(None)
    # Glibc exports the function only under its internal name, which takes one more argument.
    register = getattr(libc, "__register_atfork", None) or libc.pthread_atfork
    register(before_fork, after_fork_in_parent, None, None)


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        written = os.write(descriptor, data)
        data = data[written:]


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


_private_sockets: Final[set[Any]] = set()
_callbacks: list[Callable[[], object]] = []
_c_callbacks: list[object] = []
"""References that keep callbacks alive while the C library may call them."""
_pid = os.getpid()
after_fork(hub_cleanups.clear)
after_fork(_release_sockets)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_run_callbacks)
if running_uwsgi():
    after_uwsgi_fork(lambda: None)  # This installs the hook that calls ``_run_callbacks``.
