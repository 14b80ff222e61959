"""Decides which redirects may lead to a service, and corrects the URLs of a service's redirects.

An instance may see another scheme or host name than its caller used, and write those into a
redirect. ``as_called`` and ``with_scheme`` restore the caller's.
"""

from contextlib import suppress
from urllib.parse import urlsplit

from waypost._base.protocol.calls.destinations import Destination
from waypost._client.calls.router import CallRouter


def refusal_of_redirect(router: CallRouter, source: str | None, service_host: str) -> str | None:
    """Return the reason why a request must not go to a service, or None if it may.

    A redirect leads to a service only if it came from a service. Otherwise, any server that the
    program fetches from could call services with the program's identity. ``source`` is the URL
    whose response has redirected to the request, or None if the program has made the request.
    """
    if source is None:
        return None

    host = ""
    with suppress(ValueError):  # A malformed URL names no service.
        url = urlsplit(source)
        host = url.hostname or ""
        if host and router.has_served(host, url.port, url.scheme):
            return None
    return (
        f"The host {host!r} is not a service, so its redirect to the service at {service_host!r} "
        "was refused. If you trust that host, request the service's URL directly."
    )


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
