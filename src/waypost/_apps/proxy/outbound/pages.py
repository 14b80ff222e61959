"""Keeps a web page on one version, while several versions of its service get calls.

1. The balancer picks a version for each new page load. The response sets a cookie, which sends the
   page's other requests to the same version.
2. If the response is a redirect, it sets a second, short-lived cookie instead, which keeps the
   browser's next request for a page on that version. It also counts the redirects, to end a loop.
3. Versions normally have different scripts, styles, fonts and images. If one lacks such a file, the
   proxy asks another version (``after_page_response``).
4. A rollout counts a page load as one call. The page's other requests do not count as calls, but
   their errors can make the page load fail.
5. A page from before the release or from a cache has no cookie. Its requests go to the old version,
   and a rollout does not count them. See ``own_pages``.
6. A cache would keep a canary's responses after its rejection, so it may store only the files.
7. All tabs share the cookie, so a request may follow it to a version that lacks its page's URLs.
   That is no fault of the version. Another version is asked if that runs nothing twice. Otherwise,
   later requests of that kind go to a version that has accepted one.
8. At any time, a version may confirm only its own copies in a browser's cache (``Validators``).

The ``Purpose`` of a request decides how it is treated:

    Purpose          Kind         Follows                                    Sets cookies
    page             navigation   the redirect's cookie                      yes
    dependent page   navigation   the redirect's cookie, or else the page's  yes
    code, image      file         the page's cookie                          no
    other                         the page's cookie                          no

The cookies hold all of the state, so the requests of a page may pass through different proxies.
They can select only a version that gets calls anyway, and the service never receives them. Their
names contain a tag, a short hash, of the service, because several services can share a host:

    waypost-SERVICE_TAG=VERSION_TAG.LOAD_ID                      the page's cookie
    waypost-SERVICE_TAG-next=VERSION_TAG.LOAD_ID.REDIRECTS       the redirect's cookie

Sources: RFC 6265 (cookies), RFC 9111 (caching), and W3C Fetch Metadata Request Headers.
"""

from secrets import token_hex
from typing import Final, Literal, NamedTuple
from zlib import crc32

from msgspec.structs import replace

from waypost._apps.proxy.forward import Attempt
from waypost._apps.proxy.outbound.own_pages import OwnPages, is_same_origin
from waypost._base.net.http.stream import Request, Response
from waypost._base.protocol.calls.call_target import PAGE_HEADER
from waypost._base.protocol.reports.statuses import status_of_http
from waypost._base.protocol.reports.tally import PagePart
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.attempt_end import AttemptEnd
from waypost._client.calls.call import BalancedCall
from waypost._client.calls.next_attempt import Step
from waypost._client.consumer.service import LiveService, StartedCall

COOKIE_PREFIX: Final = b"waypost-"

# The number of random bytes in a page load's id. Eight are enough to prevent collisions.
_LOAD_ID_BYTES: Final = 8

_LOAD_ID_CHARS: Final = 2 * _LOAD_ID_BYTES

# The use that a browser makes of a response. A dependent page, such as a frame or the result of a
# form, belongs to the page that has requested it. Code is any kind of script or module,
# WebAssembly, a style or a font.
Purpose = Literal["page", "dependent page", "code", "image", "other"]

_PURPOSES: Final[dict[bytes, Purpose]] = {
    b"document": "page",
    b"frame": "dependent page",
    b"iframe": "dependent page",
    b"script": "code",
    b"worker": "code",
    b"sharedworker": "code",
    b"serviceworker": "code",
    b"audioworklet": "code",
    b"paintworklet": "code",
    b"json": "code",  # This and "text" are modules that a script imports.
    b"text": "code",
    b"style": "code",
    b"xslt": "code",
    b"font": "code",
    b"image": "image",
}
_CODE_SUFFIXES: Final = b".js", b".mjs", b".wasm", b".css", b".woff2", b".woff", b".ttf", b".otf"
_IMAGE_SUFFIXES: Final = b".avif", b".gif", b".ico", b".jpeg", b".jpg", b".png", b".svg", b".webp"

# Marks an attempt that a rollout counts neither as a call nor as a part of any page load.
NO_PAGE_LOAD: Final = PagePart()

_NAVIGATIONS: Final = "page", "dependent page"
_FILES: Final = "code", "image"
# How long a page follows its version. That covers a release, and the cookie then disappears.
_PAGE_COOKIE_S: Final = 3_600
# How long a navigation follows the version that has redirected it. A browser follows at once.
_REDIRECT_COOKIE_S: Final = 10

