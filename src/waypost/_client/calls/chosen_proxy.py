"""Tells a proxy that the program has chosen from one that comes from the environment.

A request goes to a chosen proxy even if its host names a service, because that proxy may be a
filter for untrusted URLs. Calls to services bypass the environment's proxies.

Libraries and SDKs read the environment by themselves, and pass the result on in the same arguments
that a program uses. Only a proxy's address therefore shows where it comes from.
"""

from typing import Final
from urllib.parse import urlsplit
lazy from urllib.request import getproxies

# Libraries read only these variables. Any other, such as $EGRESS_PROXY, is the program's own.
_SCHEMES: Final = "http", "https", "ws", "wss", "grpc", "all"
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


def is_chosen(proxy: object) -> bool:
    """Return True if ``proxy`` is the URL of a proxy that the environment does not name."""
    if not proxy:
        return False

    environment = getproxies()
    addresses = [_address_of(environment[scheme]) for scheme in _SCHEMES if scheme in environment]
    return _address_of(str(proxy)) not in addresses


def _address_of(proxy: str) -> tuple[str | None, int | None]:
    try:
        url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        return url.hostname, url.port or _DEFAULT_PORTS.get(url.scheme)
    except ValueError:  # The client library reports a malformed URL.
        return proxy, None
