"""Reports the reads and the end of a streamed urllib3 response to an ``OpenBody``.

A call has already returned when its body is read. The ``OpenBody`` tells the balancer when the body
ends, and whether it broke. Responses of requests are covered too, because they wrap urllib3's.
"""

from collections.abc import Callable, Generator
from threading import get_ident
from typing import Any, cast

from urllib3 import HTTPResponse

from waypost._calls.open_body import OpenBody


def is_open(response: object) -> bool:
    """Return True if a part of the response body has yet to be received."""
    return type(response) is HTTPResponse and not response.isclosed()


def follow(response: HTTPResponse, body: OpenBody) -> None:
    """Make a response report its reads and its end to ``body``.

    urllib3 has no hook for this. Wrapping the methods of the object would create a reference cycle,
    which keeps a dropped response open, so this function changes the object's class instead.
    """
    response.__class__ = _FollowedResponse
    cast("_FollowedResponse", response).open_body = body


class _FollowedResponse(HTTPResponse):
    """A response that reports each read, and each way of closing it, to ``open_body``."""

    open_body: OpenBody
    _reading_thread: int | None = None
    """The id of the thread that is inside a read, or None."""

    def _read_and_report(self, read: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._reading_thread = get_ident()
        try:
            part = self.open_body.read(read, *arguments, **options)
        finally:
            self._reading_thread = None
        if self.isclosed():
            self.open_body.close()
        return part

    def _report_close(self) -> None:
        """Report that the response was closed, unless a read on this thread is closing it.

        urllib3 closes a broken response before it raises the error. Reporting that as an ordinary
        close would hide the failure, which the read itself reports.
        """
        if self._reading_thread != get_ident():
            self.open_body.close()

    def read(self, *arguments: Any, **options: Any) -> Any:
        return self._read_and_report(super().read, *arguments, **options)

    def read1(self, *arguments: Any, **options: Any) -> Any:
        return self._read_and_report(super().read1, *arguments, **options)

    def read_chunked(self, *arguments: Any, **options: Any) -> Generator[bytes]:
        chunks = super().read_chunked(*arguments, **options)
        while (chunk := self._read_and_report(next, chunks, None)) is not None:
            yield chunk

    def release_conn(self) -> None:
        self._report_close()
        super().release_conn()

    def shutdown(self) -> None:
        self._report_close()
        super().shutdown()

    def close(self) -> None:
        self._report_close()
        super().close()


for _method in ("read1", "shutdown"):  # Older versions lack these, and callers test for them.
    if not hasattr(HTTPResponse, _method):
        delattr(_FollowedResponse, _method)
