"""Keeps a web page on one version, while several versions of its service get calls.

1. Each page load draws a version. Its response sets a cookie, which the page's requests follow.
2. If a version lacks a script, a style, a font or an image, the proxy asks another version.
3. A rollout counts a page load as one call, which the page's other requests can only fail.

The cookie holds all of the state, so the requests of a page may pass through different proxies. It
names its service, because several services can share a host. It can select only a version that gets
calls anyway, and its service never receives it.

A page load is the request for a page together with the requests that follow its cookie. To draw a
version is to let the balancer choose one. A cookie's value is "TAG.ID", with a hash of the version
and the id of the load. The cookie of a redirect adds ".COUNT", the redirects so far.

Sources: W3C Fetch Metadata Request Headers, RFC 6265 (cookies) and RFC 9111 (caching).
"""

from secrets import token_hex
from typing import Final, Literal, NamedTuple
from zlib import crc32

from waypost._net.http.stream import Request, Response
from waypost._protocol.calls.call_target import PAGE_HEADER
from waypost._protocol.reports.tally import PagePart

COOKIE_PREFIX: Final = b"waypost-"
_PAGE_COOKIE_S: Final = 3_600
"""How long a page follows its version. That covers a release, and the cookie then disappears."""
_REDIRECT_COOKIE_S: Final = 10
"""How long a navigation follows the version that has redirected it. A browser follows at once."""
_LOOP_REDIRECTS: Final = 8
"""The number of redirects in a row that fails a page load, after which the browser draws again.

A login takes about half as many. Browsers give up after 20, so the same navigation can still reach
a version that works.
"""
_LOAD_ID_BYTES: Final = 8
"""The random bytes that identify a page load, which are enough to prevent collisions."""

Purpose = Literal["page", "dependent page", "code", "image", "other"]
"""The use that a browser makes of a response.

A dependent page, such as a frame or the result of a form, belongs to the page that has requested
it. Code is a script, a style or a font.
"""
_PURPOSES: Final[dict[bytes, Purpose]] = {
    b"document": "page",
    b"frame": "dependent page",
    b"iframe": "dependent page",
    b"script": "code",
    b"worker": "code",
    b"sharedworker": "code",
    b"style": "code",
    b"font": "code",
    b"image": "image",
}
"""The purposes by the value of ``Sec-Fetch-Dest``."""
_CODE_SUFFIXES: Final = b".js", b".mjs", b".css", b".woff2", b".woff", b".ttf", b".otf"
_IMAGE_SUFFIXES: Final = b".avif", b".gif", b".ico", b".jpeg", b".jpg", b".png", b".svg", b".webp"
_REDIRECTS: Final = 301, 302, 303, 307, 308
_SHARED_CACHE_HEADERS: Final = frozenset((
    b"cdn-cache-control", b"cloudflare-cdn-cache-control", b"surrogate-control", b"x-accel-expires",
))  # fmt: skip
"""The headers that override ``Cache-Control`` in a CDN or in nginx."""
_PAGE_HEADER: Final = PAGE_HEADER.encode()


class _Load(NamedTuple):
    """A page load, as a cookie describes it."""

    version: str
    id: bytes
    """A random value, or b"" if the load has already failed."""
    redirects: int
    """The number of redirects in a row that have led to this request."""


def remove_page_header(request: Request) -> None:
    """Remove a caller's own mark, which would hide its request from the providers' comparison."""
    if _PAGE_HEADER in request.by_name:
        request.remove((_PAGE_HEADER,))


def take_cookies(request: Request, service: str) -> dict[bytes, bytes]:
    """Remove the proxy's cookies for a service from a request, and return them by name."""
    names = _cookie_names(service)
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


def purpose_of(request: Request) -> Purpose:
    """Return the purpose of a browser's request, or "other" for any other client's."""
    destination = request.by_name.get(b"sec-fetch-dest", b"empty")
    if destination == b"empty":
        purpose = _guess_purpose(request)
    else:
        purpose = _PURPOSES.get(destination, "other")

    is_get = request.method == b"GET"
    if purpose == "page":
        # A prefetch must not move the page that is still open to another version.
        return "page" if is_get and not _is_prefetch(request) else "dependent page"
    return purpose if is_get or purpose == "dependent page" else "other"


