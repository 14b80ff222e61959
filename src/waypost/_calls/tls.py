"""The rules that decide when a call uses TLS.

An attempt uses TLS if the URL requires it or the instance declares it. The certificate is
verified with the caller's own settings, for the name that the caller used.
"""

from contextlib import suppress
from urllib.parse import urlsplit

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.pool import ServicePool
from waypost._protocol.calls.destinations import Destination, offers_tls


class TlsPicker:
    """Steers the calls that require TLS while a service is moving to TLS."""

    def __init__(self) -> None:
        self._cached: tuple[tuple[TrackedEndpoint, ...], frozenset[str]] = (), frozenset()
        """The pool's endpoints, and the ids of those that do not declare TLS."""

    def avoided(self, pool: ServicePool) -> frozenset[str]:
        """Return the ids of the instances that do not declare TLS, unless no instance does.

        An instance that declares nothing may still accept TLS, so it remains a last resort.
        """
        endpoints, undeclared = self._cached
        if endpoints is not pool.endpoints:
            endpoints = pool.endpoints
            undeclared = frozenset(
                endpoint.id for endpoint in endpoints if not offers_tls(endpoint.instance)
            )
            self._cached = endpoints, undeclared
        return undeclared if len(undeclared) < len(endpoints) else frozenset()


def as_called(location: str, destination: Destination, called_url: str) -> str:
    """Point a redirect to the service if it points to the name that has replaced the service's.

    A server builds redirects from ``Host``. The client would drop its credentials for another host.
    """
    with suppress(ValueError):  # The client library reports a malformed URL.
        url = urlsplit(location)
        called = urlsplit(called_url)
        requests_tls = url.scheme == "https" and not destination.uses_tls
        if url.netloc == destination.authority and not requests_tls:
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
