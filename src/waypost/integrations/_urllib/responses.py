"""Limits the time for the headers of an ``http.client`` response, and follows its body."""

from http.client import HTTPResponse
from typing import Any

from waypost._client.calls.open_body import OpenBody


def _reporting_read(name: str) -> Any:
    """Return the read method ``name`` of a response, which also reports to its ``OpenBody``."""

    def read(self: ReportingResponse, *arguments: Any, **options: Any) -> Any:
        method = getattr(super(ReportingResponse, self), name)
        body = self.open_body
        if body is None:
            return method(*arguments, **options)

        self.open_body = None  # These methods call each other, and a wait must count only once.
        try:
            part = body.read(method, *arguments, **options)
        finally:
            self.open_body = body

        if self.isclosed():
            body.close()
        return part

    return read


class ReportingResponse(HTTPResponse):
    """A response that tells the balancer how long its body takes, and whether the body breaks."""

    open_body: OpenBody | None = None
    read = _reporting_read("read")
    read1 = _reporting_read("read1")
    readinto = _reporting_read("readinto")
    readline = _reporting_read("readline")

    def close(self) -> None:
        if self.open_body is not None:
            self.open_body.close()
        super().close()


def begin_response(
    response_class: Any, body_timeout_s: float | None, sock: Any, *arguments: Any, **options: Any
) -> Any:
    """Read a response's headers, and then give the socket the caller's own timeout again.

    With its first two arguments bound, this function replaces a connection's ``response_class``.
    """
    response = response_class(sock, *arguments, **options)
    try:
        response.begin()  # The connection's own call of this method then has no effect.
        sock.settimeout(body_timeout_s)
    except BaseException:
        response.close()
        raise
    return response
