"""Run Python code as if the extra ``waypost[server]`` were not installed.

    python restricted_python.py unix|windows CODE [ARGUMENT...]

``windows`` also removes the APIs that Python lacks on Windows. This catches their use, but does not
replace a test on Windows itself.
"""

# These modules choose their Unix implementation while they are imported, so they come first.
import asyncio
import concurrent.futures.thread  # noqa: F401
import functools
import multiprocessing  # noqa: F401
import os
import select
import signal
import socket
import subprocess  # noqa: F401
import sys
import uuid  # noqa: F401
from typing import NoReturn

SERVER_MODULES = ("httptools", "uvloop")
UNIX_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty")
WINDOWS_SIGNALS = ("SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM")
UNIX_NAMES = {
    os: (
        *("fork", "register_at_fork", "killpg", "setsid", "WNOHANG", "uname", "getloadavg"),
        *("getuid", "geteuid", "getgid", "chown", "fchmod", "pread", "pwrite", "sysconf"),
        *("O_NOFOLLOW", "O_DIRECTORY", "O_CLOEXEC", "O_NONBLOCK", "memfd_create"),
    ),
    select: ("poll",),
    signal: (
        *(name for name in signal.Signals.__members__ if name not in WINDOWS_SIGNALS),
        *("alarm", "pthread_kill", "pthread_sigmask", "setitimer"),
    ),
    socket: ("AF_UNIX", "MSG_DONTWAIT", "SO_PEERCRED", "SO_REUSEPORT", "SOCK_NONBLOCK"),
}


def not_implemented(*_: object) -> NoReturn:
    raise NotImplementedError


def imitate_windows() -> None:
    # These modules choose by sys.platform. Only a real Windows Python can run their other branch.
    import waypost._base.os.file_locks
    import waypost._base.os.files  # noqa: F401

    # httpcore imports Trio if it is installed, and Trio would choose its Unix implementation.
    sys.modules.update(dict.fromkeys([*UNIX_MODULES, "trio"]))
    socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)
    for module, names in UNIX_NAMES.items():
        for name in names:
            vars(module).pop(name, None)
    for name in ("add_signal_handler", "remove_signal_handler", "add_reader", "add_writer"):
        setattr(asyncio.SelectorEventLoop, name, not_implemented)


if __name__ == "__main__":
    platform, code, *sys.argv[1:] = sys.argv[1:]
    del sys.path[0]  # the directory of this file
    sys.modules.update(dict.fromkeys(SERVER_MODULES))
    if platform == "windows":
        imitate_windows()
    exec(code, {"__name__": "__main__"})
