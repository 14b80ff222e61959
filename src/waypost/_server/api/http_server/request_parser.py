"""Parse the bytes of one connection into request heads and bodies.

Trailers are discarded, as RFC 9110, section 6.5.1, allows.
"""

from typing import Final, Protocol
from urllib.parse import unquote_to_bytes

from waypost._net.http.request_parser import BaseRequestParser, ProxyRequest
from waypost._server.api.http_server.request import RequestHead

_PERCENT: Final = ord("%")


class Receiver(Protocol):
    """The methods of ``RequestReader`` that receive the parts of each request."""

    def head_received(self, head: RequestHead) -> None: ...

    def body_received(self, body: bytes) -> None: ...

    def message_ended(self) -> None: ...


class RequestParser(BaseRequestParser):
    """The parser of one connection. ``httptools`` calls the methods that start with ``on_``.

    The base class has the ``feed`` method, and these attributes that are also used here:

    - ``_parser`` is the ``httptools`` parser, and ``_url`` is the URL of the current request.
    - ``is_in_request`` and ``_parsed_count`` track where requests begin and end.
    - ``unknown_method`` is the request's real method, if ``httptools`` does not know that method
      and was given a substitute.

    A request that offers a protocol upgrade is parsed twice, because ``httptools`` would skip its
    body. The first pass delivers no head. The base class then rebuilds the request without the
    ``Upgrade`` header, and the second pass treats it as an ordinary request.
    """

    def __init__(self, receiver: Receiver) -> None:
        super().__init__()
        self._receiver = receiver
        self._headers: dict[str, str] = {}
        self.header_count = 0
        self._header_bytes = 0
        self._is_in_body = False
        self.unfinished_bytes = 0
        """The approximate size of the unfinished head, chunk header or trailers.

        The receiver adds to it, and the parser resets it.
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
        # Join the values of a repeated header (RFC 9110, section 5.3), unless they are identical.
        stored = self._headers.setdefault(key, text)
        if stored != text:
            separator = "; " if key == "cookie" else ", "
            self._headers[key] = f"{stored}{separator}{text}"

    def on_headers_complete(self) -> None:
        self.unfinished_bytes = 0
        if self._parser.should_upgrade():
            return  # The head is delivered in the second pass, without the offer.
        self._is_in_body = True
        self._receiver.head_received(self._take_head())

    def on_body(self, body: bytes) -> None:
        self.unfinished_bytes = 0
        self._receiver.body_received(body)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._is_in_body = False
        self._parsed_count += 1
        self._receiver.message_ended()

    def _take_lines_without_upgrade(self) -> list[bytes]:
        """Return the header lines for the second pass over a request that offers an upgrade."""
        headers = self._headers
        upgrade_header = headers.pop("upgrade", None)
        if upgrade_header is None:
            # The offer came in the trailers, so the head has been delivered and cannot be parsed
            # again. Refuse the request like CONNECT, the other attempt to switch protocols.
            raise ProxyRequest("This server is not a proxy.")
        self.forget_head()
        return [f"{name}: {value}".encode("latin-1") for name, value in headers.items()]

    def _take_head(self) -> RequestHead:
        """Return the head that has been parsed, and prepare for the next one."""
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
