"""The base of the request parsers of the server and the proxy.

The parser is ``httptools``, which wraps llhttp, the strict parser from Node.js. This module adds
the requests that llhttp cannot parse: those with an unknown method, and those that offer an
upgrade.
"""

import re
from abc import ABC, abstractmethod
from typing import Final

import httptools

# The start of a request line. The group is the method, which can be any token (RFC 9110).
_UNKNOWN_METHOD: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) /")


class MalformedRequest(Exception):
    """The input is not valid HTTP/1.1."""


class ProxyRequest(Exception):
    """The client has sent CONNECT."""


def _is_about_method(error: httptools.HttpParserError) -> bool:
    if isinstance(error, httptools.HttpParserInvalidMethodError):
        return True
    # The methods of RTSP, such as FLUSH, raise no HttpParserInvalidMethodError.
    return str(error).startswith("Invalid method for")


class BaseRequestParser(ABC):
    """The parser of one connection. ``httptools`` calls the methods that start with ``on_``."""

    def __init__(self) -> None:
        self._parser = httptools.HttpRequestParser(self)
        self._url = b""
        self.unknown_method = b""  # The request's original method, if llhttp does not support it.
        self.is_in_request = False

        # The number of requests that llhttp has finished, which a subclass counts.
        self._parsed_count = 0

    def feed(self, data: bytes) -> bytes | None:
        """Parse input. Return the input to feed instead if llhttp needs it in another form.

        Raises:
            MalformedRequest: The input is invalid. The requests before it have been received.
            ProxyRequest: The input has a CONNECT request.
        """
        was_in_request = self.is_in_request
        parsed_count = self._parsed_count
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            head_end = upgrade.args[0]
            return self._after_upgrade_request(data[head_end:])
        except httptools.HttpParserError as error:
            # The parser doesn't report the position, so only the start of the data can be retried.
            is_at_start = not was_in_request and self._parsed_count == parsed_count
            match = _UNKNOWN_METHOD.match(data)
            if not (match and is_at_start and _is_about_method(error)):
                raise MalformedRequest(f"The request is not valid HTTP/1.1 ({error}).") from None

            # Parse the request again, with a method that llhttp knows.
            self.unknown_method = match.group(1)
            self._url = b""
            self._parser = httptools.HttpRequestParser(self)
            return b"PATCH" + data.removeprefix(self.unknown_method)
        return None

    def on_message_begin(self) -> None:
        self.is_in_request = True

    def on_url(self, url: bytes) -> None:
        self._url += url

    @abstractmethod
    def _take_lines_without_upgrade(self) -> list[bytes]:
        """Return the header lines other than ``Upgrade``, and forget the current head."""

    def _after_upgrade_request(self, rest: bytes) -> bytes | None:
        """Return the input without the offer, and prepare to parse its head again.

        Java's HTTP client offers an upgrade to HTTP/2 in its first requests. The parser skips the
        body of any upgrade request, so the body would otherwise be lost.
        """
        method = self._parser.get_method()
        version = self._parser.get_http_version()
        if method == b"CONNECT":
            raise ProxyRequest("This server is not a proxy.")

        first = b"%s %s HTTP/%s" % (method, self._url, version.encode())
        self._parser = httptools.HttpRequestParser(self)
        return b"\r\n".join((first, *self._take_lines_without_upgrade(), b"", rest))
