"""Registers a Sanic application that runs on Sanic's own server, which does not use ASGI."""

from functools import partial
from typing import Any, Final

from sanic import HTTPResponse

from waypost._client.lanes import LaneScope
from waypost._protocol.baggage import BAGGAGE_HEADER, lane_in
from waypost._protocol.statuses import EXCEPTION, status_of_http
from waypost.integrations._call_target import MISDIRECTED, TARGET_HEADER
from waypost.integrations._inbound.async_server import AsyncServer
from waypost.integrations._inbound.load_meter import MeasuredRequest
from waypost.integrations._inbound.own_address import PROBE_HEADER, is_probe, is_probe_for
from waypost.integrations._inbound.readiness import readiness_response
from waypost.integrations._inbound.request_kinds import kind_of
from waypost.integrations._inbound.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)
from waypost.integrations._inbound.websocket_close import measure_close

_FIRST: Final = 1_000_000
"""A priority that runs before the application's listeners."""
_LAST: Final = -_FIRST
"""A listener priority that runs after the application's listeners at startup.

Sanic reverses the order at shutdown, so the drain precedes the application's cleanup.
"""

_running: Final[dict[tuple[AsyncServer, int], MeasuredRequest]] = {}


def add_listeners(app: Any, server: AsyncServer) -> None:
    """Add listeners and middleware to a Sanic application, in a form that can be pickled."""
    app.on_response(partial(_responding, server))
    app.add_signal(partial(_websocket_opened, server), "websocket.handler.before")
    app.add_signal(partial(_websocket_failed, server), "websocket.handler.exception")
    app.register_listener(partial(_starting, server), "before_server_start", priority=_FIRST)
    app.register_listener(partial(_started, server), "after_server_start", priority=_LAST)
    app.register_listener(partial(_stopping, server), "before_server_stop", priority=_LAST)


async def _starting(server: AsyncServer, app: Any) -> None:
    if not app.asgi:
        server.prepare(holds_signal=False)


async def _started(server: AsyncServer, app: Any) -> None:
    if not app.asgi:
        server.start(holds_signal=False)


async def _stopping(server: AsyncServer, app: Any) -> None:
    if not app.asgi:
        await server.stop(drain=True)  # Sanic closes its socket only after this listener.


def _responding(server: AsyncServer, request: Any, response: Any) -> None:
    if (measured := _running.get((server, id(request)))) is not None:
        measured.respond(status_of_http(response.status))
        if not response.body:
            measured.note_chunk()  # The handler may stream the body.


def _websocket_opened(server: AsyncServer, request: Any, websocket: Any) -> None:
    if (measured := _running.get((server, id(request)))) is not None:
        measure_close(websocket, measured, lambda: websocket.ws_proto.state.name == "OPEN")


def _websocket_failed(server: AsyncServer, request: Any, websocket: Any, **_: Any) -> None:
    # Sanic closes the WebSocket normally after an exception, so no consumer sees the failure.
    measured = _running.get((server, id(request)))
    if measured is not None and websocket.ws_proto.state.name == "OPEN":
        measured.end(EXCEPTION)


def methods_for(base: Any, server: AsyncServer) -> dict[str, Any]:
    """Return the methods to override in the class of a Sanic application.

    Sanic's middleware and signals cannot measure requests, because they miss cancelled requests and
    the end of a stream.
    """

    async def handle_request(app: Any, request: Any) -> None:
        if app.asgi:
            await base.handle_request(app, request)
            return
        if is_probe(request.method, request.path) and is_probe_for(
            server.registration.name, request.headers.get(PROBE_HEADER)
        ):
            await _respond(request, *readiness_response())
            return
        targets = ",".join(request.headers.getall(TARGET_HEADER, ()))
        port = request.conn_info.server_port
        if target := rejected_target(server.registration.name, targets, port):
            await _reject(request, target)
            return
        lane = lane_in(",".join(request.headers.getall(BAGGAGE_HEADER, ()))) or server.meter.lane
        kind = kind_of(request.path, request.headers.get, lane)
        measured = _running[server, id(request)] = MeasuredRequest(server.meter, kind)
        if request.headers.get("upgrade", "").lower() == "websocket":
            measured.respond("", is_timed=False)  # No middleware sees the handshake's response.
            measured.note_chunk()
        try:
            with LaneScope(lane):
                await base.handle_request(app, request)
            if (response := request.stream.response) is not None:
                measured.respond(status_of_http(response.status))
        finally:
            del _running[server, id(request)]
            measured.end()

    async def handle_exception(app: Any, request: Any, *more: Any, **named: Any) -> Any:
        # After the headers, Sanic only logs an exception.
        if (measured := _running.get((server, id(request)))) is not None and request.responded:
            measured.end(EXCEPTION)
        return await base.handle_exception(app, request, *more, **named)

    # app.run() pickles the class of 'serve' for the workers, so that class must be importable.
    return {
        "handle_request": handle_request,
        "handle_exception": handle_exception,
        "serve": staticmethod(base.serve),
    }


async def _reject(request: Any, target: str) -> None:
    """Reject a call for another service."""
    request.stream.request_max_size = DISCARDED_BYTES_MAX
    async for _ in request.stream:
        pass
    await _respond(request, MISDIRECTED, *rejection_response(target))


async def _respond(request: Any, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
    """Send a response without running the application's middleware."""
    response = request.stream.respond(HTTPResponse(body, int(status), dict(headers)))
    await response.send(end_stream=True)
