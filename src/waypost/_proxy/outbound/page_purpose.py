"""Tells from a request's headers whether a browser wants a page, code or an image.

While several versions of a service get calls, the balancer picks a version for each "page", and the
browser's other requests follow it. See ``pages``.

Source: W3C Fetch Metadata Request Headers.
"""

from typing import Final, Literal

from waypost._net.http.stream import Request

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
    if purpose in ("code", "image") and not is_get:
        return "other"
    return purpose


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
    # A prefetch whose path names no known type of file is probably for a page.
    return "page" if is_like_page else "other"


def has_file_suffix(request: Request) -> bool:
    """Return True if a request's path ends like that of a script, a style, a font or an image."""
    return request.target.partition(b"?")[0].lower().endswith(_CODE_SUFFIXES + _IMAGE_SUFFIXES)


def _is_prefetch(request: Request) -> bool:
    return b"sec-purpose" in request.by_name
