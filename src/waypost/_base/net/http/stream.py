"""The interface of a stream, and the messages that it carries.

Framing, keep-alive and the way to abort belong to the connection. A message therefore has no
hop-by-hop headers. A part can hold a whole message, so that forwarding a short one takes one call
and one write.
"""

import re
from collections.abc import Container, Iterable, Sequence
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from waypost._base.net.tunnel import TunnelEnd

# The limit on a head or on trailers. Go's server has this limit, and most have less.
HEAD_BYTES_MAX: Final = 1 << 20

# The limit on the number of headers or trailers. Most servers allow about 100.
FIELDS_MAX: Final = 1_024

# The first bytes from a client that speaks HTTP/2 (RFC 9113, section 3.4).
HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# The header of the frame with which an HTTP/2 server begins (RFC 9113, sections 3.4 and 4.1).
HTTP2_SETTINGS: Final = re.compile(rb"\x00..\x04\x00{5}", re.DOTALL)

Header = tuple[bytes, bytes]


class Head(msgspec.Struct, gc=False):
    """The start of a message. Change its headers only with ``set`` and ``remove``."""

    headers: list[Header]  # The end-to-end headers, in their original order and case.
    # The index of `headers` from `index_of`. A header that the Connection header names is
    # hop-by-hop, and is missing from `headers`. It stays in this index, so that a client cannot
    # hide a header from a check by naming it there.
    by_name: dict[bytes, bytes]

    def set(self, name: bytes, value: bytes) -> None:
        """Replace all headers that have this name with one header at the end."""
        if (key := name.lower()) in self.by_name:
            self.remove((key,))
        self.headers.append((name, value))
        self.by_name[key] = value

    def remove(self, names: Container[bytes]) -> None:
        """Remove the headers that have one of these lowercase names."""
        self.headers = without(self.headers, names)
        self.by_name = {key: value for key, value in self.by_name.items() if key not in names}


class Request(Head, gc=False):
    method: bytes
    target: bytes

    # The `Host`, or None if the request has none and its version of HTTP allows that.
    authority: bytes | None

    has_body: bool = False
    accepts_trailers: bool = False
    upgrade: bytes = b""  # The protocols to which the client offers to switch.


class Response(Head, gc=False):
    status: int
    reason: bytes = b""
    ends_upload: bool = False  # Whether the server may not read the rest of an incomplete request.
    upgrade: bytes = b""  # The protocol to which the status 101 switches.

    @property
    def is_interim(self) -> bool:
        return self.status < 200 and self.status != 101

    @property
    def content_type(self) -> str:
        return self.by_name.get(b"content-type", b"").decode("latin-1")


# Pyright would infer an invariant type parameter from the struct's ``__replace__``.
_H_co = TypeVar("_H_co", bound=Head, covariant=True)


class Part(msgspec.Struct, Generic[_H_co], frozen=True):  # noqa: UP046
    """The next part of a message. An interim response is a part that has only a head."""

    head: _H_co | None = None  # The message's head, if this is its first part.
    data: bytes = b""
    is_last: bool = False
    trailers: Sequence[Header] = ()


class StreamError(NamedTuple):
    """The reason why a stream has ended early.

    - ``closed``: The peer has left.
    - ``invalid``: The peer has sent an invalid message, whose fault is the detail.
    - ``broken``: The whole connection has failed, for the violation or the limit in the detail.
    - ``refused``: The server guarantees that it has not processed the request.
    - ``reset``: The peer has ended only this stream. The detail is the name of its error code.
    - ``too large``: The head exceeds the peer's limit, which is the detail. It was not sent.
    - ``silent``: The peer has stopped responding, for the time in the detail.
    - ``unreachable``: The peer's machine has stopped acknowledging packets.
    - ``withdrawn``: This side has ended the stream, for the reason in the detail.
    """

    kind: Literal[
        "closed", "invalid", "broken", "refused", "reset", "too large", "silent", "unreachable",
        "withdrawn",
    ]  # fmt: skip
    detail: str = ""


CLOSED: Final = StreamError("closed")
REFUSED: Final = StreamError("refused")


def error_of_loss(exc: Exception | None) -> StreamError:
    """Return the error for the streams of a connection that has ended with this exception."""
    return StreamError("unreachable") if isinstance(exc, TimeoutError) else CLOSED


class Receiver[In: Head](Protocol):
    """The callbacks of a stream. After a callback has reported its end, no other is called."""

    def on_part(self, part: Part[In]) -> None: ...

    def on_error(self, error: StreamError) -> None:
        """End the stream. A server can still respond to an invalid request during this call."""

    def on_writable(self) -> None:
        """Continue to send, because the stream may no longer be full."""

    def on_half_close(self) -> None:
        """Note that the peer has stopped sending after its message, and may have left."""


class Stream[Out: Head, In: Head](Protocol):
    """Sends one message and receives the other.

    A stream ends with the last parts of both messages, an error, ``abort`` or ``take_over``. The
    two directions are independent, so a response can end before its request. Only an open
    stream may be taken over. The other methods do nothing after the end.
    """

    receiver: Receiver[In]  # The code that gets a new stream sets this attribute first.

    @property
    def is_full(self) -> bool:
        """Whether the peer reads too slowly. ``send`` still accepts any part."""
        ...

    def send(self, part: Part[Out]) -> None: ...

    def set_reading(self, is_wanted: bool) -> None:
        """Pause or resume the parts from the peer. Those that were already read still arrive."""

    def half_close(self) -> None:
        """Pass on a half-close after the last part, if the version of HTTP has one."""

    def abort(self) -> None:
        """End the stream, so that the peer cannot take an incomplete message for a complete one.

        A response whose last part has been sent still reaches the peer.
        """

    def refuse(self) -> bool:
        """End a client's stream so that it may repeat its request, or return False for HTTP/1.1."""
        ...

    def take_over(self) -> TunnelEnd:
        """End the stream after the status 101, and return the tunnel's end that replaces it."""
        ...


ServerStream = Stream[Response, Request]  # A stream that a client has opened.
ClientStream = Stream[Request, Response]  # A stream to a server.


def index_of(headers: Iterable[Header]) -> dict[bytes, bytes]:
    """Return the values by lowercase name. Commas join those of a repeated name."""
    values: dict[bytes, list[bytes]] = {}
    for name, value in headers:
        values.setdefault(name.lower(), []).append(value)
    return {key: b",".join(repeats) for key, repeats in values.items()}


def without(headers: Iterable[Header], names: Container[bytes]) -> list[Header]:
    """Return the headers, except for those with one of these lowercase names."""
    return [header for header in headers if header[0].lower() not in names]
