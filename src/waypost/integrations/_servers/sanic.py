"""Registers a Sanic application that runs on Sanic's own server, which does not use ASGI.

``add_listeners`` follows the start and the stop of each worker process, for which it creates an
observer. ``methods_for`` measures the requests.
"""

from functools import partial
from time import monotonic
from typing import Any, Final

from sanic import HTTPResponse

from waypost._base.protocol.calls.call_target import MISDIRECTED, TARGET_HEADER
from waypost._base.protocol.reports.statuses import EXCEPTION, status_of_http
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.load_meter import MeasuredRequest, kind_of, measure_close
from waypost._client.lifecycle.observer import Observer
from waypost._client.lifecycle.sockets import Listening
from waypost._client.lifecycle.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)
from waypost.integrations._servers.hooking import (
    is_called_by_test_client,
    leave_async,
    running_loop,
)

# The priorities that place a listener before or after those of the application
_FIRST_AT_START: Final = 1_000_000
_LAST_AT_START: Final = -_FIRST_AT_START
# Sanic reverses the order at shutdown. The drain must precede the application's cleanup.
_FIRST_AT_STOP: Final = _LAST_AT_START

# The states of a worker that has not finished its startup.
_STARTING: Final = (None, "IDLE", "STARTING", "STARTED")
_MANAGER_S: Final = 0.2  # Twice the interval at which the manager looks at its workers' states.

_observers: Final[dict[Hook, Observer]] = {}

# The requests in progress, by hook and by the id of Sanic's request object.
_running: Final[dict[tuple[Hook, int], MeasuredRequest]] = {}


def add_listeners(app: Any, hook: Hook) -> None:
    """Add listeners and middleware to a Sanic application, in a form that can be pickled."""
    app.on_response(partial(_on_response, hook))
    app.add_signal(partial(_websocket_opened, hook), "websocket.handler.before")
    app.add_signal(partial(_websocket_failed, hook), "websocket.handler.exception")
    app.register_listener(partial(_on_main_process_start, hook), "main_process_start")
    app.register_listener(
        partial(_before_server_start, hook), "before_server_start", priority=_FIRST_AT_START
    )
    app.register_listener(
        partial(_after_server_start, hook), "after_server_start", priority=_LAST_AT_START
    )
    app.register_listener(
        partial(_before_server_stop, hook), "before_server_stop", priority=_FIRST_AT_STOP
    )


async def _on_main_process_start(hook: Hook, _app: Any) -> None:
    # The main process holds the socket, but only its workers serve. Keep the hook from registering
    # this process by itself.
    hook.on_served()


async def _before_server_start(hook: Hook, app: Any) -> None:
    hook.on_served()
    if not (app.asgi or is_called_by_test_client()):
        observer = Observer(hook, "Sanic")
        _observers[hook] = observer
        # ``_before_server_stop`` drains the instance, so the stop signal need not be delayed.
        observer.hold_signal = lambda: None


class _Startup:
    """Follows the startup of all workers of an application."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._last_starting_s = monotonic()  # The latest time at which a worker was still starting.

    def is_finished(self) -> bool:
        """Poll the workers, and return True if none has been starting for ``_MANAGER_S``."""
        # ``app.m`` is the multiplexer, which has the workers' states. A single process has none.
        workers = self._app.m.workers.values() if hasattr(self._app, "multiplexer") else ()
        states = [worker.get("state") for worker in workers if worker.get("server")]
        if any(state in _STARTING for state in states):
            self._last_starting_s = monotonic()
        return monotonic() > self._last_starting_s + _MANAGER_S


async def _after_server_start(hook: Hook, app: Any) -> None:
    """Report that this worker serves, once all workers have finished their startup.

    Sanic 25.12 can only stop cleanly once its manager process has seen every worker start.
    """
    startup = _Startup(app)
    observer = _observers.get(hook)
    if observer is not None:
        addresses = [_address_of(server.settings) for server in app.state.server_info]
        observer.serve_when(startup.is_finished, partial(observer.serve, addresses, running_loop()))


def _address_of(settings: dict[str, Any]) -> Listening:
    name = settings.get("unix") or (settings["host"], settings["port"])
    if settings.get("sock"):
        name = settings["sock"].getsockname()
    return Listening.at(name, bool(settings.get("ssl")))


async def _before_server_stop(hook: Hook, _app: Any) -> None:
    observer = _observers.pop(hook, None)
    if observer is not None:
        # Sanic closes its socket only after this listener.
        await leave_async([observer], drain=True)
        observer.close()


def _on_response(hook: Hook, request: Any, response: Any) -> None:
    measured = _running.get((hook, id(request)))
    if measured is not None:
        measured.respond(status_of_http(response.status))
        if not response.body:
            measured.note_chunk()  # The handler may stream the body.


def _websocket_opened(hook: Hook, request: Any, websocket: Any) -> None:
    measured = _running.get((hook, id(request)))
    if measured is not None:
        measure_close(websocket, measured, lambda: websocket.ws_proto.state.name == "OPEN")


def _websocket_failed(hook: Hook, request: Any, websocket: Any, **_: Any) -> None:
    # Sanic closes the WebSocket normally after an exception, so no consumer sees the failure.
    measured = _running.get((hook, id(request)))
    if measured is not None and websocket.ws_proto.state.name == "OPEN":
        measured.end(EXCEPTION)


def methods_for(base: Any, hook: Hook) -> dict[str, Any]:
    """Return the methods to override in the class of a Sanic application.

    Sanic's middleware and signals cannot measure requests, because they miss cancelled requests and
    the end of a stream.
    """

    async def handle_request(app: Any, request: Any) -> None:
        if app.asgi:
            await base.handle_request(app, request)
            return

        targets = ",".join(request.headers.getall(TARGET_HEADER, ()))
        port = request.conn_info.server_port
        target = rejected_target(hook.name, targets, port)
        if target:  # The caller meant another service, which may have had this address before.
            await _reject(request, target)
            return

        kind = kind_of(request.path, request.headers.get)
        measured = MeasuredRequest(hook.meter, kind, request.method, request.path)
        _running[hook, id(request)] = measured
        if request.headers.get("upgrade", "").lower() == "websocket":
            # No middleware sees the handshake's response, so record a success ("") now.
            measured.respond("", is_timed=False)
            measured.note_upgrade()

        try:
            await base.handle_request(app, request)
            response = request.stream.response
            if response is not None:
                measured.respond(status_of_http(response.status))
        finally:
            del _running[hook, id(request)]
            measured.end()

    async def handle_exception(app: Any, request: Any, *more: Any, **named: Any) -> Any:
        # After the headers, Sanic only logs an exception.
        measured = _running.get((hook, id(request)))
        if measured is not None and request.responded:
            measured.end(EXCEPTION)
        return await base.handle_exception(app, request, *more, **named)

    # app.run() pickles 'serve' for the workers, together with the class to which it is bound. The
    # subclass that gets these methods is generated and cannot be imported, so bind it to ``base``.
    return {
        "handle_request": handle_request,
        "handle_exception": handle_exception,
        "serve": staticmethod(base.serve),
    }


async def _reject(request: Any, target: str) -> None:
    request.stream.request_max_size = DISCARDED_BYTES_MAX
    async for _ in request.stream:
        pass

    headers, body = rejection_response(target)
    # This skips the application's middleware.
    response = request.stream.respond(HTTPResponse(body, MISDIRECTED, dict(headers)))
    await response.send(end_stream=True)
