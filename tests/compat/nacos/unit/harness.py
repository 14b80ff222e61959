"""An in-process node with a controllable clock, and clients for its Nacos API."""

import time
from typing import Any

from tests.support.nacos_peer import Peer
from tests.support.nodes import LocalServer
from waypost.model import Record


class NacosHarness:
    """The server's clock runs ``ahead_s`` seconds ahead of real time."""

    server: LocalServer

    def __init__(self) -> None:
        self.ahead_s = 0
        self.peers: list[Peer] = []

    def clock(self) -> int:
        return time.monotonic_ns() + self.ahead_s * 10**9

    async def connect(self, address: str = "", **options: Any) -> Peer:
        address = address or self.server.addresses["nacos"]
        self.peers.append(peer := await Peer.connect(address, **options))
        return peer

    def records(self, service: str) -> list[Record]:
        return list(self.server.registry.unfiltered.catalog.records(service))

    async def http(self, request: str, status: int = 200, **params: Any) -> Any:
        method, path = request.split()
        response = await self.server.request(f"/nacos{path}", status, method=method, params=params)
        return response.json() if "json" in response.headers["content-type"] else response.text
