"""Give a Python process on Linux the known differences of macOS. This is not a run on macOS.

Put this directory first on ``PYTHONPATH``. Each function imitates one difference and names its
source. XNU is the kernel of macOS (https://github.com/apple-oss-distributions/xnu). kqueue, APFS,
the firewall and all timing are not imitated.
"""

import _socket
import errno
import fcntl
import os
import resource
import runpy
import select
import selectors
import socket
import sys
import types
from pathlib import Path

OPEN_MAX = 10_240
SOCKET_BUFFER_MAX = (4 << 20) * 2048 // (256 + 2048)
F_FULLFSYNC = 51
LOCAL_PEERCRED = 1


def error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def is_waypost(frame: types.FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__", "").startswith("waypost")


def report_darwin() -> None:
    """``sys.platform`` is "darwin". Only Waypost sees that, because others would load Apple's code.

    Source: Python's documentation of ``sys.platform``.
    """

    class System(types.ModuleType):
        def __new__(cls, *args):
            return types.ModuleType(*args)  # importlib creates every module with type(sys).

        # CPython 3.15 would bypass a property once it has specialized the code that reads it.
        def __getattribute__(self, name: str):
            if name != "platform":
                return super().__getattribute__(name)
            return "darwin" if is_waypost(sys._getframe(1)) else "linux"

    sys.modules["sys"].__class__ = System


def remove_linux_names() -> None:
    """Python lacks these names, and a write of 512 bytes is the largest atomic one.

    Source: the "Availability" notes in Python's documentation, their ``sys.platform`` conditions in
    typeshed, and PIPE_BUF in XNU's bsd/sys/syslimits.h.
    """
    missing = {
        os: (
            *("fdatasync", "posix_fallocate", "posix_fadvise", "memfd_create", "eventfd", "pipe2"),
            *("pidfd_open", "sched_getaffinity", "getrandom", "O_TMPFILE", "O_PATH"),
        ),
        select: ("epoll", "POLLRDHUP"),
        socket: (
            *("AF_NETLINK", "SO_PEERCRED", "SO_DOMAIN", "SO_PROTOCOL", "SOCK_NONBLOCK"),
            *("SOCK_CLOEXEC", "TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_INFO"),
        ),
    }
    selectors.DefaultSelector = selectors.PollSelector
    for module, names in missing.items():
        for name in names:
            vars(module).pop(name, None)
    if hasattr(os, "process_cpu_count"):  # On Linux, it calls sched_getaffinity.
        os.process_cpu_count = os.cpu_count
    socket.__all__ = [name for name in socket.__all__ if hasattr(socket, name)]
    # httpcore imports Trio if it is installed, and Trio would choose epoll.
    sys.modules["trio"] = None
    select.PIPE_BUF = 512


def add_full_sync() -> None:
    """``fcntl`` has the command F_FULLFSYNC. Source: fcntl(2) of macOS."""
    real = fcntl.fcntl
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = lambda file, command, *rest: (
        os.fsync(file) if command == F_FULLFSYNC else real(file, command, *rest)
    )


def change_socket_options() -> None:
    """SO_ACCEPTCONN cannot be read, a large buffer is rejected, and a peer has LOCAL_PEERCRED.

    Source: XNU's ``sogetoptlock`` in bsd/kern/uipc_socket.c, ``sbreserve`` in
    bsd/kern/uipc_socket2.c (with a kern.ipc.maxsockbuf of 4 MiB), and unix(4) of macOS.
    """
    real, peer_credentials = _socket.socket, _socket.SO_PEERCRED

    def getsockopt(self, level, option, *size):
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            raise error(errno.ENOPROTOOPT)
        if (level, option) == (0, LOCAL_PEERCRED) and self.family == socket.AF_UNIX:
            # The user id is the second field on both systems.
            return real.getsockopt(self, socket.SOL_SOCKET, peer_credentials, 12)
        return real.getsockopt(self, level, option, *size)

    def setsockopt(self, level, option, *value):
        is_buffer = level == socket.SOL_SOCKET and option in (socket.SO_RCVBUF, socket.SO_SNDBUF)
        if is_buffer and value[0] > SOCKET_BUFFER_MAX:
            raise error(errno.ENOBUFS)
        real.setsockopt(self, level, option, *value)

    socket.LOCAL_PEERCRED = LOCAL_PEERCRED
    socket.socket.getsockopt, socket.socket.setsockopt = getsockopt, setsockopt
    _socket.socket = type("socket", (real,), {"getsockopt": getsockopt, "setsockopt": setsockopt})


def restrict_addresses(event: str, args: tuple) -> None:
    """Only 127.0.0.1 is a loopback address, and a Unix socket needs a path of under 104 bytes.

    Source: the output of ``ifconfig lo0`` on macOS, and ``sun_path`` in XNU's bsd/sys/un.h.
    """
    if event not in ("socket.bind", "socket.connect"):
        return
    sock, address = args
    if sock.family == socket.AF_UNIX:
        path = os.fsencode(address)
        if len(path) >= 104:
            raise OSError("AF_UNIX path too long")
        if path.startswith((b"\0", b"/proc/")):
            raise error(errno.ENOENT)
    elif sock.family == socket.AF_INET and address[0][:4] == "127." and address[0] != "127.0.0.1":
        raise error(errno.EADDRNOTAVAIL if event == "socket.bind" else errno.ETIMEDOUT)


def hide_linux_directories(event: str, args: tuple) -> None:
    """/proc, /sys and /dev/shm do not exist, except for psutil, which uses libproc on macOS.

    Source: hier(7) of macOS.
    """
    if event not in ("open", "os.listdir", "os.scandir", "os.mkdir"):
        return
    is_hidden = f"{args[0]}/".startswith(("/proc/", "/sys/", "/dev/shm/"))
    if is_hidden and not sys._getframe(1).f_globals["__name__"].startswith("psutil"):
        raise error(errno.ENOENT)


def limit_open_files() -> None:
    """The soft limit is 256. There is no hard limit, but more than OPEN_MAX is rejected.

    Source: ``launchctl limit maxfiles``, and COMPATIBILITY in setrlimit(2) of macOS.
    """
    get_limit, set_limit, files = resource.getrlimit, resource.setrlimit, resource.RLIMIT_NOFILE
    _, hard = get_limit(files)

    def getrlimit(kind):
        return (get_limit(kind)[0], resource.RLIM_INFINITY) if kind == files else get_limit(kind)

    def setrlimit(kind, limits):
        if kind == files and not 0 <= limits[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        set_limit(kind, (limits[0], hard) if kind == files else limits)

    set_limit(files, (256, hard))
    resource.getrlimit, resource.setrlimit = getrlimit, setrlimit


# This module hides the network guard's module of the same name.
runpy.run_path(
    str(Path(__file__).parents[3] / "support/network_guard/sitecustomize.py"), None, __name__
)
report_darwin()
remove_linux_names()
add_full_sync()
change_socket_options()
limit_open_files()
sys.addaudithook(restrict_addresses)
sys.addaudithook(hide_linux_directories)
