"""ASGI middleware for applications that are registered as MCP servers.

By default, the MCP SDK rejects every ``Host`` but localhost with status 421, to prevent DNS
rebinding. That attack needs a browser and a domain that the attacker controls. ``OwnHosts``
therefore admits only requests that have no ``Origin`` and that name this server or a service.
"""

from contextlib import suppress
from ipaddress import ip_address
from time import monotonic
from typing import Any, Final
from urllib.parse import urlsplit

from waypost._protocol.counter_lock import counter_lock
from waypost._protocol.mcp_a2a.mcp_messages import (
    EventParser,
    Handle,
    message_in,
    offering_message_in,
)
from waypost._protocol.service_hosts import DOMAINS
from waypost.integrations._inbound.measured_apps import AppWrapper
from waypost.model import dotted_name, split_lane

BODY_BYTES_MAX: Final = 4 << 20
"""The maximum size of a request body that is retained. The MCP SDK has the same default limit."""
_ENTRIES_MAX: Final = 1000
"""The maximum number of hosts or handles to remember, because clients can create any number."""
ABANDONED_S: Final = 120.0
"""The time without a request after which a task or a question no longer delays the shutdown.

Clients poll tasks every few seconds, but a person may need a minute to respond to a question.
"""


class _Recorder:
    """Wraps an ASGI ``receive`` function and retains the request body, unless it is too large."""

    def __init__(self, receive: Any) -> None:
        self._receive, self._size = receive, 0
        self.messages: list[Any] | None = []

    async def __call__(self) -> Any:
        message = await self._receive()
        self._size += len(message.get("body", b""))
        if self._size > BODY_BYTES_MAX:
            self.messages = None
        if self.messages is not None:
            self.messages.append(message)
        return message


class OwnHosts(AppWrapper):
    """Repeats a request as one for localhost if the application rejects the server's own name."""

    def __init__(self, app: Any, service: str, host: str | None) -> None:
        super().__init__(app)
        name = dotted_name(split_lane(service)[0].lower().removeprefix("/"))
        self._names = {name, (host or name).lower()}
        self._rejected: set[tuple[bytes, str]] = set()
        """The hosts and paths that work only as localhost. The SDK logs every rejection."""

    def _is_own(self, header: bytes) -> bool:
        with suppress(ValueError):
            host = (urlsplit(f"//{header.decode()}").hostname or "").removesuffix(".")
            # An attacker cannot register the registry's domains in public DNS.
            return bool(
                host in self._names or host.rpartition(".")[2] in DOMAINS or ip_address(host)
            )
        return False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        headers: list[tuple[bytes, bytes]] = list(scope.get("headers", ()))
        hosts = [value for name, value in headers if name == b"host"]
        is_browser = any(name == b"origin" for name, _ in headers)
        if scope["type"] != "http" or is_browser or len(hosts) != 1 or not self._is_own(hosts[0]):
            await self._app(scope, receive, send)
            return
        localhost = f"localhost:{(scope.get('server') or ('', 0))[1] or 80}".encode()
        local = [(name, localhost if name == b"host" else value) for name, value in headers]
        key, as_local = (hosts[0], scope["path"]), {**scope, "headers": local}
        unread = [] if key in self._rejected else await self._attempt(scope, receive, send)
        if unread is None:
            return

        async def receive_again() -> Any:
            return unread.pop(0) if unread else await receive()

        async def send_noted(message: Any) -> None:
            if message["type"] == "http.response.start":
                if message["status"] != 421 and len(self._rejected) < _ENTRIES_MAX:
                    self._rejected.add(key)
                own = b"//%s/" % localhost, b"//%s/" % hosts[0]
                message["headers"] = [
                    (name, value.replace(*own, 1) if name == b"location" else value)
                    for name, value in message.get("headers", ())
                ]
            await send(message)

        await self._app(as_local, receive_again, send_noted)

    async def _attempt(self, scope: Any, receive: Any, send: Any) -> list[Any] | None:
        """Run the request. If its host is rejected, send nothing and return the messages read."""
        recorder = _Recorder(receive)
        read: list[Any] | None = None

        async def send_unless_rejected(message: Any) -> None:
            nonlocal read
            if message["type"] == "http.response.start":
                read = recorder.messages if message["status"] == 421 else None
                recorder.messages = None
            if read is None:
                await send(message)

        await self._app(scope, recorder, send_unless_rejected)
        return read


def _is_endless(scope: Any) -> bool:
    """Return True if a request opens a stream of notifications, which never ends by itself."""
    headers = dict(scope["headers"])
    if scope["method"] == "GET":
        return b"text/event-stream" in headers.get(b"accept", b"")
    return headers.get(b"mcp-method") == b"subscriptions/listen"


class OpenWork(AppWrapper):
    """Tracks the calls, questions and tasks that would be lost if the server stopped now."""

    def __init__(self, app: Any) -> None:
        super().__init__(app)
        self._running = 0
        self._used_s: dict[Handle, float] = {}

    def exists(self) -> bool:
        """Return True if a client still needs this process. Any thread may call this method."""
        last_s = max(self._used_s.copy().values(), default=None)
        return self._running > 0 or (last_s is not None and monotonic() < last_s + ABANDONED_S)

    def _note(self, data: bytes) -> None:
        message = offering_message_in(data)
        for handle in message.offers():
            self._used_s.pop(handle, None)
            if handle[0] in ("state", "task") and not message.ends_task:
                self._used_s[handle] = monotonic()
        if len(self._used_s) > _ENTRIES_MAX:
            self._used_s.pop(next(iter(self._used_s.copy())), None)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http" or _is_endless(scope):
            await self._app(scope, receive, send)
            return
        recorder, events = _Recorder(receive), None

        async def send_noted(message: Any) -> None:
            nonlocal events
            if message["type"] == "http.response.start":
                parts, recorder.messages = recorder.messages or (), None
                request = message_in(b"".join(part.get("body", b"") for part in parts))
                needed = request.needs()
                if needed and (needed[0] == "state" or request.method == "tasks/cancel"):
                    self._used_s.pop(needed, None)
                if any(b"text/event-stream" in value for _, value in message.get("headers", ())):
                    events = EventParser()
            elif body := message.get("body"):
                for _, data in events.feed(body) if events else [("", body)]:
                    self._note(data)
            await send(message)

        with counter_lock:
            self._running += 1
        try:
            await self._app(scope, recorder, send_noted)
        finally:
            with counter_lock:
                self._running -= 1
