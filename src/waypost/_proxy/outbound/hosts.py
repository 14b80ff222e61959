"""Decides which ``Host`` and ``Origin`` a request may have, and points redirects to the proxy.

Any web page can make a browser send requests to a local port, also under the page's own domain
(DNS rebinding). The browser names the page in ``Host`` or ``Origin``. For an image or a link, it
only sends ``Sec-Fetch-Site: cross-site``, and only to the spellings of loopback that it trusts (W3C
Secure Contexts, section 3.1).
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from waypost._net.host_port import parse_host_port
from waypost._net.http.stream import Request
from waypost._net.ip import read_address
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.errors import ProxyError, bad_request

_URL: Final = re.compile(rb"(?i)(?:(?P<scheme>https?|wss?):)?//(?P<host>[^/?#]*)(?P<rest>.*)")
_SIGNED_URL: Final = re.compile(rb"(?i)[?&]x-(?:amz|goog)-signature=")
_NAME_CHARS_MAX: Final = 253
"""The length of the longest DNS name, at which an error cuts a name."""


class Hosts:
    """The names that the requests on one connection may use."""

    def __init__(self, service: str, local: tuple[str, int], allowed: Iterable[str]) -> None:
        """Allow the host ``service``, the connection's ``local`` address and some glob patterns."""
        # The name without the suffix is allowed too, unless a dot could make it a public domain.
        short = service.removesuffix(".waypost")
        self._service_names = (service,) if "." in short else (service, short)
        self._local = local
        self._allowed = allowed
        self._own_host: bytes | None = None
        """The latest ``Host`` that has named the proxy. Most callers never send another."""

    def admit(self, request: Request) -> bool:
        """Return True if the request's ``Host`` names the proxy or the service, or is missing.

        False means that the request is allowed too, but names another host or port.

        Raises:
            ProxyError: The request is not allowed, or has no valid host.
        """
        headers = request.by_name
        if request.target[:1] != b"/" and request.target != b"*":
            _to_origin_form(request)

        origin = headers.get(b"origin")
        if origin is not None:
            _, _, origin_host = origin.rpartition(b"://")
            name, _ = _split(origin_host)
            if not (self._is_local(name) or name in self._service_names):
                self._require_allowed("Origin", name)
        elif headers.get(b"sec-fetch-site") == b"cross-site" and not self._allowed:
            raise _denial("a request that another web site has caused", "NAME")

        host = request.authority
        if host is None or host == self._own_host:
            return True

        name, port = _split(host)
        if not name:
            raise bad_request("The request has no valid Host. Send exactly one Host header.")

        _, local_port = self._local
        names_proxy = self._is_local(name) and port in (0, local_port)
        if names_proxy or name in self._service_names:
            self._own_host = host
            return True

        if not self._is_local(name):
            self._require_allowed("Host", name)
        return False

    def _is_local(self, name: str) -> bool:
        if (address := read_address(name)) is None:
            return name == "localhost"
        if address.is_loopback:
            # Browsers do not trust other spellings, such as an IPv4 address that is mapped to IPv6.
            return name == str(address)

        local_host, _ = self._local
        return name == local_host

    def _require_allowed(self, header: str, name: str) -> None:
        if not any(fnmatchcase(name, pattern) for pattern in self._allowed):
            name = name[:_NAME_CHARS_MAX]
            raise _denial(f"the {header} {name!r}", name or "'*'")


def has_signed_host(request: Request) -> bool:
    """Return True if the request has an AWS Signature Version 4, which always covers ``Host``."""
    is_signed = request.by_name.get(b"authorization", b"").startswith((b"AWS4-", b"GOOG4-"))
    return is_signed or _SIGNED_URL.search(request.target) is not None


def through_proxy(location: bytes, service: str, to: Destination, proxy: bytes) -> bytes:
    """Replace the host of a redirect with ``proxy``, if the redirect leads to the service."""
    if (url := _URL.fullmatch(location)) is None:
        return location

    name, port = _split(url["host"])
    is_to_instance = name == to.name and port in (0, 80, 443, to.port)
    if name != service and not is_to_instance:
        return location

    # An instance that requires TLS would repeat its redirect forever.
    scheme = (url["scheme"] or b"http").lower()
    if scheme in (b"https", b"wss") and not to.has_own_tls:
        return location

    local_scheme = b"ws" if scheme.startswith(b"ws") else b"http"
    return b"%s://%s%s" % (local_scheme, proxy, url["rest"])


def _to_origin_form(request: Request) -> None:
    """Move the host of an absolute target into ``Host`` (RFC 9112, section 3.2.2)."""
    if (url := _URL.fullmatch(request.target)) is None:
        raise bad_request("The request's target is not valid. Send a path, such as /orders.")
    request.authority = url["host"]
    request.target = b"/" + url["rest"].removeprefix(b"/")


def _split(host: bytes) -> tuple[str, int]:
    """Return the name, or "" if the host is malformed, and the port, or 0 if there is none."""
    try:
        name, port = parse_host_port(host.decode().lower(), 0)
    except ValueError:
        return "", 0
    return name.removesuffix("."), port


def _denial(subject: str, name: str) -> ProxyError:
    return ProxyError(
        "http_request_denied",
        f"The proxy refuses {subject}, so that web pages cannot use it. If you forward the "
        f"requests of your own site, start Waypost with --allow-host {name}. In a file, the "
        "key is allow_host.",
    )
