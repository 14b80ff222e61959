"""Converts between the base URL of a provider and the fields of an ``Instance``.

An instance has fields for the host and the port. The scheme and the path are in its metadata.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from waypost._base.net.host_port import url_host
from waypost._base.protocol.calls.destinations import destination_of
from waypost.errors import Invalid
from waypost.model import Instance, validate_host

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
SCHEME: Final = "scheme"  # The metadata key for the scheme of a provider's URL.
PATH: Final = "path"  # The metadata key for the path of a provider's URL.

# Matches a URL's scheme and authority. `urlsplit` is fast only for the 128 URLs that it caches.
_ORIGIN: Final = re.compile(r"([^:/?#]*)://([^/?#]*)")


class UrlParts(NamedTuple):
    scheme: str
    host: str
    port: int
    path: str


def url_of(instance: Instance) -> str:
    """Build the base URL of an instance. The scheme defaults to http, unless TLS is declared."""
    destination = destination_of(instance, called="")
    # The scheme in the metadata describes only the instance's main port.
    declared = instance.meta.get(SCHEME) if destination.port == instance.port else None
    scheme = declared or ("https" if destination.uses_tls else "http")
    port = "" if _DEFAULT_PORTS.get(scheme) == destination.port else f":{destination.port}"
    return f"{scheme}://{url_host(instance.host)}{port}{instance.meta.get(PATH, '')}"


def split_url(url: str) -> UrlParts:
    """Split a URL into scheme, host, port and path, or raise ``Invalid``."""
    try:
        parts = urlsplit(url)
        port = parts.port or _DEFAULT_PORTS.get(parts.scheme)
    except ValueError as error:
        raise _invalid(url, str(error)) from error
    if not parts.scheme or not parts.hostname:
        raise _invalid(url, "the scheme or host is missing")
    if port is None:
        raise _invalid(url, f"the scheme {parts.scheme} has no default port")
    if parts.username is not None or parts.query or parts.fragment:
        raise _invalid(url, "a username, query or fragment is not allowed")
    validate_host(parts.hostname)
    return UrlParts(parts.scheme, parts.hostname, port, parts.path)


def _invalid(url: str, problem: str) -> Invalid:
    return Invalid(
        f"The URL {url!r} is invalid ({problem}). Use the form 'http://host:port/path'.",
        field="url",
    )


def origin_of(url: str) -> str:
    """Return the scheme, host and port of a URL, such as "http://10.0.0.5:9001", or ""."""
    found = _ORIGIN.match(url)
    return f"{found[1].lower()}://{found[2]}" if found else ""