# The number of redirects in a row that fails a page load, after which a version is picked anew. A
# login takes about half as many. Browsers give up after 20, so the same navigation can still reach
# a version that works.
_LOOP_REDIRECTS: Final = 8

_REDIRECTS: Final = 301, 302, 303, 307, 308
_NO_ROUTE: Final = 404, 405, 410
_SAFE_METHODS: Final = b"GET", b"HEAD"

# The header that proves that no action has run. A 404 does not, because an action may itself
# respond with it.
_UNKNOWN_ACTION: Final = b"x-nextjs-action-not-found"

# Headers that some shared caches obey instead of `Cache-Control`.
_CACHE_HEADERS: Final = b"surrogate-control", b"edge-control", b"expires"
_CODE_TYPES: Final = (
    "text/javascript", "application/javascript", "application/x-javascript", "application/wasm",
    "text/css", "font/", "application/font-", "application/x-font-",
)  # fmt: skip
_FILE_TYPES: Final = *_CODE_TYPES, "image/"

# The types of a file that its server does not recognize. A 304 has no type either.
_VAGUE_TYPES: Final = "", "application/octet-stream", "binary/octet-stream"

_FILE_STATUSES: Final = 200, 206, 304
_CONDITIONS: Final = b"if-modified-since", b"if-none-match"
_DATE_MARK: Final = b"@"  # Follows the version's mark in an ETag that stands for a date.

# The header with which the proxy marks a page's other requests.
_PAGE_HEADER: Final = PAGE_HEADER.encode()


class Load(NamedTuple):
    """A page load, as a cookie describes it."""

    version: str
    id: bytes  # A random value, or b"" if the load has already failed or was not seen.
    redirects: int  # The number of redirects in a row that have led to this request.


def _tag(name: str) -> bytes:
    """Return a short form of any name, which is valid in a cookie."""
    return b"%08x" % crc32(name.encode())


def _cookie_names(service: str) -> tuple[bytes, bytes]:
    """Return the names of the cookies that a page and a redirect set."""
    name = COOKIE_PREFIX + _tag(service)
    return name, name + b"-next"


def _new_load_id() -> bytes:
    return token_hex(_LOAD_ID_BYTES).encode()


def cookie_value(version: str, load_id: bytes) -> bytes:
    return _tag(version) + b"." + load_id


def _load_in(cookie: bytes, versions: frozenset[str]) -> Load | None:
    """Parse a cookie. Return None if it names none of the versions that share the calls."""
    tag, _, rest = cookie.partition(b".")
    load_id, _, count = rest.partition(b".")
    is_valid_count = len(count) <= 2 and count.isdigit()  # A client can send any value.
    redirects = int(count) if is_valid_count else 0

    for version in versions:
        if _tag(version) == tag:
            return Load(version, load_id[:_LOAD_ID_CHARS], redirects)
    return None


def _take_cookies(request: Request, service: str) -> dict[bytes, bytes]:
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


def _set_cookie(response: Response, name: bytes, value: bytes, seconds: int) -> None:
    cookie = b"%s=%s; Path=/; Max-Age=%d; HttpOnly; SameSite=Lax" % (name, value, seconds)
    response.headers.append((b"Set-Cookie", cookie))  # ``set`` would remove the program's cookies.


def _expire_cookie(response: Response, name: bytes) -> None:
    _set_cookie(response, name, value=b"", seconds=0)


def _purpose_of(request: Request) -> Purpose:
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
    if purpose in ("code", "image") and not is_get:
        return "other"
    return purpose


def _guess_purpose(request: Request) -> Purpose:
    """Derive the purpose from older headers and the path.

    Browsers send ``Sec-Fetch-Dest`` only over HTTPS and to localhost. In Chromium, it is ``empty``
    for a prefetch, and for every request that a service worker passes on.
    """
    if not _is_from_browser(request):
        return "other"

    fields = request.by_name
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
    # A prefetch whose path names no known type of file is probably for a page.
    return "page" if is_like_page else "other"


def _is_from_browser(request: Request) -> bool:
    return request.by_name.get(b"user-agent", b"").startswith(b"Mozilla/")


def _has_file_suffix(request: Request) -> bool:
    return request.target.partition(b"?")[0].lower().endswith(_CODE_SUFFIXES + _IMAGE_SUFFIXES)


def _is_prefetch(request: Request) -> bool:
    return b"sec-purpose" in request.by_name


