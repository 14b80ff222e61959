"""The declared hooks, and how they find a server that has no patch.

A patched server creates the observer for a hook. With any other server, the hook does that itself:

- Under ``waypost run``, the hook creates an observer at once, and the command finds the address.
- With ``port=``, the hook waits until its own process listens on that port, or until a server
  starts the application with ASGI's lifespan protocol. It cannot register earlier, because a script
  that serves nothing may import the application too.
- Otherwise, the hook cannot register, and only warns if the process listens on a port.
"""

import os
import sys
from functools import partial
from typing import Any, Final

from waypost._base.os.forks import running_uwsgi
from waypost._base.os.threads import Flag, start_thread
from waypost._client.lifecycle.channel import parent_registrars
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.observer import Observer, stop_signal
from waypost._client.lifecycle.settings import WARN_S, given, hook_key, read_variables
from waypost._client.lifecycle.sockets import Listening, descendants, listeners_of, own_listener
from waypost.integrations._options import HookOptions, effective_options
from waypost.integrations._patches import warn
from waypost.integrations._servers import patch_servers
from waypost.integrations._servers.hooking import (
    declared_hooks,
    is_called_by_test_client,
    leave_async,
    running_loop,
)
lazy from waypost.integrations._servers.uwsgi import closes_without_notice, observe_uwsgi

# The name that an observer reports for the library of a server that has no patch.
_UNKNOWN_LIBRARY: Final = ""

_FIRST_PAUSE_S: Final = 0.1  # The pause before the first look at the hook's port.

# The factor by which each further pause is longer, because a script may never serve.
_PAUSE_GROWTH: Final = 1.1

_PAUSE_S_MAX: Final = 2.0

# The number of looks before a process counts as a script. They outlast any start of a server.
_WARNING_LOOKS: Final = 8


def declare(name: str, options: HookOptions) -> AppHook:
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

    The hook is in one of three states:

    - Waiting: No server is known. ``_observer`` is None.
    - Observing: The hook reports the server through its own ``_observer``. It starts to do so in
      the constructor under ``waypost run``, and otherwise in ``note_startup`` or ``_follow_port``,
      whichever finds the server first. It waits again after that server has stopped.
    - Patched: A patched server has called ``on_served``, and uses an observer of its own. This
      state overrides the other two, and is final.
    """

    def __init__(self, name: str, options: dict[str, Any]) -> None:
        super().__init__(name, options)
        self.pid = os.getpid()
        self.on_served = self._hand_over_to_patch

        # The name, options and environment variables, by which `declare` finds the hook.
        self.arguments = name, options, read_variables()

        # Whether the server closes each connection without telling its client.
        self.must_announce_close = False
        self._observer: Observer | None = None

        # Set when a server announces itself, through `note_startup` or `on_served`. That ends the
        # thread that looks at the process's sockets.
        self._has_server = Flag()

        self._is_patched = False
        declared_hooks.append(self)

        uwsgi = running_uwsgi()
        if uwsgi:
            self.must_announce_close = closes_without_notice(uwsgi)
            observe_uwsgi(uwsgi, self)
            return

        patch_servers()
        if hook_key(name) in parent_registrars:  # Such as ``waypost run``.
            self._observer = Observer(self, library=_UNKNOWN_LIBRARY, phase="imported")
            return

        # An observer intercepts the stop signal in order to drain the instance. It may be created
        # on another thread, which can install a signal handler only after this preparation.
        stop_signal.prepare()
        if "port" in options:
            start_thread(self._follow_port, "waypost port")
        else:
            start_thread(partial(_warn_if_serving, self.name, self._has_server), "waypost port")

    def __reduce__(self) -> tuple[Any, ...]:
        return declare, (self.settings.name, self.settings.options)

    def note_startup(self) -> None:
        """Begin to observe after the ASGI lifespan's startup, unless an observer already exists.

        Only a hook with the option ``port`` follows the lifespan, so that option is set.
        """
        port = self.settings.get("port")
        if self._is_patched or self._observer or is_called_by_test_client():
            return

        self._has_server.set()
        # If the port belongs to a proxy, this process has no socket on it. An empty host then
        # stands for all addresses.
        self._start_observing(own_listener(port) or Listening(host="", port=port))

    async def note_shutdown(self) -> None:
        if self._observer is not None:
            await leave_async([self._observer], drain=False)
            self._stop_observing()

    def _hand_over_to_patch(self) -> None:
        """Stop observing, because a patched server has taken over the application."""
        self._is_patched = True
        self._has_server.set()
        self._stop_observing()

    def _start_observing(self, listening: Listening) -> None:
        observer = Observer(self, library=_UNKNOWN_LIBRARY)
        self._observer = observer
        observer.serve([listening], running_loop())

    def _stop_observing(self) -> None:
        observer = self._observer
        self._observer = None
        if observer is not None:
            observer.close()

    def _follow_port(self) -> None:
        """Poll the hook's port, and observe the application while this process listens on it.

        The thread ends if a server announces itself, which may also happen during a look.
        """
        pause_s = _FIRST_PAUSE_S
        previous = None
        while not self._has_server.wait(pause_s):
            listening = own_listener(self.settings.get("port"))
            # Act only on a socket that two looks in a row have found. By then, a patched server
            # would have started, or would have passed its socket to workers.
            is_stable = listening == previous

            if listening is None:
                if self._has_server.is_set:
                    return
                self._stop_observing()
            elif is_stable and not self._observer:
                # A shared socket is left to the server's workers.
                if _is_shared(listening) or self._has_server.is_set:
                    return
                self._start_observing(listening)

            pause_s = min(_PAUSE_GROWTH * pause_s, _PAUSE_S_MAX)
            previous = listening


def _warn_if_serving(name: str, has_server: Flag) -> None:
    """Warn if this process listens on a port, but no patched server runs the application."""
    if "pytest" in sys.modules:  # Tests import the application, and run other servers.
        return

    addresses = _wait_for_sockets(has_server)
    if not addresses or any(map(_is_shared, addresses)):
        return

    port = min(address.port for address in addresses)
    warn(
        f"{name} is not registered, because no patched server runs its application. "
        f"Serve the object that the hook returns, and do not mount it. If port {port} "
        f"serves it, pass port={port} to the hook, or use 'waypost run'."
    )


def _wait_for_sockets(has_server: Flag) -> list[Listening]:
    """Return this process's listening sockets, or none if ``has_server`` is set first."""
    # A server may bind its socket late, and a script never does.
    for doublings in range(_WARNING_LOOKS):
        if has_server.wait(WARN_S * 2**doublings):
            break
        addresses = listeners_of([os.getpid()])
        if addresses:
            return list(addresses)
    return []


def _is_shared(listening: Listening) -> bool:
    """Return True if the parent or a descendant of this process has the socket too.

    A shared socket belongs to a server with workers, which may still be loading the application.
    """
    # gunicorn always shares its sockets, but this process may not be allowed to see the master's.
    if "gunicorn.arbiter" in sys.modules:
        return True
    return listening in listeners_of([os.getppid(), *descendants()])
