"""ASGI middleware that measures requests, and rejects calls that were meant for another service.

A caller names the instance that it wants in a header, whose value is called the *target*. The
*status* of a ``MeasuredRequest`` is a label for the traffic reports, in which "" is a success.

A ``MeasuredRequest`` tolerates repeated calls. Only the first ``end`` has an effect, whereas a
later ``respond`` replaces the status of an earlier one.
"""

from collections.abc import Awaitable
from typing import Any, cast

from waypost._lifecycle.departed_callers import has_left_asgi
from waypost._lifecycle.load_meter import NOTICEABLE_NS, MeasuredRequest
from waypost._lifecycle.measured_apps import MeasuredApp
from waypost._lifecycle.request_kinds import PROBE_AGENTS, PROBE_PATHS, RequestKind
from waypost._lifecycle.target_check import DISCARDED_BYTES_MAX, rejected_target, rejection_response
from waypost._protocol.calls.call_target import (
    MISDIRECTED,
    PAGE_HEADER,
    PROBE_HEADER,
    TARGET_HEADER,
)
from waypost._protocol.reports.statuses import (
    CANCELED,
    EXCEPTION,
    RESET,
    status_of_close,
    status_of_http,
)

_ASGI_TARGET_HEADER = TARGET_HEADER.encode()
_ASGI_PAGE_HEADER = PAGE_HEADER.encode()
_ASGI_HEADERS = frozenset(
    (_ASGI_TARGET_HEADER, _ASGI_PAGE_HEADER, b"user-agent", PROBE_HEADER.encode())
)
_ASGI_PROBE_AGENTS = tuple(agent.encode() for agent in PROBE_AGENTS)
_NORMAL_CLOSURE = 1000
"""The code with which a WebSocket closes if the application names none."""
_ASGI_BODY_TYPES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend")
"""The types of the messages that carry a response body."""


async def _respond(send: Any, kind: str, status: int, headers: Any, text: bytes) -> None:
    """Send a whole ASGI response. ``kind`` is the prefix of the message types."""
    raw = [(name.encode(), value.encode()) for name, value in headers]
    await send({"type": f"{kind}.response.start", "status": status, "headers": raw})
    await send({"type": f"{kind}.response.body", "body": text})


def _rejected_asgi_target(service: str, targets: bytes, scope: Any) -> str:
    """Return the request's target if it was meant for another service, or else ""."""
    _, port = scope.get("server") or ("", None)
    return rejected_target(service, targets.decode("latin-1"), port)


async def _reject_asgi(target: str, scope: Any, receive: Any, send: Any) -> None:
    """Read and drop the body of a misdirected request, and send the rejection."""
    left = DISCARDED_BYTES_MAX
    while left > 0:
        message = await receive()
        if not message.get("more_body"):
            break
        left -= len(message.get("body", b""))

    if scope["type"] == "http":
        await _respond(send, "http", MISDIRECTED, *rejection_response(target))
    elif "websocket.http.response" in (scope.get("extensions") or ()):
        await _respond(send, "websocket.http", MISDIRECTED, *rejection_response(target))
    else:  # The server responds with 403, which the client does not retry.
        await send({"type": "websocket.close"})


class MeasuredAsgi(MeasuredApp):
    """Wraps an ASGI application, and records each of its requests in the hook's meter."""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self.handle(scope, receive, send)

    def handle(self, scope: Any, receive: Any, send: Any) -> Awaitable[None]:
        """Do the work of calling this object, without the cost of one more coroutine."""
        # Find the target and classify the request, by the rules of ``request_kinds.kind_of``.
        # This runs for every request, so it is one inline pass over the headers.
        targets = b""
        kind: RequestKind = "probe" if scope.get("path") in PROBE_PATHS else "call"
        for name, value in scope.get("headers", ()):
            if name not in _ASGI_HEADERS:
                continue
            if name == b"user-agent":
                if value.startswith(_ASGI_PROBE_AGENTS):
                    kind = "probe"
            elif name == _ASGI_TARGET_HEADER:
                targets = value
            elif name == _ASGI_PAGE_HEADER:
                if kind != "probe":
                    kind = "page part"
            else:  # The only other header in the set is ``PROBE_HEADER``.
                kind = "probe"

        if targets:
            target = _rejected_asgi_target(self._service, targets, scope)
            if target:
                return _reject_asgi(target, scope, receive, send)

        if scope["type"] == "http":
            return self._request(scope, receive, send, kind)
        if scope["type"] == "websocket":
            return self._websocket(scope, receive, send, kind)
        return cast("Awaitable[None]", self._app(scope, receive, send))

    async def _request(self, scope: Any, receive: Any, send: Any, kind: RequestKind) -> None:
        """Run an HTTP request, and record its response from the messages that pass by."""
        request = MeasuredRequest(self._meter, kind, scope.get("method", ""), scope.get("path", ""))

        async def receive_measured() -> Any:
            message = await receive()
            if message["type"] == "http.disconnect":
                request.end()
            return message

        async def send_measured(message: Any) -> None:
            is_start = message["type"] == "http.response.start"
            if is_start:
                code = message["status"]
                elapsed_ns = request.respond("" if code == 200 else status_of_http(code))
                # If the caller has given up in the meantime, that replaces the status.
                if elapsed_ns > NOTICEABLE_NS and has_left_asgi(send):
                    request.respond(CANCELED)
            elif message.get("more_body"):
                request.note_chunk()
            elif message["type"] in _ASGI_BODY_TYPES:
                request.end()

            try:
                await send(message)
            except OSError:
                # The client has disconnected, which is a failure only before it has the headers.
                request.end(CANCELED if is_start else "")
                raise

        try:
            await self._app(scope, receive_measured, send_measured)
        except BaseException as error:
            # Some servers cancel the task when the client disconnects.
            from asyncio import CancelledError  # A WSGI worker does not need asyncio.

            request.end("" if isinstance(error, CancelledError) else EXCEPTION)
            raise

        if request.phase != "ended":  # The body is incomplete.
            request.end(RESET)

    async def _websocket(self, scope: Any, receive: Any, send: Any, kind: RequestKind) -> None:
        """Run a WebSocket, which counts for the traffic reports but adds no load."""
        request = MeasuredRequest(self._meter, kind, "GET", scope.get("path", ""), is_load=False)

        async def receive_measured() -> Any:
            message = await receive()
            if message["type"] == "websocket.disconnect":
                request.end()
            return message

        async def send_measured(message: Any) -> None:
            if message["type"] == "websocket.accept":
                request.respond("")
                request.note_upgrade()
            elif message["type"] == "websocket.http.response.start":
                request.respond(status_of_http(message["status"]))
            elif message["type"] == "websocket.close":
                if not request.has_response:  # The server refuses the handshake with this status.
                    request.respond("403")
                request.end(status_of_close(message.get("code") or _NORMAL_CLOSURE))

            try:
                await send(message)
            except OSError:  # The client has disconnected.
                request.end()
                raise

        try:
            await self._app(scope, receive_measured, send_measured)
            request.end("" if request.has_response else RESET)
        except Exception:
            request.end(EXCEPTION)
            raise
        finally:
            request.end()