def _guess_purpose(request: Request) -> Purpose:
    """Derive the purpose from older headers and the path.

    Browsers send ``Sec-Fetch-Dest`` only over HTTPS and to localhost. In Chromium, it is ``empty``
    for a prefetch, and for every request that a service worker passes on.
    """
    fields = request.by_name
    if not fields.get(b"user-agent", b"").startswith(b"Mozilla/"):
        return "other"

    accepted = fields.get(b"accept", b"")
    # A script that fetches HTML accepts it too, but only a navigation offers an upgrade to HTTPS.
    is_like_page = accepted.startswith(b"text/html") and b"upgrade-insecure-requests" in fields
    if is_like_page and not _is_prefetch(request):  # A prefetch of any file has these headers.
        return "page"

    path = request.target.partition(b"?")[0].lower()
    if accepted.startswith(b"image/") or path.endswith(_IMAGE_SUFFIXES):
        return "image"
    if accepted.startswith(b"text/css") or path.endswith(_CODE_SUFFIXES):
        return "code"
    return "page" if is_like_page else "other"


def _is_prefetch(request: Request) -> bool:
    return b"sec-purpose" in request.by_name


class PageRequest:
    """The place of one request in a browser's page.

    Attributes:
        version: The version that the request follows, or None if the balancer draws one.
        has_asked_other: Whether a version lacks the file, and the request has gone to another.
    """

    def __init__(
        self,
        request: Request,
        purpose: Purpose,
        service: str,
        cookies: dict[bytes, bytes],
        versions: frozenset[str],
        *,
        has_key: bool,
    ) -> None:
        """Find the page load that a request follows, and prepare the request for its instance.

        ``versions`` are those that share the calls, and are empty if one version gets them all. An
        affinity key replaces the cookies, because it selects the instance with the visitor's state.
        """
        self._purpose = purpose
        self._cookies = cookies
        self._has_choice = bool(versions)
        """Whether several versions get calls."""
        self._uses_cookies = not has_key
        self._page_cookie, self._redirect_cookie = _cookie_names(service)
        self._is_navigation = purpose in ("page", "dependent page")
        self._is_file = purpose in ("code", "image")
        self._was_redirected = self._is_navigation and self._redirect_cookie in cookies
        self.has_asked_other = False

        self._load: _Load | None = None
        """The page load that the request belongs to, or None if it follows no cookie."""
        if self._uses_cookies and self._was_redirected:
            self._load = _load_in(cookies[self._redirect_cookie], versions)
        elif self._uses_cookies and purpose != "page":
            self._load = _load_in(cookies.get(self._page_cookie, b""), versions)
        self.version = None if self._load is None else self._load.version
        self._redirects = 0 if self._load is None else self._load.redirects
        self._may_redirect = self._redirects + 1 < _LOOP_REDIRECTS
        """Whether one more redirect stays below ``_LOOP_REDIRECTS``."""

        if self._has_choice:
            self._prepare(request)

    def _prepare(self, request: Request) -> None:
        """Remove the conditions that another version could confirm, and mark a part of a page."""
        # The browser's copy may be from another version, which a status of 304 would confirm. Two
        # builds of a page often have the same size and time, from which servers derive the ETag.
        if self._is_navigation and request.method == b"GET":
            request.remove((b"if-modified-since", b"if-none-match"))
        elif self._purpose == "code":
            request.remove((b"if-modified-since",))

        if self._load is not None or self._is_file:
            request.set(_PAGE_HEADER, b"1")

    def part_for(self, version: str) -> PagePart | None:
        """Return how an attempt on a version counts, or None if it is a call of its own."""
        if self._load is not None and self._load.version == version and not self.has_asked_other:
            is_image = self._purpose == "image"
            return PagePart(self._load.id, may_be_missing=is_image, may_redirect=self._may_redirect)
        if self._load is not None or self.has_asked_other:
            return PagePart()  # The request has left its page's version, so a rollout ignores it.
        return None

    def is_lacking(self, response: Response) -> bool:
        """Return True if a response shows that its version lacks the requested file."""
        # The server of a single-page application responds to any unknown path with the page.
        is_substitute = response.status == 200 and _is_html(response)
        return self._is_file and (response.status == 404 or is_substitute)

    def mark(self, response: Response, version: str) -> None:
        """Prepare a version's response for the browser."""
        if self.is_lacking(response):  # The file may exist after a release or a rollback.
            _forbid_caching(response)
        elif not self._has_choice:
            self._expire_cookies(response)
        elif self._is_navigation and response.status in _REDIRECTS:
            self._mark_redirect(response, version)
        elif self._is_navigation:
            self._end_redirects(response)
            if _is_html(response):
                self._mark_page(response, version)

    def _expire_cookies(self, response: Response) -> None:
        """Keep a new page from following an earlier page's version, which a rollback may start."""
        if self._purpose == "page":
            for name in self._cookies:
                _set_cookie(response, name, b"", 0)

    def _mark_redirect(self, response: Response, version: str) -> None:
        """Keep the next navigation on this version, because no other may have its target."""
        _forbid_caching(response)
        if not self._may_redirect:
            self._end_redirects(response)
        elif self._uses_cookies:
            value = b"%s.%d" % (self._cookie_value(response, version), self._redirects + 1)
            _set_cookie(response, self._redirect_cookie, value, _REDIRECT_COOKIE_S)

    def _end_redirects(self, response: Response) -> None:
        """Let the next page load draw a version again."""
        if self._was_redirected:
            _set_cookie(response, self._redirect_cookie, b"", 0)

    def _mark_page(self, response: Response, version: str) -> None:
        """Set the cookie. A cached page would be shown again without it."""
        _forbid_caching(response)
        if self._uses_cookies:
            value = self._cookie_value(response, version)
            _set_cookie(response, self._page_cookie, value, _PAGE_COOKIE_S)

    def _cookie_value(self, response: Response, version: str) -> bytes:
        """Return the value that continues the current page load, or that begins a new one."""
        if self._load is not None and self._load.version == version:
            load_id = self._load.id
        elif response.status >= 400:
            load_id = b""  # The load has failed, so its other requests cannot fail it again.
        else:
            load_id = token_hex(_LOAD_ID_BYTES).encode()
        return _tag(version) + b"." + load_id


