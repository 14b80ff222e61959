"""Corrects the URLs of redirects.

An instance may see another scheme or host name than its caller used, and write those into a
redirect. These functions restore the caller's.
"""

from contextlib import suppress
from urllib.parse import urlsplit

from waypost._protocol.calls.destinations import Destination


def as_called(location: str, destination: Destination, called_url: str) -> str:
    """Rewrite a redirect's URL so that it has the host name that the caller used.

    A call to http://orders/a may be sent with the header ``Host: vm1.example:8080``. The server
    builds its redirects from that header, as in http://vm1.example:8080/b. The client library would
    take that for another host and drop its credentials, so this function returns http://orders/b.
    """
    with suppress(ValueError):  # The client library reports a malformed URL.
        url = urlsplit(location)
        called = urlsplit(called_url)
        # The rewrite also restores the caller's scheme, which would undo an upgrade to HTTPS.
        upgrades_to_https = url.scheme == "https" and not destination.uses_tls
        if url.netloc == destination.authority and not upgrades_to_https:
            return url._replace(scheme=called.scheme, netloc=called.netloc).geturl()
    return location


def with_scheme(location: str, host: str, scheme: str) -> str:
    """Give a redirect's URL the scheme "http" or "https", if the URL points to ``host``.

    An instance may not know which scheme its caller used, so it can write the wrong one.
    """
    other_scheme = "http" if scheme == "https" else "https"
    default_port = 80 if other_scheme == "http" else 443
    with suppress(ValueError):  # The client library reports a malformed URL.
        url = urlsplit(location)
        if url.scheme == other_scheme and url.hostname == host:
            netloc = url.netloc.removesuffix(f":{default_port}")
            return url._replace(scheme=scheme, netloc=netloc).geturl()
    return location
