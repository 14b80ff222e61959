"""Keeps a thread away from the GIL while the master process of uWSGI forks.

By default, the master forks without taking the GIL. If another thread holds the GIL at that moment,
the new worker hangs forever. uWSGI has no hook that runs before a fork, so this module uses that of
the C library.

Before the fork, the thread starts to write more bytes than a pipe holds, so it blocks without the
GIL. After the fork, the master empties the pipe, which lets the thread continue.
"""

import os
from collections.abc import Callable
from typing import Final

_OVERFLOW_BYTES: Final = 2 << 20
"""More bytes than a pipe holds, which is 1 MiB on systems with large pages."""
_c_callbacks: Final[list[object]] = []
"""References that keep callbacks alive while the C library may call them."""


class UwsgiForkPause:
    """The hooks that block a thread before each fork of the master, and unblock it afterwards."""

    def __init__(self, run_on_thread: Callable[[Callable[[], object]], bool]) -> None:
        """``run_on_thread`` schedules a function on the thread, or returns False without one."""
        self._run_on_thread = run_on_thread
        self._reader, self._writer = os.pipe()
        self._master_pid = os.getpid()
        self._unread_bytes = 0
        """The bytes that the master must still read from the pipe to unblock the thread."""
        self._is_python_fork = False
        """True during a fork by Python, which holds the GIL and needs no pause."""

    def install(self) -> None:
        """Register the hooks with Python and with the C library."""
        import ctypes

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
