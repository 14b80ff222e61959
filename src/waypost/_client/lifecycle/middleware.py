"""ASGI and WSGI middleware that measures requests, and rejects calls meant for another service.

Most servers let the application finish a request whose caller has disconnected, and discard its
response without an error. Neither ASGI nor WSGI can test a connection without reading from it, so
``has_left_asgi`` and ``has_left_wsgi`` have a test for each server, and return False for any other.
"""

import inspect
import select
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from http import HTTPStatus
from typing import Any, cast
lazy from asyncio import CancelledError

from waypost._base.os.forks import running_uwsgi
from waypost._base.os.threads import unpatched
from waypost._base.protocol.calls.call_target import (
    MISDIRECTED,
    PAGE_HEADER,
    PROBE_HEADER,
    TARGET_HEADER,
)
from waypost._base.protocol.reports.statuses import (
    CANCELED,
    EXCEPTION,
    RESET,
    status_of_close,
    status_of_http,
)
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.load_meter import (
    NOTICEABLE_NS,
    PROBE_AGENTS,
    PROBE_PATHS,
    MeasuredRequest,
    RequestKind,
    kind_of,
)
from waypost._client.lifecycle.target_check import (
    DISCARDED_BYTES_MAX,
    rejected_target,
    rejection_response,
)

_ASGI_TARGET_HEADER = TARGET_HEADER.encode()
_ASGI_PAGE_HEADER = PAGE_HEADER.encode()
_ASGI_HEADERS = frozenset(
    (_ASGI_TARGET_HEADER, _ASGI_PAGE_HEADER, b"user-agent", PROBE_HEADER.encode())
)
_ASGI_PROBE_AGENTS = tuple(agent.encode() for agent in PROBE_AGENTS)
_NORMAL_CLOSURE = 1000  # A WebSocket closes with this code if the application names none.
_ASGI_BODY_TYPES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend")

# The size of the chunks in which a rejected body is read, which bounds memory use.
_CHUNK_BYTES = 1 << 16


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
        """Return the application, after changing its ``__qualname__`` if pickle needs that.

        Pickle finds a function by its name. After ``app = registered(app, ...)``, that name refers
        to the wrapper, so the function gets the name ``app._app``, under which pickle finds it.
        """
        app = self._app
        if inspect.isfunction(app):
            name = app.__qualname__
            holder = getattr(sys.modules.get(app.__module__), name, None)
            while isinstance(holder, AppWrapper):
                holder = holder._app
                name = f"{name}._app"
            if holder is app:
                self._app.__qualname__ = name
        return self._app


class MeasuredApp(AppWrapper):
    def __init__(self, app: Any, hook: Hook) -> None:
        super().__init__(app)
        self._hook = hook
        self._service = hook.name
        self._meter = hook.meter


def has_left_asgi(send: object) -> bool:
    """Return True if the caller is known to have left. ``send`` is the server's own function."""
    exchange = getattr(send, "__self__", None)
    # The first attribute is Uvicorn's, and the second is Hypercorn's.
    if any(getattr(exchange, name, None) is True for name in ("disconnected", "closed")):
        return True

    # Hypercorn 0.19 keeps an HTTP/1.1 stream open until a write fails, but h11 has seen the end.
    try:
        _, has_ended = cast("Any", exchange).send.__self__.connection.trailing_data
    except AttributeError:
        return False
    return has_ended is True


def has_left_wsgi(environ: dict[str, Any]) -> bool:
    if is_disconnected := environ.get("waitress.client_disconnected"):
        return bool(is_disconnected())

    connection = environ.get("gunicorn.socket") or environ.get("werkzeug.socket")
    # ``poll`` raises OSError, TypeError or ValueError for a connection that is closed or is no
    # socket. uWSGI raises SystemError if the application runs on a thread of its own.
    with suppress(OSError, SystemError, TypeError, ValueError):
        if "uwsgi.version" in environ and (uwsgi := running_uwsgi()):
            connection = uwsgi.connection_fd()
        # Only Linux reports the end of a connection that has unread data, such as a TLS alert.
        hangup = getattr(select, "POLLRDHUP", 0)
        if connection is not None and hangup:
            poll = unpatched("select", "poll")()
            poll.register(connection, hangup)
            return any(events & hangup for _, events in poll.poll(0))
    return False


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
    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self.handle(scope, receive, send)

    def handle(self, scope: Any, receive: Any, send: Any) -> Awaitable[None]:
        """Do the work of calling this object, without the cost of one more coroutine."""
        # Find the target and classify the request, by the rules of ``kind_of``.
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


