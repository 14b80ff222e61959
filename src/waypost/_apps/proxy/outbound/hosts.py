"""Checks a request's ``Host`` and ``Origin``, and adapts them to an instance that expects its own.

Any web page can make a browser send requests to a local port. The proxy recognizes and refuses such
requests by three headers:

- ``Host`` has the page's domain if that domain resolves to the local address (DNS rebinding).
- ``Origin`` names the page for a request from a script or a form.
- ``Sec-Fetch-Site: cross-site`` is the only sign of a request for an image or a link. Browsers send
  it only to the usual spellings of a loopback address (W3C Secure Contexts, section 3.1).
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final, Literal

from waypost._apps.proxy.errors import ProxyError, bad_request
from waypost._apps.proxy.outbound.pools import Pool
from waypost._base.net.host_port import join_host_port, parse_host_port
from waypost._base.net.http.stream import Request, Response
from waypost._base.net.ip import is_loopback, read_address
from waypost._base.protocol.calls.destinations import Destination

_URL: Final = re.compile(rb"(?i)(?:(?P<scheme>https?|wss?):)?//(?P<host>[^/?#]*)(?P<rest>.*)")
_SIGNED_URL: Final = re.compile(rb"(?i)[?&]x-(?:amz|goog)-signature=")
_NAME_CHARS_MAX: Final = 253  # The length of the longest DNS name, at which an error cuts a name.
_NO_PORT: Final = 0
_GATEWAY_HEADERS: Final = frozenset((
    b"forwarded", b"via", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto",
    b"x-real-ip",
))  # fmt: skip


class Hosts:
    """The names that the requests to one local address may use."""

    def __init__(self, service: str, local: tuple[str, int], allowed: Iterable[str]) -> None:
        """Allow the host ``service``, the ``local`` address and some glob patterns."""
        # The name without the suffix is allowed too, unless a dot could make it a public domain.
        short = service.removesuffix(".waypost")
        self._service_names = (service,) if "." in short else (service, short)
        self._local_host, self._local_port = local
        self._allowed = allowed
        # The latest `Host` that has named the proxy. Most callers never send another.
        self._own_host: bytes | None = None

    def check(self, request: Request) -> Literal["proxy", "site"]:
        """Check that a request is allowed, and return what its ``Host`` names.

        Returns:
            "proxy" if ``Host`` names the proxy or the service, or is missing. "site" if it names
            another host or port that is allowed.

        Raises:
            ProxyError: The request is not allowed, or has no valid host.
        """
        headers = request.by_name
        is_absolute_url = request.target[:1] != b"/" and request.target != b"*"
        if is_absolute_url:
            _move_host_to_header(request)

        origin = headers.get(b"origin")
        if origin is not None:
            _, _, origin_host = origin.rpartition(b"://")
            name, _ = _name_and_port(origin_host)
            if not (self._is_local(name) or name in self._service_names):
                self._require_allowed("Origin", name)
        elif headers.get(b"sec-fetch-site") == b"cross-site" and not self._allowed:
            raise _denial("a request that another web site has caused", host_to_allow="NAME")

        host = request.authority
        if host is None or host == self._own_host:
            return "proxy"

        name, port = _name_and_port(host)
        if not name:
            raise bad_request("The request has no valid Host. Send exactly one Host header.")

        names_proxy = self._is_local(name) and port in (_NO_PORT, self._local_port)
        if names_proxy or name in self._service_names:
            self._own_host = host
            return "proxy"

        if not self._is_local(name):
            self._require_allowed("Host", name)
        return "site"

    def is_from_visitor(self, request: Request) -> bool:
        """Return False only if an admitted request looks like that of a program on this machine.

        ``Host`` alone cannot decide that, because a visitor can send "localhost" through a gateway.
        """
        headers = request.by_name
        if not is_loopback(self._local_host) or not _GATEWAY_HEADERS.isdisjoint(headers):
            return True
        if headers.get(b"sec-fetch-site") == b"cross-site":
            return True

        _, _, origin_host = headers.get(b"origin", b"").rpartition(b"://")
        names = (_name_and_port(host)[0] for host in (request.authority, origin_host) if host)
        return not all(self._is_local(name) or name in self._service_names for name in names)

    def _is_local(self, name: str) -> bool:
        if (address := read_address(name)) is None:
            return name == "localhost"
        if address.is_loopback:
            # Browsers do not trust other spellings, such as an IPv4 address that is mapped to IPv6.
            return name == str(address)
        return name == self._local_host

    def _require_allowed(self, header: str, name: str) -> None:
        if not any(fnmatchcase(name, pattern) for pattern in self._allowed):
            name = name[:_NAME_CHARS_MAX]
            raise _denial(f"the {header} {name!r}", host_to_allow=name or "'*'")


def _has_signed_host(request: Request) -> bool:
    """Return True if the request has an AWS Signature Version 4, which always covers ``Host``."""
    is_signed = request.by_name.get(b"authorization", b"").startswith((b"AWS4-", b"GOOG4-"))
    return is_signed or _SIGNED_URL.search(request.target) is not None


def _through_proxy(location: bytes, service: str, to: Destination, proxy: bytes) -> bytes:
    """Replace the host of a redirect with ``proxy``, if the redirect leads to the service."""
    if (url := _URL.fullmatch(location)) is None:
        return location

    name, port = _name_and_port(url["host"])
    is_to_instance = name == to.name and port in (_NO_PORT, 80, 443, to.port)
    if name != service and not is_to_instance:
        return location

    # Keep a redirect to TLS if the proxy calls the instance without TLS. The instance would
    # otherwise get the same plaintext request again, and redirect it forever.
    scheme = (url["scheme"] or b"http").lower()
    if scheme in (b"https", b"wss") and not to.has_own_tls:
        return location

    local_scheme = b"ws" if scheme.startswith(b"ws") else b"http"
    return b"%s://%s%s" % (local_scheme, proxy, url["rest"])


def _move_host_to_header(request: Request) -> None:
    """Move the host of an absolute target into ``Host`` (RFC 9112, section 3.2.2)."""
    if (url := _URL.fullmatch(request.target)) is None:
        raise bad_request("The request's target is not valid. Send a path, such as /orders.")
    request.authority = url["host"]
    request.target = b"/" + url["rest"].removeprefix(b"/")


def _name_and_port(host: bytes) -> tuple[str, int]:
    """Split a host into its name and its port. The name is "" if the host is malformed."""
    try:
        name, port = parse_host_port(host.decode().lower(), _NO_PORT)
    except ValueError:
        return "", _NO_PORT
    return name.removesuffix("."), port


def _denial(subject: str, host_to_allow: str) -> ProxyError:
    return ProxyError(
        "http_request_denied",
        f"The proxy refuses {subject}, so that web pages cannot use it. If you forward the "
        f"requests of your own site, start Waypost with --allow-host {host_to_allow}. In a file, "
        "the key is allow_host.",
    )


class HostRewriter:
    """Adapts one request to the instance of each attempt, and remembers what the caller sent.

    A caller sends a ``Host`` such as ``localhost:8080``, which names the proxy. An ingress or a
    server with TLS may route by that header, so the proxy writes the instance's name instead.
    ``Origin`` and the ``Location`` of a redirect then have to change with it.
    """

    def __init__(self, request: Request, *, names_proxy: bool) -> None:
        """Take a request that still has the caller's own ``Host`` and ``Origin``.

        ``names_proxy`` is True if that ``Host`` names the proxy. The name of a site is never
        replaced, and neither is a ``Host`` that a signature covers.
        """
        callers_host = request.authority
        self._request = request
        self._callers_host = callers_host
        # Whether the latest attempt was sent with the instance's name as its `Host`.
        self._has_new_host = False

        is_signed = bool(callers_host) and _has_signed_host(request)
        self._may_replace_host = names_proxy and not is_signed

        # WebSocket clients derive both headers from the URL, and servers check that they agree.
        self._origin_follows_host = False
        if callers_host:
            self._origin_follows_host = request.by_name.get(b"origin") == b"http://" + callers_host

    def prepare_request(self, pool: Pool, *, expects_own_name: bool) -> None:
        """Set ``Host`` to the instance's name if that is needed and allowed, else to the caller's.

        The name is needed if the instance expects it, or if the caller has sent no ``Host``.
        """
        needs_new_host = expects_own_name or not self._callers_host
        if not needs_new_host and not self._has_new_host:
            return  # The request already has the caller's Host.

        self._has_new_host = needs_new_host and self._may_replace_host
        host = pool.authority if self._has_new_host else self._callers_host
        self._request.authority = host

        if self._origin_follows_host and host:
            uses_tls = self._has_new_host and pool.to.has_own_tls
            scheme = b"https://" if uses_tls else b"http://"
            self._request.set(b"Origin", scheme + host)

    def point_redirect_to_proxy(
        self, response: Response, service: str, to: Destination, proxy_address: tuple[str, int]
    ) -> None:
        """Rewrite a redirect to the instance's own name, so that it leads back to the proxy."""
        location = response.by_name.get(b"location")
        if not self._has_new_host or not location:
            return

        proxy = self._callers_host or join_host_port(*proxy_address).encode()
        new_location = _through_proxy(location, service, to, proxy)
        if new_location != location:
            response.set(b"Location", new_location)
