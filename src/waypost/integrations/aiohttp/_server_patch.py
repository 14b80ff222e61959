"""Patches aiohttp's server, and measures its requests."""

from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from aiohttp import web

from waypost._base.protocol.calls.call_target import MISDIRECTED, TARGET_HEADER
from waypost._base.protocol.reports.statuses import EXCEPTION, status_of_http
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.load_meter import MeasuredRequest, kind_of, measure_close
from waypost._client.lifecycle.sockets import Listening
from waypost._client.lifecycle.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, wrap


def install(module: Any) -> None:
    wrap(module, "AppRunner.setup", _setup)
    wrap(module, "AppRunner.cleanup", _cleanup)
    for site in "TCPSite", "UnixSite", "SockSite":
        wrap(module, f"{site}.start", _start_site)


class _Runner(NamedTuple):
    observed: ObservedRun
    addresses: list[Listening]  # The addresses of the runner's sites that have started so far.


# The state of each `AppRunner` between its setup and its cleanup.
_running: Final[dict[object, _Runner]] = {}


async def _setup(wrapped: Any, runner: Any, args: Any, kwargs: Any) -> None:
    app = runner.app

    def add_hook(_middlewares: object, hook: Hook) -> None:
        if not app.frozen:
            measure(app, hook)

    # ``ObservedRun`` searches the middlewares for hooks. ``add_hook`` changes ``app`` itself.
    observed = ObservedRun("aiohttp", tuple(app.middlewares), add_hook)
    try:
        await wrapped(*args, **kwargs)
    except BaseException:
        observed.close()
        raise
    _running[runner] = _Runner(observed, addresses=[])


async def _start_site(wrapped: Any, site: Any, args: Any, kwargs: Any) -> None:
    await wrapped(*args, **kwargs)
    if site._runner in _running:
        observed, addresses = _running[site._runner]
        addresses += addresses_of(site._server.sockets, site._ssl_context)
        observed.serve(addresses)


async def _cleanup(wrapped: Any, runner: Any, args: Any, kwargs: Any) -> None:
    with ExitStack() as stack:
        if runner in _running:
            observed = _running.pop(runner).observed
            stack.callback(observed.close)
            await observed.leave()
        await wrapped(*args, **kwargs)


def measure(app: web.Application, hook: Hook) -> None:
    """Add a middleware that measures the requests, and rejects those meant for another service.

    It runs before the application's own middlewares, which may require authentication.
    """
    # The key is the id of the request's writer, because the clones of a request share the writer.
    running: dict[int, MeasuredRequest] = {}

    @web.middleware
    async def middleware(request: web.Request, handler: Any) -> web.StreamResponse:
        targets = request.headers.getall(TARGET_HEADER, None)
        if targets:
            port = Listening.at(request.get_extra_info("sockname") or "").port
            target = rejected_target(hook.name, targets[-1], port)
            if target:
                return await _reject(request, target)

        kind = kind_of(request.path, request.headers.get)
        measured = MeasuredRequest(hook.meter, kind, request.method, request.path)
        running[id(request.writer)] = measured

        try:
            response: web.StreamResponse = await handler(request)
            _note_response(measured, request, response.status)
        except web.HTTPException as error:
            _note_response(measured, request, error.status)
            raise
        except Exception:
            # Writing to a client that has disconnected raises an exception too. That is not the
            # application's fault, so "" ends the request without a failure.
            measured.end(EXCEPTION if _is_connected(request) else "")
            raise
        finally:
            del running[id(request.writer)]
            measured.end()
        return response

    async def prepared(request: web.Request, response: web.StreamResponse) -> None:
        # A response that is prepared while its handler is running is a stream or a WebSocket.
        measured = running.get(id(request.writer))
        if measured is not None:
            _note_response(measured, request, response.status)
            measured.note_chunk()
            socket = response
            if isinstance(socket, web.WebSocketResponse):
                measured.note_upgrade()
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
    """Discard the body of a request that was meant for another target, and build the rejection."""
    left = DISCARDED_BYTES_MAX
    while left > 0 and (chunk := await request.content.readany()):
        left -= len(chunk)
    headers, body = rejection_response(target)
    return web.Response(status=MISDIRECTED, headers=headers, body=body)
