"""The hooks that an application declares in its code, as with ``registered(app, "orders")``.

A hook gives an application a service name. An ``Observer`` reports that application's server, so
that it gets registered. Waypost patches the well-known servers to create the observer. This module
provides the fallback for all other servers:

- Under ``waypost run``, the hook creates an observer at once, and the command finds the address.
- With ``port=``, the hook waits until its own process listens on that port, or until a server
  starts the application with ASGI's lifespan protocol. It cannot register earlier, because a script
  that serves nothing may import the application too.
- Otherwise, the hook cannot register, and only warns if the process listens on a port.
"""

import os
import sys
from typing import Any, Final

from waypost._lifecycle.channel import parent_owners
from waypost._lifecycle.hook import Hook
from waypost._lifecycle.observer import Observer, stop_signal
from waypost._lifecycle.processes import descendants
from waypost._lifecycle.settings import WARN_S, given, hook_key, read_variables
from waypost._lifecycle.sockets import Listening, listeners_of, own_listener
from waypost._os.forks import running_uwsgi
from waypost._os.threads import Flag, start_thread
from waypost.integrations._options import HookOptions, effective_options
from waypost.integrations._patches import warn
from waypost.integrations._servers import patch_servers
from waypost.integrations._servers.hook_choice import declared_hooks
from waypost.integrations._servers.hooking import (
    is_called_by_test_client,
    leave_async,
    running_loop,
)

_LOOK_S_MIN: Final = 0.1
_LOOK_S_MAX: Final = 2.0
_LOOK_GROWTH: Final = 1.1
"""The interval between looks at the sockets. It grows, because a script may never serve."""
_WARNING_LOOKS: Final = 8
"""The number of looks before a process counts as a script. They outlast any start of a server."""


def declare(name: str, options: HookOptions) -> "AppHook":
    """Return the hook for a name and its options.

    An application factory may run many times, so an identical hook of this process is reused.
    """
    set_options = given(effective_options(name, options))
    arguments = (name, set_options, read_variables())
    for hook in declared_hooks:
        if isinstance(hook, AppHook) and hook.arguments == arguments and hook.pid == os.getpid():
            return hook
    return AppHook(name, set_options)


class AppHook(Hook):
    """A hook in code. A copy of it that is unpickled applies to its new process.

    Attributes:
        arguments: The name, options and environment variables, by which ``declare`` finds the hook.
        _observer: The hook's own observer, which it has only while no patched server observes it.
        _has_server: Set once a server is known to run the application. That ends the thread that
            looks at the process's sockets.
        _is_patched: Whether a patched server has taken over the application.
    """

    def __init__(self, name: str, options: dict[str, Any]) -> None:
        super().__init__(name, options)
        self.pid = os.getpid()
        self.on_served = self._hand_over_to_patch
        self.arguments = name, options, read_variables()
        self._observer: Observer | None = None
        self._has_server = Flag()
        self._is_patched = False
        declared_hooks.append(self)

        uwsgi = running_uwsgi()
        if uwsgi:
            from waypost.integrations._servers.uwsgi import observe_uwsgi

            observe_uwsgi(uwsgi, self)
            return

        patch_servers()
        if hook_key(name) in parent_owners:  # A parent such as ``waypost run`` registers the name.
            self._observer = Observer(self, "", phase="imported")
        else:
            stop_signal.prepare()
            watch = self._follow_port if "port" in options else self._warn_if_serving
            start_thread(watch, "waypost port")

    def __reduce__(self) -> tuple[Any, ...]:
        return declare, (self.settings.name, self.settings.options)

    def note_startup(self) -> None:
        """Begin to observe after the ASGI lifespan's startup, unless an observer already exists."""
        port = self.settings.get("port")
        if self._is_patched or self._observer or is_called_by_test_client():
            return

        self._has_server.set()
        # This process has no socket on the port if the port belongs to a proxy.
        self._serve(own_listener(port) or Listening("", port))

    async def note_shutdown(self) -> None:
        if self._observer is not None:
            await leave_async([self._observer], drain=False)
            self._close()

    def _hand_over_to_patch(self) -> None:
        """Stop observing, because a patched server has taken over the application."""
        self._is_patched = True
        self._has_server.set()
        self._close()

    def _serve(self, listening: Listening) -> None:
        observer = Observer(self, "")
        self._observer = observer
        observer.serve([listening], running_loop())

    def _close(self) -> None:
        observer = self._observer
        self._observer = None
        if observer is not None:
            observer.close()

    def _follow_port(self) -> None:
        """Observe the application for as long as this process listens on the hook's port."""
        pause_s = _LOOK_S_MIN
        previous = None
        while not self._has_server.wait(pause_s):
            listening = own_listener(self.settings.get("port"))
            # Act only on a socket that two looks in a row have found. By then, a patched server
            # would have started, or would have passed its socket to workers.
            is_new = listening is not None and listening == previous and not self._observer
            is_left_to_workers = is_new and not _is_unshared(listening)
            if is_left_to_workers or self._has_server.is_set:
                return

            if listening is None:
                self._close()
            elif is_new:
                self._serve(listening)

            pause_s = min(_LOOK_GROWTH * pause_s, _LOOK_S_MAX)
            previous = listening

    def _wait_for_sockets(self) -> list[Listening]:
        """Return this process's listening sockets, or none if the hook gets a server first."""
        # A server may bind its socket late, and a script never does.
        for doublings in range(_WARNING_LOOKS):
            if self._has_server.wait(WARN_S * 2**doublings):
                break
            addresses = listeners_of([os.getpid()])
            if addresses:
                return list(addresses)
        return []

    def _warn_if_serving(self) -> None:
        """Warn if this process listens on a port, but no patched server runs the application."""
        if "pytest" in sys.modules:  # Tests import the application, and run other servers.
            return

        addresses = self._wait_for_sockets()
        if not addresses or not all(map(_is_unshared, addresses)):
            return

        ports = [address.port for address in addresses]
        warn(
            f"{self.name} is not registered, because no patched server runs its application. "
            f"Serve the object that the hook returns, and do not mount it. If port {min(ports)} "
            f"serves it, pass port={min(ports)} to the hook, or use 'waypost run'."
        )


def _is_unshared(listening: Listening | None) -> bool:
    """Return True if neither the parent nor a descendant of this process has the socket.

    A shared socket belongs to a server with workers, which may still be loading the application.
    """
    # gunicorn always shares its sockets, but this process may not be allowed to see the master's.
    if listening is None or "gunicorn.arbiter" in sys.modules:
        return False
    return listening not in listeners_of([os.getppid(), *descendants()])
