"""Recover the client's address and scheme from the headers set by trusted proxies."""

from collections.abc import Collection
from ipaddress import ip_network
from typing import Final

from starlette.types import Scope

from waypost._protocol.ip import read_address

_PROXY_HEADERS: Final = (b"forwarded", b"x-forwarded-for", b"via")


class Proxies:
    """The trusted proxy networks, as configured with ``serve --proxy-from``."""

    def __init__(self, networks: Collection[str] = ()) -> None:
        self.networks = [ip_network(each, strict=False) for each in networks]

    def as_sent(self, scope: Scope) -> Scope:
        """Return the ASGI scope with the original client's address and scheme.

        The scope is returned unchanged unless the request came from a trusted proxy.
        """
        if not self._is_trusted(scope["client"][0]):
            return scope
        is_tls = _values(scope, b"x-forwarded-proto")[-1:] == ["https"]
        if is_tls:
            scope = {**scope, "scheme": "https"}
        hops = _values(scope, b"x-forwarded-for")
        # Each proxy appends one address. Use the last address that is not a trusted proxy, because
        # the client may have forged the earlier entries.
        while len(hops) > 1 and self._is_trusted(hops[-1]):
            hops.pop()
        client = read_address(hops[-1]) if hops else None
        # Ignore a forwarded loopback address. Such an address refers to the proxy's machine, so the
        # client must not be treated as local to this node.
        if client is None or client.is_loopback:
            return scope
        return {
            **scope,
            "client": (str(client), 0),
            "headers": [each for each in scope["headers"] if each[0] not in _PROXY_HEADERS],
            "is_exposed": not is_tls,
        }

    def _is_trusted(self, host: str) -> bool:
        address = read_address(host)
        return address is not None and any(address in network for network in self.networks)


def _values(scope: Scope, header: bytes) -> list[str]:
    texts = [value.decode("latin-1") for name, value in scope["headers"] if name == header]
    return [item.strip() for text in texts for item in text.split(",")]
