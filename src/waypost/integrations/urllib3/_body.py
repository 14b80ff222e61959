"""Connects a streamed urllib3 response to its ``OpenBody``. requests reads through it too."""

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
    open_body: OpenBody
    _reader: int | None = None
    """The thread that is reading. urllib3 closes a broken response before it raises the error."""

    def _follow(self, read: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._reader = get_ident()
        try:
            part = self.open_body.read(read, *arguments, **options)
        finally:
            self._reader = None
        if self.isclosed():
            self.open_body.close()
        return part

    def _close_body(self) -> None:
        if self._reader != get_ident():
            self.open_body.close()

    def read(self, *arguments: Any, **options: Any) -> Any:
        return self._follow(super().read, *arguments, **options)

    def read1(self, *arguments: Any, **options: Any) -> Any:
        return self._follow(super().read1, *arguments, **options)

    def read_chunked(self, *arguments: Any, **options: Any) -> Generator[bytes]:
        chunks = super().read_chunked(*arguments, **options)
        while (chunk := self._follow(next, chunks, None)) is not None:
            yield chunk

    def release_conn(self) -> None:
        self._close_body()
        super().release_conn()

    def shutdown(self) -> None:
        self._close_body()
        super().shutdown()

    def close(self) -> None:
        self._close_body()
        super().close()


for _method in ("read1", "shutdown"):  # Older versions lack these, and callers test for them.
    if not hasattr(HTTPResponse, _method):
        delattr(_FollowedResponse, _method)
