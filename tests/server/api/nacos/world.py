"""A node in this process, whose time a test can move on, and clients of its Nacos door."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.server.api.mounted import Mounted, mounted
from tests.server.api.nacos.peer import Peer

from waypost._server.app import new_event_loop
from waypost._server.cluster.bootstrap import NodeConfig
from waypost.model import Record


class World:
    there: Mounted

    def __init__(self) -> None:
        self.ahead_s = 0
        self.peers: list[Peer] = []

    def clock(self) -> int:
        return time.monotonic_ns() + self.ahead_s * 10**9

    async def connect(self, address: str = "", **options: Any) -> Peer:
        address = address or self.there.standalone.nacos_address
        self.peers.append(peer := await Peer.connect(address, **options))
        return peer

    def records(self, service: str) -> list[Record]:
        return list(self.there.registry.catalog.records(service))

    async def http(self, request: str, status: int = 200, **params: Any) -> Any:
        method, path = request.split()
        answer = await self.there.ask(f"/nacos{path}", status, method=method, params=params)
        return answer.json() if "json" in answer.headers["content-type"] else answer.text


async def until(is_so: Callable[[], object]) -> None:
    while not is_so():
        await asyncio.sleep(0.005)


def in_world(test: Callable[[World], Any], *, is_secured: bool = False) -> Callable[..., None]:
    async def main(directory: Path) -> None:
        world, options = World(), {}
        if is_secured:
            config = NodeConfig(data_dir=str(directory), must_be_secured=True)
            options = {"config": config, "https_port": 0}
        async with asyncio.timeout(60), mounted(clock=world.clock, **options) as world.there:
            try:
                await test(world)
            finally:
                for peer in world.peers:
                    peer.transport.abort()

    def run(tmp_path: Path, caplog) -> None:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(main(tmp_path))
        assert not [each for each in caplog.records if each.levelname == "ERROR"]

    return run


def in_secured_world(test: Callable[[World], Any]) -> Callable[..., None]:
    return in_world(test, is_secured=True)