def _tag(name: str) -> bytes:
    """Return a short form of any name, which is valid in a cookie."""
    return b"%08x" % crc32(name.encode())


def _cookie_names(service: str) -> tuple[bytes, bytes]:
    """Return the names of the cookies that a page and a redirect set."""
    name = COOKIE_PREFIX + _tag(service)
    return name, name + b"-next"


def _load_in(cookie: bytes, versions: frozenset[str]) -> _Load | None:
    """Parse a cookie. Return None if it names none of the versions that share the calls."""
    tag, _, rest = cookie.partition(b".")
    load_id, _, count = rest.partition(b".")
    is_valid_count = len(count) <= 2 and count.isdigit()  # A client can send any value.
    redirects = int(count) if is_valid_count else 0

    for version in versions:
        if _tag(version) == tag:
            return _Load(version, load_id[: 2 * _LOAD_ID_BYTES], redirects)
    return None


def _is_html(response: Response) -> bool:
    return response.content_type.lower().startswith(("text/html", "application/xhtml+xml"))


def _forbid_caching(response: Response) -> None:
    response.remove(_SHARED_CACHE_HEADERS)
    response.set(b"Cache-Control", b"no-store")


def _set_cookie(response: Response, name: bytes, value: bytes, seconds: int) -> None:
    cookie = b"%s=%s; Path=/; Max-Age=%d; HttpOnly; SameSite=Lax" % (name, value, seconds)
    response.headers.append((b"Set-Cookie", cookie))  # ``set`` would remove the program's cookies.