def page_request_of(
    request: Request, service: LiveService, own_pages: OwnPages, *, has_key: bool
) -> PageRequest | None:
    """Remove the proxy's cookies from a request. Return None if it needs no other treatment.

    ``has_key`` is True if the call has an affinity key. The cookies are then ignored, because the
    key selects the instance that has the visitor's state.
    """
    # With this header, a caller could hide its request from a rollout's comparison of the versions.
    if _PAGE_HEADER in request.by_name:
        request.remove((_PAGE_HEADER,))

    cookies = _take_cookies(request, service.name)
    if not service.pool.is_between_versions and not cookies:
        return None
    return PageRequest(request, service, own_pages, cookies, uses_cookies=not has_key)


class PageRequest:
    """One request: the version that it must go to, and the cookies and caching of its response.

    The call sends the request to ``version``, counts each attempt as ``part_for`` says, and passes
    each response to ``mark``.

    Attributes:
        version: The version that the request follows, or None if the balancer picks one.
        started_without_file: The attempt whose version lacked the requested file, so that another
            version was asked. It is None unless that has happened.
    """

    def __init__(
        self,
        request: Request,
        service: LiveService,
        own_pages: OwnPages,
        cookies: dict[bytes, bytes],
        *,
        uses_cookies: bool,
    ) -> None:
        """Find the page load that a request follows, and prepare the request for its instance.

        ``cookies`` are the proxy's own cookies that the request has carried.
        """
        pool = service.pool
        versions = pool.shared_versions
        purpose = _purpose_of(request)
        self._request = request
        self._purpose: Purpose = purpose
        self._own_pages = own_pages
        self._canary = pool.canary
        self._cookies = cookies
        self._versions = versions
        self._uses_cookies = uses_cookies
        self._page_cookie, self._redirect_cookie = _cookie_names(service.name)
        self.started_without_file: StartedCall | None = None

        self._load: Load | None  # The request's page load, or None if it follows no cookie.
        if not uses_cookies:
            self._load = None
        elif purpose in _NAVIGATIONS and self._redirect_cookie in cookies:
            self._load = _load_in(cookies[self._redirect_cookie], versions)
        elif purpose == "page":  # It begins a new page load.
            self._load = None
        else:
            self._load = _load_in(cookies.get(self._page_cookie, b""), versions)
            if self._load is not None:
                own_pages.note_request(request)
            elif pool.old_version is not None and own_pages.claim(request):
                self._load = Load(pool.old_version, id=b"", redirects=0)

        self.version = None if self._load is None else self._load.version

        # Whether the request may come from a page of another version than the one it follows.
        self._may_be_misrouted = (
            self._load is not None
            and purpose in ("dependent page", "other")
            and is_same_origin(request)
        )

        self._is_action = self._may_be_misrouted and request.method not in _SAFE_METHODS
        if self._is_action and self.version is not None:
            self.version = own_pages.version_for_action(request, self.version, versions)

        # If the response is a redirect, this is its position in the chain of redirects, from 1.
        self._next_redirect = 1 if self._load is None else self._load.redirects + 1

        if versions:
            self._prepare(request)

    def _prepare(self, request: Request) -> None:
        """Remove a page's headers for cache validation, and mark a request that is part of one."""
        # After a 304, the proxy would not know that the response is a page, which needs the cookie.
        if self._purpose in _NAVIGATIONS and request.method == b"GET":
            request.remove(_CONDITIONS)

        if self._load is not None or self._purpose in _FILES:
            request.set(_PAGE_HEADER, b"1")

    def part_for(self, version: str) -> PagePart | None:
        """Return how an attempt on a version counts, or None if it is a call of its own."""
        if self.started_without_file is not None:  # The proxy is asking another version.
            return NO_PAGE_LOAD
        if self._load is None:
            return None
        if self._load.version != version:  # The request has left its page's version.
            return NO_PAGE_LOAD

        is_image = self._purpose == "image"
        may_redirect = self._next_redirect < _LOOP_REDIRECTS
        return PagePart(self._load.id, may_be_missing=is_image, may_redirect=may_redirect)

    def is_lacking(self, response: Response) -> bool:
        """Return True if a response shows that its version lacks the requested file or route."""
        if self._may_be_misrouted:
            return response.status in _NO_ROUTE or _is_unknown_action(response)

        # The server of a single-page application responds to any unknown path with the page.
        is_substitute = response.status == 200 and _is_html(response)
        return self._purpose in _FILES and (response.status == 404 or is_substitute)

    def may_ask_another(self, response: Response) -> bool:
        """Return True if nothing runs twice when another version gets what this one lacks."""
        return self._request.method in _SAFE_METHODS or _is_unknown_action(response)

    def mark(self, response: Response, version: str) -> None:
        if version == self._canary and not self._may_outlast_canary(response):
            _forbid_caching(response)
        if self._versions and response.status == 200:
            self._learn_from(response)
        if self._is_action and (response.status < 400 or self.is_lacking(response)):
            self._own_pages.note_action(self._request, version, exists=response.status < 400)

        if self.is_lacking(response):  # The file may exist after a release or a rollback.
            _forbid_caching(response)
        elif not self._versions:  # One version gets all calls again.
            self._expire_cookies(response)
        elif self._purpose in _NAVIGATIONS and response.status in _REDIRECTS:
            self._mark_redirect(response, version)
        elif self._purpose in _NAVIGATIONS:
            self._end_redirects(response)
            if _is_html(response):
                self._mark_page(response, version)

    def _may_outlast_canary(self, response: Response) -> bool:
        """Return True for a script, a style, a font or an image, and for gRPC, which none cache."""
        kind = response.content_type.lower()
        if kind.startswith("application/grpc"):
            return True
        if response.status not in _FILE_STATUSES:
            return False
        if kind in _VAGUE_TYPES:
            return self._purpose in _FILES or _has_file_suffix(self._request)
        return kind.startswith(_FILE_TYPES)

    def _learn_from(self, response: Response) -> None:
        if self._purpose == "page" and _is_html(response):
            self._own_pages.note_page(self._request)
        elif response.content_type.startswith("text/x-component"):  # React's server components
            self._own_pages.note_page_data(self._request)

    def _expire_cookies(self, response: Response) -> None:
        """Delete the proxy's cookies with a new page, since a rollback may revive their version."""
        if self._purpose == "page":
            for name in self._cookies:
                _expire_cookie(response, name)

    def _mark_redirect(self, response: Response, version: str) -> None:
        """Keep the next navigation on this version, because others may lack the target URL."""
        _forbid_caching(response)
        if self._next_redirect >= _LOOP_REDIRECTS:
            self._end_redirects(response)
        elif self._uses_cookies:
            value = b"%s.%d" % (self._cookie_value(response, version), self._next_redirect)
            _set_cookie(response, self._redirect_cookie, value, _REDIRECT_COOKIE_S)

    def _end_redirects(self, response: Response) -> None:
        """Delete a redirect's cookie, so that the balancer picks the next page's version."""
        if self._redirect_cookie in self._cookies:
            _expire_cookie(response, self._redirect_cookie)

    def _mark_page(self, response: Response, version: str) -> None:
        """Set the page's cookie. Forbid caching, because a cached page would set no cookie."""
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
            load_id = _new_load_id()
        return cookie_value(version, load_id)


