"""The cookies that keep the requests of a web page on one version. See ``pages``.

A cookie holds all of the state, so the requests of a page may pass through different proxies. The
proxy removes its cookies from a request, so the service never receives them.

A *tag* is a short hash of a name. The name of a cookie contains the tag of the service, because
several services can share a host. There are two cookies:

- A page sets ``waypost-SERVICE_TAG=VERSION_TAG.LOAD_ID``, where the id identifies the page load.
- A redirect sets ``waypost-SERVICE_TAG-next=VERSION_TAG.LOAD_ID.COUNT``, where the count is the
  number of redirects so far.

Source: RFC 6265.
"""

from secrets import token_hex
from typing import Final, NamedTuple
from zlib import crc32

from waypost._net.http.stream import Request, Response

COOKIE_PREFIX: Final = b"waypost-"
_LOAD_ID_BYTES: Final = 8
"""The random bytes that identify a page load, which are enough to prevent collisions."""
_LOAD_ID_CHARS: Final = 2 * _LOAD_ID_BYTES


class Load(NamedTuple):
    """A page load, as a cookie describes it."""

    version: str
    id: bytes
    """A random value, or b"" if the load has already failed or was not seen."""
    redirects: int
    """The number of redirects in a row that have led to this request."""


def _tag(name: str) -> bytes:
    """Return a short form of any name, which is valid in a cookie."""
    return b"%08x" % crc32(name.encode())


def cookie_names(service: str) -> tuple[bytes, bytes]:
    """Return the names of the cookies that a page and a redirect set."""
    name = COOKIE_PREFIX + _tag(service)
    return name, name + b"-next"


def new_load_id() -> bytes:
    return token_hex(_LOAD_ID_BYTES).encode()


def cookie_value(version: str, load_id: bytes) -> bytes:
    return _tag(version) + b"." + load_id


def load_in(cookie: bytes, versions: frozenset[str]) -> Load | None:
    """Parse a cookie. Return None if it names none of the versions that share the calls."""
    tag, _, rest = cookie.partition(b".")
    load_id, _, count = rest.partition(b".")
    is_valid_count = len(count) <= 2 and count.isdigit()  # A client can send any value.
    redirects = int(count) if is_valid_count else 0

    for version in versions:
        if _tag(version) == tag:
            return Load(version, load_id[:_LOAD_ID_CHARS], redirects)
    return None


def take_cookies(request: Request, service: str) -> dict[bytes, bytes]:
    """Remove the proxy's cookies for a service from a request, and return them by name."""
    names = cookie_names(service)
    taken: dict[bytes, bytes] = {}
    others: list[bytes] = []
    # HTTP/2 may have a field for each cookie, and ``by_name`` would join them with commas.
    fields = [value for name, value in request.headers if name.lower() == b"cookie"]
    for cookie in map(bytes.strip, b";".join(fields).split(b";")):
        name, _, value = cookie.partition(b"=")
        if name in names:
            taken[name] = value
        elif cookie:
            others.append(cookie)

    if taken:
        request.remove((b"cookie",))
        if others:
            request.set(b"Cookie", b"; ".join(others))
    return taken


def set_cookie(response: Response, name: bytes, value: bytes, seconds: int) -> None:
    cookie = b"%s=%s; Path=/; Max-Age=%d; HttpOnly; SameSite=Lax" % (name, value, seconds)
    response.headers.append((b"Set-Cookie", cookie))  # ``set`` would remove the program's cookies.


def expire_cookie(response: Response, name: bytes) -> None:
    set_cookie(response, name, value=b"", seconds=0)
