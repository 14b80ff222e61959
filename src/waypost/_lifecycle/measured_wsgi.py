"""WSGI middleware that measures requests, and rejects calls that were meant for another service.

A caller names the instance that it wants in a header, whose value is called the *target*. The
*status* of a ``MeasuredRequest`` is a label for the traffic reports, in which "" is a success.

A ``MeasuredRequest`` tolerates repeated calls. Only the first ``end`` has an effect, whereas a
later ``respond`` replaces the status of an earlier one.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from http import HTTPStatus
from typing import Any

from waypost._lifecycle.departed_callers import has_left_wsgi
from waypost._lifecycle.load_meter import NOTICEABLE_NS, MeasuredRequest
from waypost._lifecycle.measured_apps import MeasuredApp
from waypost._lifecycle.request_kinds import kind_of
from waypost._lifecycle.target_check import DISCARDED_BYTES_MAX, rejected_target, rejection_response
from waypost._protocol.calls.call_target import MISDIRECTED, TARGET_HEADER
from waypost._protocol.reports.statuses import CANCELED, EXCEPTION, status_of_http

_CHUNK_BYTES = 1 << 16
"""The size of the chunks in which a rejected body is read, which bounds memory use."""


class MeasuredWsgi(MeasuredApp):
    """Wraps a WSGI application, and records each of its requests in the hook's meter."""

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
        """Call the application, and return the body for the server."""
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
