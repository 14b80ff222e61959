"""ASGI and WSGI middleware that measures request load.

The middleware also responds to the probe requests that ``own_address`` sends to find the server's
port, and rejects calls that were meant for another service.
"""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from math import inf
from pathlib import Path
from typing import Any

from waypost._balance.outcome import outcome_of_status
from waypost._client.host_names import is_ip_address
from waypost.integrations._call_target import MISDIRECTED, TARGET_HEADER
from waypost.integrations._inbound.load_meter import LoadMeter, MeasuredRequest
from waypost.integrations._inbound.own_address import (
    PROBE_HEADER,
    PROBE_PATH,
    is_listening,
    is_probe_for,
)
from waypost.integrations._inbound.readiness import readiness_response
from waypost.integrations._inbound.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)

Step = Callable[[], Awaitable[None]]

_WSGI_PROBE_HEADER = "HTTP_" + PROBE_HEADER.upper().replace("-", "_")
_WSGI_TARGET_HEADER = "HTTP_" + TARGET_HEADER.upper().replace("-", "_")
_ASGI_TARGET_HEADER = TARGET_HEADER.encode()
_CHUNK_BYTES = 1 << 16
"""The size of the chunks in which a rejected body is read, which bounds memory use."""
_ASGI_BODY_TYPES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend")


def is_callable_with(app: Any, *arguments: str) -> bool:
    """Return False if the signature of ``app`` rules out that number of positional arguments."""
    try:
        # A decorator may change the signature, as Werkzeug's Request.application does.
        inspect.signature(app, follow_wrapped=False).bind(*arguments)
    except ValueError:  # A compiled function may have no signature.
        return True
    except TypeError:
        return False
    return True


