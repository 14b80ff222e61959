"""Proxies whose word is believed about who a client is, and whether it came by TLS."""

from collections.abc import Collection
from ipaddress import ip_network
from typing import Final

from starlette.types import Scope

from waypost._protocol.ip import read_address

_OF_PROXIES: Final = (b"forwarded", b"x-forwarded-for", b"via")


class Proxies:
    """The networks of ``serve --proxy-from``."""

    def __init__(self, networks: Collection[str] = ()) -> None:
        self.networks = [ip_network(each, strict=False) for each in networks]

    def as_sent(self, scope: Scope) -> Scope:
        """A request as its client has sent it, if it came through one of these."""
        if not self._has(scope["client"][0]):
            return scope
        is_tls = _values(scope, b"x-forwarded-proto")[-1:] == ["https"]
        if is_tls:
            scope = {**scope, "scheme": "https"}
        hops = _values(scope, b"x-forwarded-for")
        # Each proxy appends one.  What stands before the last that is no proxy may be made up.
        while len(hops) > 1 and self._has(hops[-1]):
            hops.pop()
        client = read_address(hops[-1]) if hops else None
        if client is None or client.is_loopback:  # that is the loopback of another machine
            return scope
        return {
            **scope,
            "client": (str(client), 0),
            "headers": [each for each in scope["headers"] if each[0] not in _OF_PROXIES],
            "is_exposed": not is_tls,
        }

    def _has(self, host: str) -> bool:
        address = read_address(host)
        return address is not None and any(address in network for network in self.networks)


def _values(scope: Scope, header: bytes) -> list[str]:
    texts = [value.decode("latin-1") for name, value in scope["headers"] if name == header]
    return [item.strip() for text in texts for item in text.split(",")]
