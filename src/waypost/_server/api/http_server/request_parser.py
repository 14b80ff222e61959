"""Parse the bytes of one connection into request heads and bodies.

Trailers are discarded, as RFC 9110, section 6.5.1, allows.
"""

from typing import Final, Protocol
from urllib.parse import unquote_to_bytes

from waypost._net.http.request_parser import BaseRequestParser, ProxyRequest
from waypost._server.api.http_server.request import RequestHead

_PERCENT: Final = ord("%")


class Receiver(Protocol):
    """The methods of ``HttpConnection`` that receive the parts of each request."""

    def head_received(self, head: RequestHead) -> None: ...

    def body_received(self, body: bytes) -> None: ...

    def message_ended(self) -> None: ...


class RequestParser(BaseRequestParser):
    """The parser of one connection. ``httptools`` calls the methods that start with ``on_``."""

    def __init__(self, receiver: Receiver) -> None:
        super().__init__()
        self._receiver = receiver
        self._headers: dict[str, str] = {}
        self.header_count = 0
        self._header_bytes = 0
        self._is_in_body = False
        self.unfinished_bytes = 0
        """The approximate size of the unfinished head, chunk header or trailers.

        The connection adds to it, and the parser resets it.
        """

    def forget_head(self) -> None:
        """Free the part of a head that has been parsed."""
        self._url = b""
        self._headers = {}
        self.header_count = 0
        self._header_bytes = 0

    def close(self) -> None:
        """Break the reference cycles with llhttp and the receiver."""
        del self._parser, self._receiver

    def on_message_begin(self) -> None:
        self.is_in_request = True
        self.unfinished_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._is_in_body:  # The parser also reports trailers through this callback.
            return

        self.header_count += 1
        self._header_bytes += len(name) + len(value)

        key = name.decode().lower()
        text = value.rstrip(b" \t").decode("latin-1")
        stored = self._headers.setdefault(key, text)
        if stored != text:  # Join the values of a repeated header (RFC 9110, section 5.3).
            separator = "; " if key == "cookie" else ", "
            self._headers[key] = f"{stored}{separator}{text}"

    def on_headers_complete(self) -> None:
        self.unfinished_bytes = 0
        if not self._parser.should_upgrade():
            self._is_in_body = True
            self._receiver.head_received(self._head())

    def on_body(self, body: bytes) -> None:
        self.unfinished_bytes = 0
        self._receiver.body_received(body)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._is_in_body = False
        self._parsed_count += 1
        self._receiver.message_ended()

    def _take_lines_without_upgrade(self) -> list[bytes]:
        headers = self._headers
        if headers.pop("upgrade", None) is None:  # The offer was in the trailers.
            raise ProxyRequest("This server is not a proxy.")
        self.forget_head()
        return [f"{name}: {value}".encode("latin-1") for name, value in headers.items()]

    def _head(self) -> RequestHead:
        url = self._url
        headers = self._headers
        parser = self._parser

        if not url.startswith(b"/") and url != b"*":
            host_at = url.find(b"//") + 2
            url = url[url.find(b"/", host_at) :]  # Strip "http://host".
        raw_path, _, query = url.partition(b"?")
        method = self.unknown_method or parser.get_method()
        self.unknown_method = b""
        decoded = unquote_to_bytes(raw_path) if _PERCENT in raw_path else raw_path

        has_body = headers.get("content-length", "0") != "0" or "transfer-encoding" in headers
        head = RequestHead(
            method.decode(),
            decoded.decode("utf-8", "replace"),
            raw_path,
            query,
            headers,
            self.header_count,
            self._header_bytes,
            has_body,
            parser.get_http_version(),
            parser.should_keep_alive(),
        )
        self.forget_head()
        return head
