"""Decide whether a web page has failed to load, from the statuses of the requests that it makes.

A *page load* is one visit of a page, and its *parts* are the further requests that the page makes.
A page can be broken although its own request has succeeded, for example if a script is missing.
"""

from typing import Final, Literal, NamedTuple

from waypost._protocol.reports.statuses import CANCELED, FAILURES, REDIRECT

PageFault = Literal["error", "missing file", "client error"]

_FAILED_PAGES_MAX: Final = 4_096
"""The number of failed page loads that are remembered. Clients can invent any number of them."""


class PagePart(NamedTuple):
    """A request that a web page has made, such as for a script or an image."""

    load_id: bytes = b""
    """The id of the page load that fails if this request fails, or b"" if there is none."""
    may_be_missing: bool = False
    """Whether the page works without the file, as it does without an image."""
    may_redirect: bool = True
    """False after so many redirects that another one shows a loop."""


def fault_of(part: PagePart, status: str) -> PageFault | None:
    """Return the kind of fault that the status of a page's request shows, if any."""
    # A browser cancels a page's requests whenever its user leaves the page.
    if status in ("", REDIRECT, CANCELED):
        return None
    if status == "404":
        return None if part.may_be_missing else "missing file"
    return "error" if status in FAILURES else "client error"


class FailedPages:
    """The latest page loads that have failed, so that a load counts once for each kind of fault.

    If it counted only once in all, a file that is missing in every version could hide a server
    error of the new version.
    """

    __slots__ = ("_seen",)

    def __init__(self) -> None:
        self._seen: dict[tuple[bytes, PageFault], None] = {}
        """An ordered set of (load id, fault) pairs, the oldest first."""

    def add(self, load_id: bytes, fault: PageFault) -> bool:
        """Remember a fault of a page load. Return False if it was already known."""
        if (load_id, fault) in self._seen:
            return False

        self._seen[load_id, fault] = None
        if len(self._seen) > _FAILED_PAGES_MAX:
            oldest = next(iter(self._seen))
            del self._seen[oldest]
        return True
