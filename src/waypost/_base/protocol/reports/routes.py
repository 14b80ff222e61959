"""Derive the route of a request, by which failed attempts are grouped.

A route is a gRPC method, or an HTTP method and a path with ``*`` in place of each id. For example,
the route of ``POST /orders/8312/pay?coupon=x`` is ``POST /orders/*/pay``.

A caller does not know the server's URL patterns, so ``route_of`` guesses. It keeps each path
segment that looks like ordinary words, and treats all others as ids. A wrong guess only merges or
splits routes. A person's name also looks like a word, so routes are shown only to operators, and
are never stored.
"""

import re
from collections.abc import Hashable
from typing import Final

ROUTE_CHARS_MAX: Final = 200  # This length fits long gRPC method names.

# The most routes in a report. A route counts once for each instance and status.
ROUTES_PER_REPORT_MAX: Final = 128
# How many of them may be in the rows' `routes`. Waypost 1.2.0 refuses a report with more.
FIRST_ROUTES_MAX: Final = 32

GRPC: Final = "gRPC"  # The method of a gRPC call, whose route is its whole path.
_SEGMENTS_MAX: Final = 8  # A deeper path is cut, because it probably names a file.
_SEGMENT_CHARS_MAX: Final = 64

_NOT_PATH: Final = re.compile(
    r"\A[A-Za-z][\w+.-]*://[^/?#]*"  # The scheme and the host, with any password
    r"|;[^/?#]*"  # A segment's parameters, where Java servers put a session id
    r"|[?#].*",  # The query and the fragment
    re.DOTALL,
)
_HTTP_METHOD: Final = re.compile(r"[A-Z][A-Z-]{0,15}")
_GRPC_METHOD: Final = re.compile(r"/[\w.]+/\w+", re.ASCII)  # A path such as "/shop.Orders/Create".

# Patterns for a whole segment of a path

# A version such as "v1.2", which is not an id.
_DOTTED_VERSION: Final = re.compile(r"v\d{1,2}(\.\d{1,2}){1,2}")

# A host name under a common domain, or an IPv6 or MAC address. These ids can resemble words.
_ADDRESS: Final = re.compile(
    r".+\.(com|net|org|io|dev|edu|gov|local|internal|au|br|ca|cn|de|eu|fr|jp|nl|se|uk)"
    r"|.*:.*:.*"
)

# Patterns for the parts of a segment, such as "order" and "items" in "order-items"
_SEPARATOR: Final = re.compile(r"[-_.:$]")
_API_VERSION: Final = r"v\d{1,2}([a-z]+\d{0,2})?"  # A version such as "v2" or "v1beta1".
_TERM_WITH_DIGITS: Final = r"oauth2|2fa|s3|ec2|h2|k8s|i18n|ipv[46]|sha(1|256)|base64|mp[34]"
_NOT_HEX_ID: Final = r"(?![a-fA-F]{8,}\Z)"
_FIRST_WORD: Final = r"[a-z]{1,20}|[A-Z]{1,5}|[A-Z][a-z]{2,20}"
_KNOWN_ABBREVIATION: Final = r"API|CSV|HTML|HTTP|ID|JSON|PDF|SMS|URL|XML"
_LATER_WORD: Final = r"[A-Z][a-z]{2,20}|As|At|By|Id|In|Me|Of|On|To|Up"
_FINAL_ABBREVIATION: Final = r"[A-Z]{2,4}"
# Words such as "orders", "getUserById" or "exportCSV". Random letters rarely have this form.
_CAMEL_CASE: Final = (
    f"{_NOT_HEX_ID}({_FIRST_WORD})(({_KNOWN_ABBREVIATION})?({_LATER_WORD}))*"
    f"({_FINAL_ABBREVIATION})?"
)
# A part that is not an id. The last alternative accepts an empty part.
_ORDINARY_PART: Final = re.compile(f"{_API_VERSION}|{_TERM_WITH_DIGITS}|{_CAMEL_CASE}|")


def path_of(target: str) -> str:
    """Return a request's target without the parts that can hold secrets."""
    return _NOT_PATH.sub("", target) or "/"


def route_of(method: str, target: str) -> str:
    """Return the route of a request, such as "POST /orders/*/pay". It is printable ASCII.

    If the path is too deep or too long, the route ends with "/**".
    """
    path = path_of(target)
    if method == GRPC:
        if len(path) <= ROUTE_CHARS_MAX and _GRPC_METHOD.fullmatch(path):
            return path
        method = "POST"  # The path is no gRPC method, so treat the call as plain HTTP.

    route = f"{method} " if _HTTP_METHOD.fullmatch(method) else "* "
    segments = path.removeprefix("/").split("/", _SEGMENTS_MAX)
    for depth, segment in enumerate(segments):
        shown = "*" if _may_be_id(segment) else segment
        if depth == _SEGMENTS_MAX or len(f"{route}/{shown}/**") > ROUTE_CHARS_MAX:
            return f"{route}/**"
        route += f"/{shown}"
    return route


def _may_be_id(segment: str) -> bool:
    """Return True unless a segment of a path is a version or consists of ordinary words."""
    if len(segment) > _SEGMENT_CHARS_MAX or not segment.isascii() or _ADDRESS.fullmatch(segment):
        return True
    if _DOTTED_VERSION.fullmatch(segment):
        return False
    parts = _SEPARATOR.split(segment)
    return not all(map(_ORDINARY_PART.fullmatch, parts))


def is_route(text: str) -> bool:
    """Return True if a reported text is safe to keep and to display."""
    return 0 < len(text) <= ROUTE_CHARS_MAX and text.isascii() and text.isprintable()


class RouteCounts[K: Hashable](dict[K, int]):
    """A bounded table of counts, from which the frequent keys are never displaced.

    Besides its count, each key has a rank that grows with the count. If the table is full, a new
    key replaces the one with the lowest rank. It starts at that rank, which gives it a chance to
    stay until it recurs. Its count starts at 0, so a count is never too high.

    Source: Metwally et al., "Efficient Computation of Frequent and Top-k Elements in Data Streams"
    (ICDT 2005), which calls this algorithm Space-Saving.
    """

    def __init__(self) -> None:
        super().__init__()
        self._ranks: dict[K, int] = {}

    def add(self, key: K, count: int) -> None:
        rank = self._ranks.get(key, 0)
        if not rank and len(self._ranks) >= ROUTES_PER_REPORT_MAX:
            # Search a copy. The garbage collector can run at any point, and the finalizer of an
            # abandoned call counts that call, which may lead to another ``add``.
            ranks = self._ranks.copy()
            lowest = min(ranks, key=ranks.__getitem__)
            rank = self._ranks.pop(lowest, 0)
            self.pop(lowest, None)

        total = self.get(key, 0) + count
        self._ranks[key] = rank + count
        self[key] = total