class MeasuredWsgi(MeasuredApp):
    def __call__(
        self, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "")
        targets = environ.get(_wsgi_key(TARGET_HEADER))
        if targets:
            target = rejected_target(self._service, targets, environ.get("SERVER_PORT"))
            if target:
                return _reject_wsgi(target, environ, start_response)

        kind = kind_of(path, lambda name: environ.get(_wsgi_key(name)))
        method = environ.get("REQUEST_METHOD", "")
        prefix = environ.get("SCRIPT_NAME", "")
        request = MeasuredRequest(self._meter, kind, method, prefix + path)
        return _MeasuredResponse(request, environ, start_response).run(self._app)


@cache
def _wsgi_key(header: str) -> str:
    """Return the key of a header in ``environ``, such as HTTP_USER_AGENT for "user-agent"."""
    return "HTTP_" + header.upper().replace("-", "_")


def _reject_wsgi(
    target: str, environ: dict[str, Any], start_response: Callable[..., Any]
) -> list[bytes]:
    _discard_wsgi_body(environ)

    status = HTTPStatus(MISDIRECTED)
    headers, body = rejection_response(target)
    start_response(f"{status.value} {status.phrase}", headers)
    # A WSGI server may send a body even for HEAD, which would corrupt the next response.
    return [] if environ.get("REQUEST_METHOD") == "HEAD" else [body]


def _discard_wsgi_body(environ: dict[str, Any]) -> None:
    """Read and drop the body of a rejected request, up to ``DISCARDED_BYTES_MAX``."""
    length = environ.get("CONTENT_LENGTH") or ""
    if length.isdecimal():
        left = min(int(length), DISCARDED_BYTES_MAX)
    elif environ.get("wsgi.input_terminated"):
        left = DISCARDED_BYTES_MAX
    else:  # A read beyond the end of the body may block, unless the server promises otherwise.
        return

    while left:
        chunk = environ["wsgi.input"].read(min(left, _CHUNK_BYTES))
        if not chunk:
            break
        left -= len(chunk)


def _is_file(body: object, environ: dict[str, Any]) -> bool:
    """Return True if a WSGI body may be the result of ``wsgi.file_wrapper``."""
    wrapper = environ.get("wsgi.file_wrapper")
    # uWSGI's wrapper is a function that returns the file itself.
    return isinstance(body, wrapper) if isinstance(wrapper, type) else hasattr(body, "read")


class _MeasuredResponse:
    """A WSGI response, which ends its request when its body is exhausted, breaks or is closed."""

    def __init__(
        self, request: MeasuredRequest, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> None:
        self._request = request
        self._environ = environ
        self._start_response = start_response
        self._status = EXCEPTION  # The server fails a response that has no status.
        self._body: Iterable[bytes] = ()

    def run(self, app: Any) -> Iterable[bytes]:
        # A WebSocket takes over the connection, so its handshake bypasses ``start_response``.
        is_websocket = self._environ.get("HTTP_UPGRADE", "").lower() == "websocket"
        if is_websocket:
            self._request.respond("", is_timed=False)
            self._request.note_upgrade()

        try:
            body: Iterable[bytes] = app(self._environ, self._start)
        except BaseException as error:
            # With these exceptions, Flask-Sock prevents an HTTP response after a normal close.
            is_closed = is_websocket and isinstance(error, ConnectionError | StopIteration)
            self._request.end("" if is_closed else EXCEPTION)
            raise

        if type(body) in (list, tuple) or _is_file(body, self._environ):
            # Servers recognize these bodies, to set Content-Length or to use sendfile.
            self._note_headers()
            self._request.end()
            return body
        self._body = body
        return self

    def _start(self, status: str, *more: Any, **named: Any) -> Any:
        """Stand in for ``start_response``, and remember the status until the headers are sent."""
        write = self._start_response(status, *more, **named)
        self._status = status_of_http(int(status[:3]))
        if self._request.has_response:  # The status replaces the one that was recorded.
            self._request.respond(self._status)

        def write_measured(chunk: bytes) -> Any:
            self._note_headers()
            self._request.note_chunk()
            return write(chunk)

        return write_measured

    def _note_headers(self) -> None:
        """Record the response. A server sends the headers only together with the first chunk."""
        request = self._request
        if request.has_response:
            return

        elapsed_ns = request.respond(self._status)
        # If the caller has given up in the meantime, that replaces the status.
        if elapsed_ns > NOTICEABLE_NS and has_left_wsgi(self._environ):
            request.respond(CANCELED)

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._body:
                self._note_headers()
                self._request.note_chunk()
                yield chunk
            self._note_headers()
        except GeneratorExit:  # The client needs no more of the body.
            raise
        except BaseException:  # Gunicorn ends a worker that hangs with SystemExit.
            self._request.end(EXCEPTION)
            raise
        finally:
            self._request.end()

    def close(self) -> None:
        self._note_headers()  # A server need not read the body of a response to HEAD.
        self._request.end()
        if close := getattr(self._body, "close", None):
            close()
