"""Parse the bytes of one connection into request heads and bodies.

The parser is ``httptools``, which wraps llhttp, the strict parser from Node.js. This module adds
the requests that llhttp cannot parse: those with an unknown method, and those that offer an
upgrade. Trailers are discarded, as RFC 9110, section 6.5.1, allows.
"""

import re
from typing import Final, Protocol
from urllib.parse import unquote_to_bytes

import httptools

from waypost._server.api.http_server.request import RequestHead

_PERCENT: Final = ord("%")
_UNKNOWN_METHOD: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) /")


class MalformedRequest(Exception):
    """The input is not valid HTTP/1.1."""


class ProxyRequest(Exception):
    """The client has sent CONNECT."""


class Receiver(Protocol):
    """The methods of ``HttpConnection`` that receive the parts of each request."""

    def head_received(self, head: RequestHead) -> None: ...

    def body_received(self, body: bytes) -> None: ...

    def message_ended(self) -> None: ...


class RequestParser:
    """The parser of one connection. ``httptools`` calls the methods that start with ``on_``."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._parser = httptools.HttpRequestParser(self)
        self._url = b""
        self._headers: dict[str, str] = {}
        self.header_count = self._header_bytes = 0
        self.unknown_method = b""
        """The request's original method, if llhttp does not support it."""
        self.unfinished_bytes = 0
        """The approximate size of the unfinished head, chunk header or trailers.

        The receiver adds to it, and the parser resets it.
        """
        self.is_in_request = self._is_in_body = self._replays = False
        self._parsed_count = 0
        """The number of requests that llhttp has finished."""

    def feed(self, data: bytes) -> bytes | None:
        """Parse input. Return the input to feed instead if llhttp needs it in another form.

        Raises:
            MalformedRequest: The input is invalid. The requests before it have been received.
            ProxyRequest: The input has a CONNECT request.
        """
        was_in_request, parsed_count = self.is_in_request, self._parsed_count
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            return self._without_upgrade() + data[upgrade.args[0] :]
        except httptools.HttpParserError as error:
            # The parser doesn't report the position, so only the start of the data can be retried.
            is_at_start = not was_in_request and self._parsed_count == parsed_count
            is_method = isinstance(error, httptools.HttpParserInvalidMethodError)
            if not (is_method and is_at_start and (found := _UNKNOWN_METHOD.match(data))):
                raise MalformedRequest(f"The request is not valid HTTP/1.1 ({error}).") from None
            self.unknown_method = found[1]
            self._parser = httptools.HttpRequestParser(self)
            return b"PATCH" + data[found.end(1) :]
        return None

    def forget_head(self) -> None:
        """Free the part of a head that has been parsed."""
        self._url, self._headers = b"", {}
        self.header_count = self._header_bytes = 0

    def close(self) -> None:
        """Break the reference cycles with llhttp and the receiver."""
        del self._parser, self._receiver

    def on_message_begin(self) -> None:
        self.is_in_request, self.unfinished_bytes = True, 0

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._is_in_body:  # The parser also reports trailers through this callback.
            self.header_count += 1
            self._header_bytes += len(name) + len(value)
            key, text = name.decode().lower(), value.rstrip(b" \t").decode("latin-1")
            if self._headers.setdefault(key, text) != text:  # RFC 9110, section 5.3
                self._headers[key] += f"; {text}" if key == "cookie" else f", {text}"

    def on_headers_complete(self) -> None:
        self.unfinished_bytes = 0
        if self._parser.should_upgrade():
            self._replays = True
        else:
            self._is_in_body = True
            self._receiver.head_received(self._head())

    def on_body(self, body: bytes) -> None:
        self.unfinished_bytes = 0
        self._receiver.body_received(body)

    def on_message_complete(self) -> None:
        self.is_in_request = self._is_in_body = False
        self._parsed_count += 1
        self._receiver.message_ended()

    def _without_upgrade(self) -> bytes:
        """Return the current head without its ``Upgrade`` header, and prepare to parse it again.

        Java's HTTP client offers an upgrade to HTTP/2 in its first requests. The parser skips the
        body of any upgrade request, so the body would otherwise be lost.
        """
        if not self._replays or self._parser.get_method() == b"CONNECT":
            raise ProxyRequest("This server is not a proxy.")
        self._replays = False
        target = self._parser.get_method() + b" " + self._url
        head = [target + b" HTTP/" + self._parser.get_http_version().encode()]
        del self._headers["upgrade"]
        head += [f"{name}: {value}".encode("latin-1") for name, value in self._headers.items()]
        self.forget_head()
        self._parser = httptools.HttpRequestParser(self)
        return b"\r\n".join(head) + b"\r\n\r\n"

    def _head(self) -> RequestHead:
        url, headers, parser = self._url, self._headers, self._parser
        if not url.startswith(b"/") and url != b"*":
            url = url[url.find(b"/", url.find(b"//") + 2) :]  # Strip "http://host".
        raw_path, _, query = url.partition(b"?")
        method, self.unknown_method = self.unknown_method or parser.get_method(), b""
        decoded = unquote_to_bytes(raw_path) if _PERCENT in raw_path else raw_path
        head = RequestHead(
            method.decode(),
            decoded.decode("utf-8", "replace"),
            raw_path,
            query,
            headers,
            self.header_count,
            self._header_bytes,
            headers.get("content-length", "0") != "0" or "transfer-encoding" in headers,
            parser.get_http_version(),
            parser.should_keep_alive(),
        )
        self.forget_head()
        return head
