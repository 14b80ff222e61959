"""Reading a request: its head, its parameters and its body, each within limits.

Nothing is taken on trust and nothing is ignored: what is too large, too slow, malformed or unknown
is refused with the field, the limit and the remedy.  A client that sends a byte a second holds a
task and a few bytes for ``BODY_TIMEOUT_S`` at most.
"""

import asyncio
import re
from collections.abc import Collection, Mapping
from itertools import chain
from typing import Final, TypeVar, cast
from urllib.parse import parse_qsl, urlsplit

from starlette.requests import Request
from starlette.types import Scope

from waypost._protocol.durations import parse_duration
from waypost._protocol.health_checks import PROBE_HEADER
from waypost._server.api.http_server.disconnects import ClientGone
from waypost._server.api.http_server.errors import (
    BodyTooLarge,
    BodyTooSlow,
    CrossSite,
    HeadTooLarge,
    UrlTooLong,
)
from waypost.errors import Invalid, did_you_mean, none_of

URL_BYTES_MAX: Final = 8192
HEAD_BYTES_MAX: Final = 32_768
BODY_BYTES_MAX: Final = 1 << 20
BODY_TIMEOUT_S: Final = 10.0

_RELAYED: Final = ("forwarded", "x-forwarded-for", "via", "origin", PROBE_HEADER)
"""Headers of requests that are sent on behalf of others: by a proxy, a browser, a health check."""
_OF_BROWSERS: Final = frozenset((b"origin", b"sec-fetch-site"))
_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_NUMBER = re.compile(r"[0-9]{1,18}")
_TYPE = TypeVar("_TYPE")


def check_head(scope: Scope) -> None:
    """Refuse what is wrong with a request before its path and its body are looked at."""
    path: bytes = scope["raw_path"]
    query: bytes = scope["query_string"]
    if len(path) + len(query) > URL_BYTES_MAX:
        raise UrlTooLong(
            f"url: {len(path) + len(query)} bytes, at most {URL_BYTES_MAX} are taken", field="url"
        )
    if _BROKEN_ESCAPE.search(path) or (query and _BROKEN_ESCAPE.search(query)):
        raise Invalid(
            "url: a '%' is not followed by two hexadecimal digits: write a literal one as %25",
            field="url",
        )
    if "\ufffd" in scope["path"]:
        raise Invalid("url: the path is not UTF-8 once it is percent-decoded", field="url")
    size = sum(map(len, chain.from_iterable(scope["headers"])))
    if size > HEAD_BYTES_MAX:
        raise HeadTooLarge(
            f"headers: {size} bytes, at most {HEAD_BYTES_MAX} are taken", field="headers"
        )


def sender_of(client: str, headers: Mapping[str, str]) -> str:
    """The address of whoever sends a request; empty if ``client`` sends it for somebody else."""
    return "" if any(name in headers for name in _RELAYED) else client


def check_origin(request: Request) -> None:
    """Refuse to change anything for a page of another site.

    A registry on the loopback address needs no token, so any page in a browser on the same machine
    could otherwise write to it: browsers send such a POST without asking first.  They say whose
    page it comes from: by ``Sec-Fetch-Site``, which also holds behind a proxy that changes the
    host, or else by ``Origin`` (Fetch standard, section 3.1; W3C Fetch Metadata, section 2.4).
    """
    if _OF_BROWSERS.isdisjoint(dict(request.scope["headers"])):
        return
    headers = request.headers
    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if site is not None:
        is_own = site in ("same-origin", "none")
    else:
        is_own = origin is None or urlsplit(origin).netloc == headers.get("host")
    if not is_own:
        raise CrossSite(
            f"origin: a page of {(origin or 'another site')[:100]!r} may not change what is "
            "registered here",
            field="origin",
        )


async def read_body(request: Request, limit: int = BODY_BYTES_MAX) -> bytes:
    """The whole body; raises ``ClientGone`` if it never comes to its end."""
    whole: bytes | None = request.scope.get("body")
    if whole is not None:
        return whole
    length = request.headers.get("content-length", "0")
    if _NUMBER.fullmatch(length) and int(length) > limit:
        raise _too_large(int(length), limit)
    parts: list[bytes] = []
    size = 0
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while True:
                message = await request.receive()
                if message["type"] == "http.disconnect":
                    raise ClientGone
                part: bytes = message.get("body", b"")
                size += len(part)
                if size > limit:
                    raise _too_large(size, limit)
                parts.append(part)
                if not message.get("more_body", False):
                    return b"".join(parts)
    except TimeoutError:
        raise BodyTooSlow(
            f"body: {size} bytes came within {BODY_TIMEOUT_S:g} s, and not the rest", field="body"
        ) from None


def query_pairs(query: bytes) -> list[tuple[str, str]]:
    """The names and values of a query, decoded, in their order."""
    try:
        return parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise Invalid(
            "url: the query is not UTF-8 once it is percent-decoded", field="url"
        ) from None


class Parameters:
    """The query parameters of a request, each known by name."""

    __slots__ = ("_values",)

    def __init__(self, query: bytes, known: Collection[str]) -> None:
        self._values: dict[str, list[str]] = {}
        for name, value in query_pairs(query):
            if name not in known and not (name.startswith("meta.") and "meta.*" in known):
                raise Invalid(
                    f"{name[:80]!r} is not a parameter here; known are: {listed(known)}"
                    + did_you_mean(name, known),
                    field=name[:80],
                )
            self._values.setdefault(name, []).append(value)

    def all(self, name: str) -> list[str]:
        """Every value given under ``name``."""
        return self._values.get(name, [])

    def one(self, name: str, default: str = "") -> str:
        """The value given under ``name``, which may be given once."""
        values = self._values.get(name)
        if values is None:
            return default
        if len(values) > 1:
            raise Invalid(f"{name}: given {len(values)} times, give it once", field=name)
        return values[0]

    def choice(self, name: str, choices: Collection[_TYPE], default: _TYPE) -> _TYPE:
        """The value given under ``name``, which must be one of ``choices``."""
        value = self.one(name, cast("str", default))
        if value not in choices:
            raise Invalid(f"{name}: {none_of(value, map(str, choices))}", field=name)
        return cast("_TYPE", value)

    def number(self, name: str, default: int = 0) -> int:
        """The whole number given under ``name``."""
        return read_number(name, self.one(name, str(default)))

    def duration_ms(self, name: str, default: int) -> int:
        """The duration given under ``name``, in milliseconds."""
        value = self.one(name)
        if name not in self._values:
            return default
        try:
            return round(parse_duration(value) * 1000)
        except ValueError as error:
            raise Invalid(f"{name}: {error}", field=name) from None

    def pairs(self, prefix: str) -> dict[str, str]:
        """What is given as ``prefix`` and a key, by key."""
        return {
            name.removeprefix(prefix): self.one(name)
            for name in self._values
            if name.startswith(prefix)
        }


def read_number(name: str, text: str) -> int:
    """A whole number, not negative."""
    if not _NUMBER.fullmatch(text):
        raise Invalid(f"{name}: {text[:80]!r} is not a whole number of up to 18 digits", field=name)
    return int(text)


def _too_large(size: int, limit: int) -> BodyTooLarge:
    return BodyTooLarge(
        f"body: {size} bytes, at most {limit} are taken: send several requests",
        field="body",
    )


def listed(names: Collection[object]) -> str:
    """Names for a message."""
    return ", ".join(map(str, names)) or "none"