def validators_of(request: Request, service: str) -> Validators | None:
    """Return the validators of a browser's request that may be for a page or for code."""
    is_from_browser = _is_from_browser(request)
    if not is_from_browser and b"sec-fetch-dest" not in request.by_name:
        return None  # Most requests are a program's, so they skip the search for a purpose.

    purpose = _purpose_of(request)
    if purpose == "image" or request.method != b"GET":  # An outdated image breaks no page.
        return None
    if purpose == "other" and not is_from_browser:
        return None
    return Validators(request, service, purpose)


class Validators:
    """Keeps a version from confirming, with a 304, a copy that another version has served.

    After a rollback, the file is older than the browser's copy. Even the ETags of two builds can be
    equal, because servers derive them from the size and the time. The proxy therefore writes the
    version into the ETag, which the browser sends back. An instance without a version has no mark.

        "waypost-SERVICE_TAG.VERSION_TAG.ETAG"       if the server has sent "ETAG"
        W/"waypost-SERVICE_TAG.VERSION_TAG.@HASH"    if it has sent only Last-Modified
    """

    def __init__(self, request: Request, service: str, purpose: Purpose) -> None:
        self._request = request
        self._purpose: Purpose = purpose
        self._prefix = _cookie_names(service)[0] + b"."
        self._etags = request.by_name.get(b"if-none-match", b"")
        self._date = request.by_name.get(b"if-modified-since", b"")

        # A script can fetch code from any path, and only the response then shows that it is code.
        # Other responses stay as they are, because an API's callers send its ETags in ``If-Match``.
        self._may_be_api_call = purpose == "other" and self._prefix not in self._etags

    def _mark_of(self, version: str) -> bytes:
        return self._prefix + _tag(version) + b"."

    def prepare_request(self, version: str) -> None:
        """Give the request only the conditions that a version has issued, in their first form."""
        if self._may_be_api_call or not (self._etags or self._date):
            return

        if version:
            mark = self._mark_of(version)
            marked = [etag.strip() for etag in self._etags.split(b",") if mark in etag]
            is_own_copy = bool(marked)
            from_server = [etag for etag in marked if mark + _DATE_MARK not in etag]
            etags = b", ".join(from_server).replace(mark, b"")
        else:
            is_own_copy = self._prefix not in self._etags
            etags = self._etags

        self._request.remove(_CONDITIONS)
        if is_own_copy and etags:
            self._request.set(b"If-None-Match", etags)
        if is_own_copy and self._date:
            self._request.set(b"If-Modified-Since", self._date)

    def mark(self, response: Response, version: str) -> None:
        """Write the version into the ETag. A download keeps its own, with which it can resume."""
        is_page_or_code = response.status == 200 and self._is_page_or_code(response)
        is_confirmation = response.status == 304 and not self._may_be_api_call
        if not version or not (is_page_or_code or is_confirmation):
            return

        mark = self._mark_of(version)
        etag = response.by_name.get(b"etag")
        date = response.by_name.get(b"last-modified")
        if etag:
            start = etag.find(b'"') + 1  # This is 0 if the server omits the quotes.
            response.set(b"ETag", etag[:start] + mark + etag[start:])
        elif date and is_page_or_code:
            response.set(b"ETag", b'W/"%s%s%08x"' % (mark, _DATE_MARK, crc32(date)))

    def _is_page_or_code(self, response: Response) -> bool:
        if self._purpose == "other":
            return response.content_type.lower().startswith(_CODE_TYPES)
        return self._purpose == "code" or _is_html(response)


