"""A view of a request that is the same for every client library, to compute an affinity key."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from waypost._balance.affinity import AffinityKey
from waypost._protocol.calls.baggage import BAGGAGE_HEADER


class CallRequest(msgspec.Struct, frozen=True):
    """A request to a service, as the ``key`` function of a ``Balancer`` receives it.

    Attributes:
        method: The HTTP method. It is "POST" for gRPC.
        path: The path without the query, such as "/carts/7" or "/shop.Orders/Get".
        query: The query without the question mark, or "".
        headers: The headers or the gRPC metadata, with lowercase names.
        body: The body as bytes, or the gRPC request message. It is None for a streamed body.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    body: Any


KeyFunction = Callable[[CallRequest], AffinityKey | None]
HeaderItems = Iterable[tuple[str | bytes, str | bytes]]
_BAGGAGE_NAMES: Final = frozenset((BAGGAGE_HEADER, BAGGAGE_HEADER.encode()))


def values_in(headers: HeaderItems, name: str) -> list[str]:
    """Return the values of all headers with a lowercase name."""
    size = len(name)  # The length is faster to compare.
    return [text_of(v) for k, v in headers if len(k) == size and text_of(k).lower() == name]


def key_in(headers: HeaderItems, source: str) -> str | None:
    """Return the value of "header:NAME" or "cookie:NAME", or None if the request lacks it."""
    kind, _, name = source.partition(":")
    if kind == "header":
        return next(iter(values_in(headers, name.lower())), None)
    cookies = (each.partition("=") for each in ";".join(values_in(headers, "cookie")).split(";"))
    # Only some libraries put quotes around a value.
    return next((value.strip(' "') for key, _, value in cookies if key.strip() == name), None)


def baggage_in(headers: HeaderItems) -> str:
    """Return the joined values of all ``baggage`` headers, or ""."""
    baggage = ""
    for name, value in headers:
        if len(name) == 7 and name.lower() in _BAGGAGE_NAMES:  # The length is faster to compare.
            baggage += f",{text_of(value)}"
    return baggage[1:]


def with_baggage(headers: Iterable[tuple[Any, Any]], baggage: str) -> list[tuple[Any, Any]]:
    """Return the headers with another ``baggage`` header, or without one if it is empty."""
    others = [(name, value) for name, value in headers if name.lower() not in _BAGGAGE_NAMES]
    return [*others, (BAGGAGE_HEADER, baggage)] if baggage else others


def text_of(value: object) -> str:
    """Convert a header's name or value, which a library may accept as bytes or as a number."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)


def bytes_of(body: object) -> bytes | None:
    """Return the bytes of an HTTP body, or None if reading the body would consume it."""
    if isinstance(body, str):
        return body.encode()
    return bytes(body or b"") if isinstance(body, bytes | bytearray | None) else None
