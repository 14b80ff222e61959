"""Validate and read the head, query parameters and body of an HTTP request.

Input that is too large, too slow, malformed or unknown is rejected with an error that names the
field and the limit. A client that sends its body slowly holds a task for at most
``BODY_TIMEOUT_S``.
"""

import asyncio
import re
from collections.abc import Collection, Mapping
from typing import Final, cast
from urllib.parse import parse_qsl

from waypost._base.protocol.calls.call_target import PROBE_HEADER
from waypost._base.protocol.durations import parse_duration
from waypost._server.api.http_server.errors import (
    BodyTooLarge,
    BodyTooSlow,
    CrossSite,
    HeadTooLarge,
    UrlTooLong,
)
from waypost._server.api.http_server.request import Request, RequestHead
from waypost.errors import Invalid, did_you_mean, none_of
from waypost.model._limits import BODY_BYTES_MAX, HEAD_BYTES_MAX, HEADER_FIELDS_MAX, URL_BYTES_MAX

# The timeout for receiving a complete request body. The timeout prevents a slow client from
# occupying a task indefinitely. A body of the maximum size still arrives in time at 1 Mbit/s.
BODY_TIMEOUT_S: Final = 10.0

# These headers show that a request came from a proxy, a browser, a call by name or a probe. Calls
# by name and probes go to the address and the Host that some client has registered, so they may
# reach this node from its own machine on that client's behalf.
_RELAYED: Final = frozenset(
    ("forwarded", "x-forwarded-for", "via", "origin", "waypost-service", PROBE_HEADER)
)

_PERCENT: Final = ord("%")
_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_NUMBER = re.compile(r"[0-9]{1,18}")


def check_head(head: RequestHead) -> None:
    """Reject a request whose URL or headers are malformed or too large."""
    if head.is_ordinary:
        return

    path = head.raw_path
    query = head.query_string
    if len(path) + len(query) > URL_BYTES_MAX:
        raise UrlTooLong(
            f"The URL has {len(path) + len(query)} bytes, but the limit is {URL_BYTES_MAX}.",
            field="url",
        )

    is_path_broken = _PERCENT in path and _BROKEN_ESCAPE.search(path)
    is_query_broken = query and _BROKEN_ESCAPE.search(query)
    if is_path_broken or is_query_broken:
        raise Invalid(
            "The URL contains a '%' that is not followed by two hexadecimal digits. Encode a "
            "literal '%' as %25.",
            field="url",
        )
    if "\ufffd" in head.path:
        raise Invalid("The URL path is not valid UTF-8 after percent-decoding.", field="url")

    if head.header_count > HEADER_FIELDS_MAX:
        raise HeadTooLarge(
            f"The request has {head.header_count} headers, but the limit is {HEADER_FIELDS_MAX}.",
            field="headers",
        )
    if head.header_bytes > HEAD_BYTES_MAX:
        raise HeadTooLarge(
            f"The request headers have {head.header_bytes} bytes, but the limit is "
            f"{HEAD_BYTES_MAX}.",
            field="headers",
        )


def sender_of(client: str, headers: Mapping[str, str]) -> str:
    """Return the ``client`` address, or "" if the headers show that the request was relayed."""
    return client if _RELAYED.isdisjoint(headers) else ""


def check_origin(headers: Mapping[str, str]) -> None:
    """Reject a write request that a browser sent on behalf of a page from another origin.

    A registry on a loopback address requires no token, and browsers send simple POST requests
    without a preflight. Without this check, any web page could write to the registry.

    The check uses the ``Sec-Fetch-Site`` header if present, because that header also works behind a
    proxy that rewrites the host. Otherwise, it uses ``Origin`` (Fetch standard, section 3.1; W3C
    Fetch Metadata, section 2.4).
    """
    if "origin" not in headers and "sec-fetch-site" not in headers:
        return

    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if site is not None:
        is_own = site in ("same-origin", "none")
    else:
        is_own = origin is not None and origin.partition("://")[2] == headers.get("host")

    if not is_own:
        site_name = repr(origin[:100]) if origin else "another site"
        raise CrossSite(
            f"A page from {site_name} may not modify this registry, "
            "because cross-origin writes are not allowed.",
            field="origin",
        )


