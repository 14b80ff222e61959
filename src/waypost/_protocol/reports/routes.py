"""The route of a failed attempt: a gRPC method, or an HTTP method and a path without its ids.

No server tells its callers its URL patterns, so ``route_of`` guesses them from the path. A wrong
guess only merges or splits routes. A segment that is an ordinary word stays, even if it is a name,
so routes are shown only to operators, and are never stored.
"""

import re
from collections.abc import Hashable
from typing import Final, TypeVar

ROUTE_CHARS_MAX: Final = 200
"""The length of a route. It fits long gRPC method names."""
ROUTES_PER_REPORT_MAX: Final = 32
"""The number of routes in a report, counted once for each instance and status."""
GRPC: Final = "gRPC"
"""The method of a gRPC call, whose route is its whole path."""
_SEGMENTS_MAX: Final = 8
"""The depth from which a path is cut, because it probably names a file."""
_SEGMENT_CHARS_MAX: Final = 64
_NOT_PATH: Final = re.compile(r"\A[A-Za-z][\w+.-]*://[^/?#]*|;[^/?#]*|[?#].*", re.DOTALL)
"""The origin, the query, and a segment's parameters, where Java servers put a session id."""
_METHOD: Final = re.compile(r"[A-Z][A-Z-]{0,15}")
_GRPC_METHOD: Final = re.compile(r"/[\w.]+/\w+", re.ASCII)
_PARTS: Final = re.compile(r"[-_.:$]")
_API_VERSION: Final = r"v\d{1,2}([a-z]+\d{0,2})?"
_TERM_WITH_DIGITS: Final = r"oauth2|2fa|s3|ec2|h2|k8s|i18n|ipv[46]|sha(1|256)|base64|mp[34]"
_CAMEL_CASE: Final = (
    r"(?![a-fA-F]{8,}\Z)"  # not a hexadecimal id
    r"([a-z]{1,20}|[A-Z]{1,5}|[A-Z][a-z]{2,20})"  # the first word
    r"((API|CSV|HTML|HTTP|ID|JSON|PDF|SMS|URL|XML)?"  # further words, each after an abbreviation
    r"([A-Z][a-z]{2,20}|As|At|By|Id|In|Me|Of|On|To|Up))*"
    r"([A-Z]{2,4})?"  # a final abbreviation
)
"""Words in camel case, and abbreviations. Random letters rarely have this form."""
_WORDS: Final = re.compile(f"{_API_VERSION}|{_TERM_WITH_DIGITS}|{_CAMEL_CASE}|")
"""A part of a segment that is not an id. The part may be empty."""
_VERSION: Final = re.compile(r"v\d{1,2}(\.\d{1,2}){1,2}")
_ADDRESS: Final = re.compile(
    r".+\.(com|net|org|io|dev|edu|gov|local|internal|au|br|ca|cn|de|eu|fr|jp|nl|se|uk)|.*:.*:.*"
)
"""A host name under a common domain, or an IPv6 or MAC address. Others have digits or an @."""
_K = TypeVar("_K", bound=Hashable)


def path_of(target: str) -> str:
    """Return a request's target without the parts that can hold secrets."""
    return _NOT_PATH.sub("", target) or "/"


def route_of(method: str, target: str) -> str:
    """Return the route of a request, such as "POST /orders/*/pay". It is printable ASCII."""
    path = path_of(target)
    if method == GRPC:
        if len(path) <= ROUTE_CHARS_MAX and _GRPC_METHOD.fullmatch(path):
            return path
        method = "POST"

    route = f"{method} " if _METHOD.fullmatch(method) else "* "
    segments = path.removeprefix("/").split("/", _SEGMENTS_MAX)
    for depth, segment in enumerate(segments):
        shown = segment if _is_words(segment) else "*"
        if depth == _SEGMENTS_MAX or len(f"{route}/{shown}/**") > ROUTE_CHARS_MAX:
            return f"{route}/**"
        route += f"/{shown}"
    return route


def _is_words(segment: str) -> bool:
    if len(segment) > _SEGMENT_CHARS_MAX or not segment.isascii() or _ADDRESS.fullmatch(segment):
        return False
    if _VERSION.fullmatch(segment):
        return True
    return all(map(_WORDS.fullmatch, _PARTS.split(segment)))


def is_route(text: str) -> bool:
    """Return True if a reported text is safe to keep and to display."""
    return 0 < len(text) <= ROUTE_CHARS_MAX and text.isascii() and text.isprintable()


class RouteCounts(dict[_K, int]):
    """A bounded table of counts, from which the frequent keys are never displaced.

    A new key replaces the one with the lowest rank, and inherits that rank but not its count.

    Source: Metwally et al., "Efficient Computation of Frequent and Top-k Elements in Data Streams"
    (ICDT 2005), which calls this algorithm Space-Saving.
    """

    def __init__(self) -> None:
        super().__init__()
        self._ranks: dict[_K, int] = {}

    def add(self, key: _K, count: int) -> None:
        rank = self._ranks.get(key, 0)
        if not rank and len(self._ranks) >= ROUTES_PER_REPORT_MAX:
            ranks = self._ranks.copy()  # A finalizer may count at any time.
            lowest = min(ranks, key=ranks.__getitem__)
            rank = self._ranks.pop(lowest, 0)
            self.pop(lowest, None)

        total = self.get(key, 0) + count
        self._ranks[key] = rank + count
        self[key] = total
