"""Tells whether a browser's request without a page's cookie comes from a page of this service.

Such a page was loaded before the release or from a cache, so only the old version fits it. If
another service has served the page, however, this one is the page's API, and its canary needs a
share of those requests to be judged. It is therefore not enough that a service serves some page,
such as an admin page. The evidence must concern the request's own page. From the strongest:

1. The request is of a kind that a page sends only to its own server. This needs no memory, so it
   also works in a proxy that has just started, and behind a cache that serves every page.
2. The ``Referer`` has the same first path segment as one of the service's pages.
3. The service has the home page, and its new pages make requests with the same first segment. A
   gateway that strips a prefix makes an API's admin page look like that too, so each page load
   vouches for only a few requests.

A request with the cookie may also come from another version's page, because all tabs of a browser
share one cookie. The proxy therefore remembers which version has accepted or lacked a form's URL.

The proxy learns only while several versions get calls, so that other calls pay nothing for it.
"""

from typing import Final

from waypost._base.net.http.stream import Request

# The headers of the actions and the navigation data of Next.js, SvelteKit and Inertia.
_FRAMEWORK_HEADERS: Final = frozenset((
    b"next-action", b"rsc", b"x-nextjs-data", b"x-sveltekit-action", b"x-inertia",
))  # fmt: skip

_HOME: Final = b""
_REQUESTS_PER_PAGE: Final = 20  # The number of requests for which one page load vouches.
_VOUCHED_MAX: Final = 10 * _REQUESTS_PER_PAGE

# The number of path segments that are remembered. Clients can invent any number of them.
_SEGMENTS_MAX: Final = 256

_SEGMENT_BYTES_MAX: Final = 64
_ACTIONS_MAX: Final = 4_096


class OwnPages:
    """What one proxy has learned about the pages of a service."""

    def __init__(self) -> None:
        # The first path segments of the service's pages, as an ordered set with the latest last.
        self._with_pages: dict[bytes, None] = {}

        # The first path segments of the requests that those pages make.
        self._requested: dict[bytes, None] = {}

        self._has_home_page = False
        self._vouched = 0

        # Whether each version had an action when it was last asked for one, with the latest entry
        # last.
        self._has_action: dict[tuple[str, int], bool] = {}

    def note_page(self, request: Request) -> None:
        """Record that the service has responded to a request with a page."""
        self._vouched = min(self._vouched + _REQUESTS_PER_PAGE, _VOUCHED_MAX)
        segment = _first_segment(request.target)
        if segment == _HOME:
            self._has_home_page = True
        else:
            _remember(self._with_pages, segment)

    def note_page_data(self, request: Request) -> None:
        """Record that the service has rendered a part of the page that has made a request."""
        if referer := request.by_name.get(b"referer"):
            _remember(self._with_pages, _first_segment(_path_of(referer)))

    def note_request(self, request: Request) -> None:
        """Record a request that has the cookie of one of the service's pages."""
        _remember(self._requested, _first_segment(request.target))

    def note_action(self, request: Request, version: str, *, exists: bool) -> None:
        """Record that a version has accepted or lacked a request that must not be repeated."""
        key = version, _action_of(request)
        self._has_action.pop(key, None)
        self._has_action[key] = exists
        if len(self._has_action) > _ACTIONS_MAX:
            del self._has_action[next(iter(self._has_action))]

    def version_for_action(self, request: Request, usual: str, versions: frozenset[str]) -> str:
        """Return ``usual``, unless it has lacked such a request and another has accepted one."""
        action = _action_of(request)
        if self._has_action.get((usual, action), True):
            return usual
        return next((other for other in versions if self._has_action.get((other, action))), usual)

    def claim(self, request: Request) -> bool:
        """Return True if a request without the cookie comes from one of the service's pages."""
        fields = request.by_name
        if not is_same_origin(request):
            return False
        is_form = fields.get(b"sec-fetch-dest") == b"document"
        if is_form or not _FRAMEWORK_HEADERS.isdisjoint(fields):
            return True

        if referer := fields.get(b"referer"):
            page = _path_of(referer)
            # Some referrer policies reduce every page's path to "/".
            is_to_own_url = page != b"/" and page == request.target.partition(b"?")[0]
            if is_to_own_url or _first_segment(page) in self._with_pages:
                return True

        is_usual = self._has_home_page and _first_segment(request.target) in self._requested
        if is_usual and self._vouched:
            self._vouched -= 1
            return True
        return False


def is_same_origin(request: Request) -> bool:
    """Return True if a browser has sent a request to the origin of the page that makes it."""
    fields = request.by_name
    if (site := fields.get(b"sec-fetch-site")) is not None:
        return site == b"same-origin"

    # Over plain HTTP, a script's request to another origin still has an ``Origin``.
    if not fields.get(b"user-agent", b"").startswith(b"Mozilla/"):
        return False
    if not _FRAMEWORK_HEADERS.isdisjoint(fields):  # A gateway may have replaced the ``Host``.
        return True
    origin = fields.get(b"origin")
    if origin is None:
        return b"referer" in fields

    page_host = origin.partition(b"://")[2].lower()
    forwarded = fields.get(b"x-forwarded-host", b"").partition(b",")[0]
    host = (forwarded or request.authority or b"").strip().lower()
    return host in (page_host, page_host.rpartition(b":")[0] or page_host)  # nginx drops the port.


def _action_of(request: Request) -> int:
    """Identify an action by a hash, because a URL may be long. Next.js names it in a header."""
    return hash((request.method, request.target, request.by_name.get(b"next-action")))


def _path_of(url: bytes) -> bytes:
    without_query = url.partition(b"?")[0]
    return b"/" + without_query.partition(b"://")[2].partition(b"/")[2]


def _first_segment(path: bytes) -> bytes:
    return path[1 : 1 + _SEGMENT_BYTES_MAX].partition(b"?")[0].partition(b"/")[0]


def _remember(segments: dict[bytes, None], segment: bytes) -> None:
    segments.pop(segment, None)
    segments[segment] = None
    if len(segments) > _SEGMENTS_MAX:
        del segments[next(iter(segments))]
