"""Recover the client's address and scheme from the headers set by trusted proxies."""

from collections.abc import Collection
from ipaddress import ip_network
from typing import Final

from msgspec.structs import replace

from waypost._net.ip import read_address
from waypost._server.api.http_server.request import Request

_PROXY_HEADERS: Final = ("forwarded", "x-forwarded-for", "via")


class Proxies:
    """The trusted proxy networks, as configured with ``serve --proxy-from``."""

    def __init__(self, networks: Collection[str] = ()) -> None:
        self.networks = [ip_network(network, strict=False) for network in networks]

    def unwrap(self, request: Request) -> None:
        """Give a request from a trusted proxy the address and scheme of the original client."""
        if not self._is_trusted(request.client.address):
            return

        schemes = _values(request, "x-forwarded-proto")
        is_tls = bool(schemes) and schemes[-1] == "https"
        client = replace(request.client, is_forwarded=True)
        request.client = client
        if is_tls:
            client.scheme = "https"

        hops = _values(request, "x-forwarded-for")
        # Each proxy appends one address. Use the last address that is not a trusted proxy, because
        # the client may have forged the earlier entries.
        while len(hops) > 1 and self._is_trusted(hops[-1]):
            hops.pop()
        address = read_address(hops[-1]) if hops else None

        # Ignore a forwarded loopback address. Such an address refers to the proxy's machine, so the
        # client must not be treated as local to this node.
        if address is not None and not address.is_loopback:
            client.address = str(address)
            client.is_exposed = not is_tls
            headers = request.headers.items()
            request.headers = {name: value for name, value in headers if name not in _PROXY_HEADERS}

    def _is_trusted(self, host: str) -> bool:
        address = read_address(host)
        return address is not None and any(address in network for network in self.networks)


def _values(request: Request, header: str) -> list[str]:
    text = request.headers.get(header)
    return [] if text is None else [item.strip() for item in text.split(",")]
