"""A view of a request that is the same for every client library, to compute an affinity key."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from waypost._client.balance.affinity import AffinityKey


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


def values_in(headers: HeaderItems, name: str) -> list[str]:
    """Return the values of all headers called ``name``, which must be given in lowercase."""
    size = len(name)  # The length is faster to compare.
    return [
        text_of(value)
        for key, value in headers
        if len(key) == size and text_of(key).lower() == name
    ]


def key_in(headers: HeaderItems, setting: str) -> str | None:
    """Return the value of "header:NAME" or "cookie:NAME", or None if the request lacks it."""
    kind, _, name = setting.partition(":")
    if kind == "header":
        values = values_in(headers, name.lower())
        return values[0] if values else None

    cookies = ";".join(values_in(headers, "cookie"))
    for cookie in cookies.split(";"):
        cookie_name, _, value = cookie.partition("=")
        if cookie_name.strip() == name:
            return value.strip(' "')  # Only some libraries put quotes around a value.
    return None


def text_of(value: object) -> str:
    """Convert a header's name or value, which a library may accept as bytes or as a number."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)


def bytes_of(body: object) -> bytes | None:
    """Return the bytes of an HTTP body, or None if reading the body would consume it."""
    if isinstance(body, str):
        return body.encode()
    if isinstance(body, bytes | bytearray):
        return bytes(body)
    return b"" if body is None else None
