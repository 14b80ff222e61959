"""Recognize the requests of browsers, and explain a refusal to the person who uses one."""

from html import escape
from typing import Final

from waypost._server.api.http_server.errors import headers_of, status_of
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost.errors import WaypostError

CONSOLE_HEADER: Final = "x-waypost-console"
"""The header that the console adds to its requests. Pages of other origins cannot send it.

The proxy of ``waypost ui`` sends the value "proxy". It forwards no cookie, so it cannot log in.
"""
_NAVIGATION: Final = "text/html,application/xhtml+xml"
"""The start of the Accept header of a page load. Java's HTTP client also lists text/html first."""


def refusal_page(request: Request, error: WaypostError) -> BufferedResponse | None:
    """Return an error as a web page, or None unless a browser wants to display the response."""
    if not request.headers.get("accept", "").startswith(_NAVIGATION):
        return None

    # The link is relative, so that it also works below the path of a proxy.
    depth = request.head.raw_path.count(b"/") - 1
    root = "../" * depth if depth > 0 else "./"
    page = (
        '<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">'
        f"<title>Waypost</title><h1>Waypost</h1><p>{escape(error.message)}</p>"
        f'<p><a href="{root}">Open the console</a></p></html>'
    )

    headers = [*headers_of(error), (b"content-security-policy", b"default-src 'none'")]
    return BufferedResponse.of(
        page.encode(), status_of(error), b"text/html; charset=utf-8", headers
    )