async def read_body(request: Request, limit: int = BODY_BYTES_MAX) -> bytes:
    """Read the whole request body. Raise ``ClientGone`` if the client disconnects first."""
    if request.body is not None:
        return request.body

    length = request.headers.get("content-length", "0")
    if _NUMBER.fullmatch(length) and int(length) > limit:
        raise _too_large(int(length), limit)

    parts: list[bytes] = []
    size = 0
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while part := await request.read_chunk():
                size += len(part)
                if size > limit:
                    raise _too_large(size, limit)
                parts.append(part)
    except TimeoutError:
        raise BodyTooSlow(
            f"The request body was incomplete after {BODY_TIMEOUT_S:g} s. Only {size} bytes were "
            "received.",
            field="body",
        ) from None

    request.body = b"".join(parts)
    return request.body


def query_pairs(query: bytes) -> list[tuple[str, str]]:
    """Parse a query string into decoded name-value pairs, preserving their order."""
    try:
        return parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise Invalid(
            "The URL query is not valid UTF-8 after percent-decoding.", field="url"
        ) from None


class Parameters:
    """The query parameters of a request. Unknown names are rejected on construction."""

    __slots__ = ("_values",)

    def __init__(self, query: bytes, known: Collection[str]) -> None:
        self._values: dict[str, list[str]] = {}
        if not query:
            return

        for name, value in query_pairs(query):
            is_known = name in known or (name.startswith("meta.") and "meta.*" in known)
            if not is_known:
                raise Invalid(
                    f"Unknown parameter {name[:80]!r}. The valid parameters are: {listed(known)}."
                    + did_you_mean(name, known),
                    field=name[:80],
                )
            self._values.setdefault(name, []).append(value)

    def all(self, name: str) -> list[str]:
        return self._values.get(name, [])

    def one(self, name: str, default: str = "") -> str:
        """Return the value of a parameter. Raise ``Invalid`` if it appears more than once."""
        values = self._values.get(name)
        if values is None:
            return default
        if len(values) > 1:
            raise Invalid(
                f"The parameter {name!r} appears {len(values)} times. Pass it only once.",
                field=name,
            )
        return values[0]

    def choice[T](self, name: str, choices: Collection[T], default: T) -> T:
        """Return the value of a parameter, which must be one of ``choices``."""
        value = self.one(name, cast("str", default))
        if value not in choices:
            raise Invalid(
                f"The parameter {name!r} is invalid. {none_of(value, map(str, choices))}",
                field=name,
            )
        return cast("T", value)

    def number(self, name: str, default: int = 0) -> int:
        return read_number(name, self.one(name)) if name in self._values else default

    def duration_ms(self, name: str, default: int) -> int:
        value = self.one(name)
        if name not in self._values:
            return default
        try:
            return round(parse_duration(value) * 1000)
        except ValueError as error:
            raise Invalid(f"The parameter {name!r} is invalid. {error}", field=name) from None

    def pairs(self, prefix: str) -> dict[str, str]:
        """Return the parameters whose names start with ``prefix``, with the prefix removed."""
        return {
            name.removeprefix(prefix): self.one(name)
            for name in self._values
            if name.startswith(prefix)
        }


def read_number(name: str, text: str) -> int:
    """Parse a non-negative integer. ``name`` is the field to report in the error."""
    if not _NUMBER.fullmatch(text):
        raise Invalid(
            f"The value of {name!r} must be a non-negative integer of at most 18 digits, not "
            f"{text[:80]!r}.",
            field=name,
        )
    return int(text)


def _too_large(size: int, limit: int) -> BodyTooLarge:
    return BodyTooLarge(
        f"The request body has {size} bytes, but the limit is {limit}. Split it into several "
        "requests.",
        field="body",
    )


def listed(names: Collection[object]) -> str:
    """Join names with commas for an error message, or return "none" if there are no names."""
    return ", ".join(map(str, names)) or "none"
