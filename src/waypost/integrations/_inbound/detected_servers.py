"""Decides which server of a process ``waypost.instrument`` registers.

A hook in the program takes precedence for its service. Otherwise, each detected server gets a hook,
because its port may not be known yet, and all except one end their registration before it is sent.
The server that listens on ``port`` remains, or else the one that started first.
Under ``waypost run``, the same applies across the processes of the program.
"""

from collections.abc import Callable, Collection
from contextvars import ContextVar
from time import monotonic
from typing import Final, Protocol

from waypost._client.application import SafeLogger
from waypost._client.own_host import may_be_local
from waypost.integrations import _hook_messages
from waypost.integrations._inbound.own_address import Listening, accepts_connections, is_listening
from waypost.integrations._inbound.stop_signal import can_hold
from waypost.integrations._options import service_of

log = SafeLogger("waypost.integrations")

Ports = Callable[[], Collection[int] | None]
"""Returns the ports of a server so far, with 0 for a Unix socket, or None if they are unknown."""


class _Registration(Protocol):
    name: str

    @property
    def host(self) -> str | None: ...
    @property
    def is_running(self) -> bool: ...
    def stop(self, *, drain: bool) -> None: ...


class DetectedServer:
    """A server whose hook comes from ``instrument``."""

    def __init__(self, library: str, name: str, ports: Ports) -> None:
        self.library, self._ports = library, ports
        self.key = hook_key(name, has_port=library != "Celery")
        self._is_selected = False
        self.drains = can_hold()

    @property
    def has_own_hook(self) -> bool:
        return self.key in own_hooks

    def may_listen_on(self, port: int) -> bool:
        if (ports := self._ports()) is not None:
            return port in ports
        return not any(port in (each._ports() or ()) for each in running_servers())

    def has_other_port(self, port: int | None) -> bool:
        return bool(port and (ports := self._ports()) and port not in ports)

    def stop(self) -> None:
        """End the server's registration, if it has one."""
        if registration := _started.pop(self, None):
            registration.stop(drain=False)

    def if_selected(
        self, registration: _Registration, find: Callable[[], Listening | str], port: int | None
    ) -> Callable[[], Listening | str]:
        """Wrap ``find`` so that it stops the registration if another server is selected."""
        _started[self] = registration
        found: Listening | str = ""

        def find_selected() -> Listening | str:
            nonlocal found
            if isinstance(found, str) and isinstance(found := find(), str):
                return found
            if port is not None and not (found.port == port and self.may_listen_on(port)):
                # The port belongs to a proxy, or to another server that may not have started yet.
                host = registration.host or "localhost"
                if found.port and may_be_local(host) and not accepts_connections((host, port)):
                    return (
                        f"{self.library} listens on port {found.port}, and nothing listens on port "
                        f"{port}. Start the proxy, or correct the port."
                    )
                if is_listening(port):
                    return self._withdraw()
            if found.port != port and (why := self._defer_to_other_process(found, port)):
                return why
            self._is_selected = True
            eligible = (each for each in running_servers() if port is None or each._is_selected)
            if (first := next(eligible, self)) is not self:
                self._warn(f"{first.library}, which started first,", found)
                self.stop()
            return found

        return find_selected

    def _defer_to_other_process(self, found: Listening, port: int | None) -> str:
        """Return why this server must wait or has withdrawn, or "" if it may register."""
        waits = monotonic() < _hook_messages.defer_until_s
        address = "" if waits else f"{found.host} {found.port}"
        reply = _hook_messages.send_message(self.key[0], "query", address)
        if not reply:
            return "The program's main server is still starting." if waits else ""
        host, _, digits = reply.partition(" ")
        selected = int(digits)
        if selected == port:  # The port does not belong to a proxy.
            return self._withdraw()
        if port or selected == found.port or is_listening(selected):
            return ""
        if not accepts_connections((host or "localhost", selected)):  # That server has stopped.
            return ""
        self._warn(f"port {selected} of another process,", found)
        return self._withdraw()

    def _withdraw(self) -> str:
        _hook_messages.send_message(self.key[0], "withdraw")
        self.stop()
        return "Another server of the program is selected."

    def _warn(self, selected: str, found: Listening) -> None:
        log.warning(
            "%s is registered for %s and not for %s on port %d. "
            "Select a server with --port or port=.",
            self.key[0],
            selected,
            self.library,
            found.port,
        )


being_hooked: Final = ContextVar[DetectedServer | None]("being_hooked", default=None)
"""The server for which ``instrument`` is calling a hook."""
own_hooks: Final[set[tuple[str, bool]]] = set()
"""The ``hook_key`` of each hook that the program has called."""
_started: Final[dict[DetectedServer, _Registration]] = {}


def hook_key(name: str, *, has_port: bool) -> tuple[str, bool]:
    """Identify a hook. A web server often imports the hook of its Celery workers."""
    return service_of(name), has_port


def running_servers() -> list[DetectedServer]:
    """Return the detected servers of this process, in the order in which they started."""
    return [each for each, registration in _started.copy().items() if registration.is_running]


def has_detected_master() -> bool:
    """Return True in a gunicorn master that ``instrument`` has hooked, and in its workers."""
    return any(each.library == "gunicorn" for each in _started.copy())