def _is_unknown_action(response: Response) -> bool:
    return 400 <= response.status < 500 and _UNKNOWN_ACTION in response.by_name


def _is_html(response: Response) -> bool:
    return response.content_type.lower().startswith(("text/html", "application/xhtml+xml"))


def _forbid_caching(response: Response) -> None:
    fields = response.by_name
    # ``no-transform`` keeps a gateway from compressing, and thus delaying, a stream of events.
    forbids_changes = b"no-transform" in fields.get(b"cache-control", b"").lower()
    response.remove([name for name in fields if _is_cache_header(name)])
    response.set(b"Cache-Control", b"no-store, no-transform" if forbids_changes else b"no-store")
    response.set(b"X-Accel-Expires", b"0")  # nginx is often told to ignore ``Cache-Control``.


def _is_cache_header(name: bytes) -> bool:
    return name in _CACHE_HEADERS or name.endswith(b"-cache-control")  # As in CDN-Cache-Control


def after_page_response(
    call: BalancedCall[Attempt], page: PageRequest, started: StartedCall, attempt: Attempt
) -> Step | None:
    """Record a response, and return the call's next step, or None if the caller gets the response.

    If the version lacks the requested file, the next step is an instance of another version. That
    happens at most once in a call.
    """
    response = attempt.response
    assert response is not None
    page.mark(response, started.instance.version)

    if not page.is_lacking(response):
        return call.after_response(started, attempt)
    if not call.can_resend or not page.may_ask_another(response):
        return call.after_response(_outside_page_load(started), attempt)

    first_miss = page.started_without_file
    if first_miss is None:
        other = _pick_other_version(call, started)
        if other is not None:
            page.started_without_file = started
            _end_outside_page_load(call, started, response.status)
            return other
    elif first_miss.instance.version != started.instance.version:
        # Both versions lack the file, so it is really missing. Count the earlier attempt too.
        started.service.traffic.count_missing_file(first_miss)
    return call.after_response(started, attempt)


def _pick_other_version(
    call: BalancedCall[Attempt], started: StartedCall
) -> TrackedEndpoint | None:
    for version in started.service.pool.shared_versions - {started.instance.version}:
        if (endpoint := call.pick_of(version)) is not None:
            return endpoint
    return None


def _outside_page_load(started: StartedCall) -> StartedCall:
    """Return a replacement for an answered attempt, which counts for no page load."""
    started.service.traffic.note_response(started)
    return replace(started, page_part=NO_PAGE_LOAD)


def _end_outside_page_load(call: BalancedCall[Attempt], started: StartedCall, code: int) -> None:
    """End an attempt whose version lacks a file, without counting it for a page load.

    Versions normally differ in their files, so a rollout must not hold this against one.
    """
    without_page = _outside_page_load(started)

    status = status_of_http(code)  # This is "" if the code means success.
    outcome: Outcome = "client_error" if status else "success"
    end = AttemptEnd(outcome, status, error=status, has_response=True, fails_call=True)
    call.end(without_page, end)
    call.limit_to_time_left()  # The next attempt must end by the deadline of the call.
