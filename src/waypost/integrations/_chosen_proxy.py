"""Tells a proxy that the program has chosen from one that comes from the environment.

A request goes to a chosen proxy even if its host names a service, because that proxy may be a
filter for untrusted URLs. Calls to services bypass the environment's proxies.

Libraries and SDKs read the environment by themselves, and pass the result on in the same arguments
that a program uses. So unless a client ignores the environment (``trust_env=False``), only a
proxy's address shows where it comes from.
"""

from contextvars import ContextVar
from typing import Final
from urllib.parse import urlsplit
lazy from urllib.request import getproxies

# Libraries read only these variables. Any other, such as $EGRESS_PROXY, is the program's own.
_SCHEMES: Final = "http", "https", "ws", "wss", "grpc", "all"
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}

# The `trust_env` of the requests session that is sending, which its adapter and urllib3 cannot see.
TRUSTS_ENVIRONMENT: Final = ContextVar("waypost_trusts_environment", default=True)


def is_chosen(proxy: object, scheme: str | None = None, *, trusts_env: bool = True) -> bool:
    """Return True if ``proxy`` is the URL of a proxy that cannot have come from the environment.

    ``scheme`` is that of the request's URL, and ``trusts_env`` is the client's ``trust_env``.
    """
    if not proxy:
        return False
    if not (trusts_env and TRUSTS_ENVIRONMENT.get()):
        return True

    # Clients for WebSockets and gRPC also read the variables of other schemes.
    names = (scheme, "all") if scheme in ("http", "https") else _SCHEMES
    environment = getproxies()
    addresses = [_address_of(url) for name, url in environment.items() if name in names]
    return _address_of(str(proxy)) not in addresses


def _address_of(proxy: str) -> tuple[str | None, int | None]:
    try:
        url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        return url.hostname, url.port or _DEFAULT_PORTS.get(url.scheme)
    except ValueError:  # The client library reports a malformed URL.
        return proxy, None