class AppWrapper:
    """The base class of middleware that the user's code can use in place of the application."""

    def __init__(self, app: Any) -> None:
        self._app = app

    def __getattr__(self, name: str) -> Any:
        """Forward attributes to the application, so that ``@app.get`` and ``app.state`` work."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._app, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._app, name, value)

    def _picklable_app(self) -> Any:
        """Return the application, renamed if it is a function whose name a wrapper has taken.

        Pickle finds a function by its name, which ``app = registered(app, ...)`` gives away.
        """
        if inspect.isfunction(app := self._app):
            name = app.__qualname__
            holder = getattr(sys.modules.get(app.__module__), name, None)
            while isinstance(holder, AppWrapper):
                holder, name = holder._app, f"{name}._app"
            if holder is app:
                self._app.__qualname__ = name
        return self._app


class _MeasuredApp(AppWrapper):
    def __init__(self, app: Any, service: str, meter: LoadMeter) -> None:
        super().__init__(app)
        self._service, self._meter = service, meter


class MeasuredWsgi(_MeasuredApp):
    def __call__(
        self, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        if environ.get("PATH_INFO", "").endswith(PROBE_PATH) and is_probe_for(
            self._service, environ.get(_WSGI_PROBE_HEADER)
        ):
            status, headers, text = readiness_response()
            start_response(f"{status.value} {status.phrase}", headers)
            return [text]
        if (targets := environ.get(_WSGI_TARGET_HEADER)) and (
            target := rejected_target(self._service, targets, environ.get("SERVER_PORT"))
        ):
            return _reject_wsgi(target, environ, start_response)
        request = MeasuredRequest(self._meter)

        def start(status: str, *more: Any, **named: Any) -> Any:
            write = start_response(status, *more, **named)
            request.outcome = outcome_of_status(int(status[:3]))
            return write

        try:
            body: Iterable[bytes] = self._app(environ, start)
        except BaseException:
            request.end(has_failed=True)
            raise
        if type(body) in (list, tuple) or _is_file(body, environ):
            # Servers recognize these bodies, to set Content-Length or to use sendfile.
            request.end()
            return body
        return _MeasuredBody(body, request)


def _reject_wsgi(
    target: str, environ: dict[str, Any], start_response: Callable[..., Any]
) -> list[bytes]:
    # A read beyond the end of the body may block, unless the server promises otherwise.
    length = environ.get("CONTENT_LENGTH") or ""
    left = int(length) if length.isdecimal() else inf if environ.get("wsgi.input_terminated") else 0
    left = min(left, DISCARDED_BYTES_MAX)
    while left and (chunk := environ["wsgi.input"].read(min(left, _CHUNK_BYTES))):
        left -= len(chunk)
    headers, text = rejection_response(target)
    start_response(f"{MISDIRECTED} Misdirected Request", headers)
    return [text]


def _is_file(body: object, environ: dict[str, Any]) -> bool:
    """Return True if a WSGI body may be the result of ``wsgi.file_wrapper``."""
    wrapper = environ.get("wsgi.file_wrapper")
    # uWSGI's wrapper is a function that returns the file itself.
    return isinstance(body, wrapper) if isinstance(wrapper, type) else hasattr(body, "read")


class _MeasuredBody:
    """A WSGI response body that ends its request when it is exhausted, breaks or is closed."""

    def __init__(self, body: Iterable[bytes], request: MeasuredRequest) -> None:
        self._body, self._request = body, request

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._body:
                self._request.note_chunk()
                yield chunk
        except Exception:
            self._request.end(has_failed=True)
            raise
        finally:
            self._request.end()

    def close(self) -> None:
        self._request.end()
        if close := getattr(self._body, "close", None):
            close()


def _is_from_server(scope: Any) -> bool:
    """Return True if a request arrived on a socket of this process, and not from a test client."""
    host, port = scope.get("server") or ("", None)
    if is_ip_address(host):
        return port is not None and is_listening(int(port))
    # The host of a Unix socket is its path, which may be relative.
    return ("/" in host or Path(host).is_socket()) and is_listening(0)


async def _respond(send: Any, kind: str, status: int, headers: Any, text: bytes) -> None:
    raw = [(name.encode(), value.encode()) for name, value in headers]
    await send({"type": f"{kind}.response.start", "status": status, "headers": raw})
    await send({"type": f"{kind}.response.body", "body": text})


async def _reject_asgi(target: str, scope: Any, receive: Any, send: Any) -> None:
    left = DISCARDED_BYTES_MAX
    while left > 0 and (message := await receive()).get("more_body"):
        left -= len(message.get("body", b""))
    if scope["type"] == "http":
        await _respond(send, "http", MISDIRECTED, *rejection_response(target))
    elif "websocket.http.response" in (scope.get("extensions") or ()):
        await _respond(send, "websocket.http", MISDIRECTED, *rejection_response(target))
    else:  # The server responds with 403, which the client does not retry.
        await send({"type": "websocket.close"})


class MeasuredAsgi(_MeasuredApp):
    def __init__(
        self,
        app: Any,
        service: str,
        meter: LoadMeter,
        started: Callable[[], None],
        stopping: Step | None = None,
        starting: Callable[[], None] = lambda: None,
    ) -> None:
        """Wrap an ASGI application.

        The ``starting`` callback runs before the application starts up, and ``started`` runs
        afterwards. The ``stopping`` callback runs before the application shuts down, or when its
        startup has failed. If the server does not use the lifespan protocol, ``started`` runs
        before the first request, and the others never run.
        """
        super().__init__(app, service, meter)
        self._starting, self._started, self._stopping = starting, started, stopping
        self._has_server = False

    def start_without_lifespan(self) -> None:
        """Run the ``started`` callback for a server that will send no lifespan events."""
        if not self._has_server:
            self._has_server = True
            self._started()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            self._has_server = True
            self._starting()
            await self._lifespan(scope, receive, send)
            return
        if not self._has_server and _is_from_server(scope):
            self.start_without_lifespan()
        targets = b""
        for name, value in scope.get("headers", ()):
            if name == _ASGI_TARGET_HEADER:
                targets = value
        _, port = scope.get("server") or ("", None)
        if targets and (target := rejected_target(self._service, targets.decode("latin-1"), port)):
            await _reject_asgi(target, scope, receive, send)
        elif scope["type"] != "http":
            await self._app(scope, receive, send)
        elif scope["path"].endswith(PROBE_PATH) and is_probe_for(
            self._service, dict(scope["headers"]).get(PROBE_HEADER.encode(), b"").decode("latin-1")
        ):
            status, headers, text = readiness_response()
            await _respond(send, "http", status.value, headers, text)
        else:
            await self._request(scope, receive, send)

    async def _request(self, scope: Any, receive: Any, send: Any) -> None:
        request = MeasuredRequest(self._meter)

        async def receive_measured() -> Any:
            message = await receive()
            if message["type"] == "http.disconnect":
                request.end()
            return message

        async def send_measured(message: Any) -> None:
            if message["type"] == "http.response.start":
                request.outcome = outcome_of_status(message["status"])
            elif message.get("more_body"):
                request.note_chunk()
            elif message["type"] in _ASGI_BODY_TYPES:
                request.end()
            try:
                await send(message)
            except OSError:  # The client has disconnected.
                request.end()
                raise

        try:
            await self._app(scope, receive_measured, send_measured)
        except asyncio.CancelledError:  # Some servers cancel the task when the client disconnects.
            request.end()
            raise
        finally:
            request.end(has_failed=True)  # This has no effect if the body was complete.

    async def _lifespan(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward lifespan events to the application.

        If the application does not support lifespan events (Django, for example), acknowledge the
        events on its behalf.
        """
        seen: list[str] = []

        async def receive_noted() -> Any:
            message = await receive()
            seen.append(message["type"])
            if message["type"] == "lifespan.shutdown" and self._stopping is not None:
                await self._stopping()
            return message

        async def send_noted(message: Any) -> None:
            if not message["type"].startswith("lifespan."):
                raise NotImplementedError(
                    "The application sent an HTTP response to a lifespan event."
                )
            if message["type"] == "lifespan.startup.complete":
                self._started()
            elif message["type"] == "lifespan.startup.failed" and self._stopping is not None:
                await self._stopping()
            seen.append(message["type"])
            await send(message)

        try:
            await self._app(scope, receive_noted, send_noted)
        except Exception as error:
            # Starlette builds its middleware before it reads an event, so an error there would look
            # like a lack of lifespan support.
            lacks_middleware = getattr(scope.get("app"), "middleware_stack", True) is None
            if lacks_middleware or (seen and not isinstance(error, NotImplementedError)):
                if "lifespan.startup.complete" not in seen and self._stopping is not None:
                    await self._stopping()
                raise
        for step in ("lifespan.startup", "lifespan.shutdown"):
            if f"{step}.failed" in seen:
                return
            if step not in seen:
                await receive_noted()
            if f"{step}.complete" not in seen:
                await send_noted({"type": f"{step}.complete"})
