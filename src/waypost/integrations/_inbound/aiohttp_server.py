"""Middleware that measures the requests of an aiohttp server, and responds to readiness probes."""

from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from waypost._client.lanes import context_lane
from waypost._protocol.baggage import BAGGAGE_HEADER, lane_in
from waypost._protocol.statuses import EXCEPTION, status_of_http
from waypost.integrations._call_target import MISDIRECTED, TARGET_HEADER
from waypost.integrations._inbound.load_meter import LoadMeter, MeasuredRequest
from waypost.integrations._inbound.own_address import (
    PROBE_HEADER,
    Listening,
    is_probe,
    is_probe_for,
)
from waypost.integrations._inbound.readiness import readiness_response
from waypost.integrations._inbound.request_kinds import kind_of
from waypost.integrations._inbound.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)
from waypost.integrations._inbound.websocket_close import measure_close


def measure(app: web.Application, service: str, meter: LoadMeter) -> None:
    """Add the middleware in front of the application's own, which may require authentication."""
    running: dict[int, MeasuredRequest] = {}  # by writer, which clones of a request share

    @web.middleware
    async def middleware(request: web.Request, handler: Any) -> web.StreamResponse:
        if is_probe(request.method, request.path) and is_probe_for(
            service, request.headers.get(PROBE_HEADER)
        ):
            status, headers, body = readiness_response()
            return web.Response(status=status, headers=headers, body=body)
        if targets := request.headers.getall(TARGET_HEADER, None):
            port = Listening.at(request.get_extra_info("sockname") or "").port
            if target := rejected_target(service, targets[-1], port):
                return await _reject(request, target)
        lane = lane_in(",".join(request.headers.getall(BAGGAGE_HEADER, ()))) or meter.lane
        # The lane lasts as long as the request's task, which writes the body after this function.
        context_lane.set(lane)
        kind = kind_of(request.path, request.headers.get, lane)
        measured = running[id(request.writer)] = MeasuredRequest(meter, kind)
        try:
            response: web.StreamResponse = await handler(request)
            _note_response(measured, request, response.status)
        except web.HTTPException as error:
            _note_response(measured, request, error.status)
            raise
        except Exception:
            # Writing to a client that has disconnected raises an exception too.
            measured.end(EXCEPTION if _is_connected(request) else "")
            raise
        finally:
            del running[id(request.writer)]
            measured.end()
        return response

    async def prepared(request: web.Request, response: web.StreamResponse) -> None:
        # A response that is prepared while its handler is running is a stream or a WebSocket.
        if (measured := running.get(id(request.writer))) is not None:
            _note_response(measured, request, response.status)
            measured.note_chunk()
            if isinstance(socket := response, web.WebSocketResponse):
                measure_close(
                    socket, measured, lambda: _is_connected(request) and not socket.closed
                )

    app.middlewares.insert(0, middleware)
    app.on_response_prepare.append(prepared)


def _is_connected(request: web.Request) -> bool:
    return request.transport is not None and not request.transport.is_closing()


def _note_response(measured: MeasuredRequest, request: web.Request, status: int) -> None:
    if _is_connected(request):
        measured.respond(status_of_http(status))


async def _reject(request: web.Request, target: str) -> web.Response:
    left = DISCARDED_BYTES_MAX
    while left > 0 and (chunk := await request.content.readany()):
        left -= len(chunk)
    headers, body = rejection_response(target)
    return web.Response(status=MISDIRECTED, headers=headers, body=body)


def measured_factory(
    app: Any, service: str, meter: LoadMeter, started: Callable[[], None]
) -> Callable[[], Awaitable[Any]]:
    """Return a factory for aiohttp's gunicorn worker that calls ``started`` after the startup.

    Like that worker, this function accepts an application, or a coroutine function that returns an
    application or its runner.
    """

    async def on_startup(_: web.Application) -> None:
        started()

    async def create() -> Any:
        created = app if isinstance(app, web.Application) else await app()
        served: web.Application = created.app if isinstance(created, web.AppRunner) else created
        measure(served, service, meter)
        served.on_startup.append(on_startup)
        return created

    return create
