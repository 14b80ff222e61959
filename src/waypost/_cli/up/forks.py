"""Forks the process of a replica in advance, so that all replicas share the imported modules.

Most of the CPU time and the memory of a new ``waypost run`` go into its imports. With 12 replicas,
the forks save about two thirds of the start's CPU time, and 40% of the memory.

``waypost up`` knows all replicas before its first thread starts, and restarts none, so one early
fork for each is enough. The registry has no key yet at that time, so no child inherits one in its
memory. The fork waits for its arguments, environment variables and streams, and then runs the
command as a new interpreter would.

A shared module must not retain the value of an environment variable, or anything else that differs
between replicas, from the time of its import.
"""

import atexit
import gc
import importlib
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from waypost._apps.up.standby import Standby, wait_for_order
from waypost._cli.main import main

# The modules that `waypost run` imports on demand.
SHARED_MODULES: Final = (
    "waypost._apps.file.environments",
    "waypost._client.calls.balancer",
    "waypost._apps.client_log",
    "waypost._apps.run.child",
    "waypost._cli.run.command",
    "waypost._cli.run.events",
    "waypost._apps.run.from_file",
    "waypost._apps.run.mtls",
    "waypost._apps.run.provider",
    "waypost._apps.run.runs",
    "waypost._client.consumer.certificate",
    "waypost._apps.proxy.server",
    "cryptography.hazmat.backends.openssl.backend",
    "ctypes",
    "encodings.idna",
    "glob",
    "resource",
    "uvloop",
)

# Import them now, before any fork. The workspace's process, which is forked first, then shares
# them too.
for _module in SHARED_MODULES if sys.platform == "linux" else ():
    with suppress(ImportError):  # A replica that needs the module reports the error.
        importlib.import_module(_module)


def fork_standby(name: str, *, keeps_terminal: bool = False) -> Standby | None:
    """Fork the process for a replica or the foreground, or return None if that is unsafe."""
    if sys.platform != "linux":  # The system libraries of macOS do not survive a fork.
        return None
    try:
        if len(list(Path("/proc/self/task").iterdir())) > 1:  # Another thread may hold a lock.
            return None
    except OSError:
        return None

    gc.freeze()  # A collection would copy the shared pages.
    ours, theirs = socket.socketpair()
    with theirs:
        if (pid := os.fork()) == 0:
            _wait_and_run(theirs, name, keeps_terminal=keeps_terminal)
    return Standby(pid, ours)


def _wait_and_run(channel: socket.socket, name: str, *, keeps_terminal: bool) -> NoReturn:
    """Wait in the forked child for ``Standby.run``, run the command, and exit with its code."""
    assert sys.platform == "linux"
    code = 1
    try:
        if not keeps_terminal:
            os.setsid()  # Ctrl-C must reach only 'waypost up', which stops the callers first.
        if wait_for_order(channel, name):
            code = main()
    except SystemExit as error:
        if isinstance(error.code, int):
            code = error.code
        else:
            code = 0 if error.code is None else 1
    except BaseException as error:  # noqa: BLE001  (never unwind into the parent's code)
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        try:
            atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]  # They flush the logs.
        finally:
            os._exit(code)
