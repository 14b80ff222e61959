"""An in-process cluster for one engine, with its own thread and event loop.

``run`` executes async tests on the same loop. Blocking code runs in other threads.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from importlib import import_module
from itertools import starmap
from pathlib import Path
from typing import Any, TypeVar

import httpx2

from tests.support.native_peer import Peer
from tests.support.ports import free_ports
from tests.system.contract.engines import Engine
from tests.system.etcd.servers import EtcdServer
from waypost._client.connect import Connector, connect
from waypost._consensus.core.settings import Settings
from waypost._protocol.commands import Command, Deregister
from waypost._protocol.wire import NodeStatus, Resolve
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.engine.etcd.external_log import EtcdEpoch
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.runtime.event_loop import new_event_loop
from waypost.errors import Unavailable, WaypostError

_T = TypeVar("_T")
PATIENCE_S = 40


class Cluster:
    """The nodes by name; those that are down are not in ``up``."""

    def __init__(self, engine: Engine, directory: Path, settings: Settings) -> None:
        self.engine = engine
        self._settings = settings
        ports = free_ports(len(engine.nodes))
        self.addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip(engine.nodes, ports, strict=True)
        }
        self.up: dict[str, Server] = {}
        self.failures: list[BaseException] = []
        self._directory = directory
        self._etcd = EtcdServer(directory).start() if engine.asks == "etcd" else None
        self._is_cut_off = False
        import_module("waypost._server.api.rest.app")  # it takes a while: not on the nodes' loop
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    # From the test's thread

    def run(self, scenario: Coroutine[Any, Any, _T]) -> _T:
        """Run it on the loop of the nodes, to its end."""

        async def in_time() -> _T:
            async with asyncio.timeout(PATIENCE_S):
                return await scenario

        return asyncio.run_coroutine_threadsafe(in_time(), self._loop).result()

    def close(self) -> None:
        """Leave nothing behind."""
        try:
            self.run(self.heal())
            self.run(self.stop())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            if not self.up:  # or it would wait for the nodes that could not be stopped
                self._loop.close()
            if self._etcd is not None:
                self._etcd.stop()

    # Where it is

    @property
    def names(self) -> tuple[str, ...]:
        """Of all nodes."""
        return self.engine.nodes

    @property
    def address(self) -> str:
        """All addresses, as a client is given them."""
        return ",".join(self.addresses.values())

    def after(self, name: str) -> str:
        """Another node, or the same where there is only one."""
        return self.names[(self.names.index(name) + 1) % len(self.names)]

    def client(self, name: str = "", *, timeout: float = 15) -> Connector:
        """A client that begins at a node, or at any."""
        address = self.addresses[name] if name else self.address
        return connect(address, timeout=timeout, cache_dir=None)

    @contextlib.asynccontextmanager
    async def peer(self, name: str, client: str = "") -> AsyncIterator[Peer]:
        """A raw connection to a node, greeted as soon as it takes clients."""
        host, port = self.addresses[name].split(":")
        peer = await Peer.connect((host, int(port)), 0)
        try:
            async with asyncio.timeout(20):
                while not await _try_handshake(peer, client):
                    await asyncio.sleep(0.01)  # it started just now, and waits for the others
            yield peer
        finally:
            peer.abort()

    @contextlib.asynccontextmanager
    async def http(self, name: str) -> AsyncIterator[httpx2.AsyncClient]:
        """A client of a node's HTTP API."""
        node = self.up[name]
        if not node.http_address:
            await node.open_http(0)
        base = f"http://{node.http_address}/api/v1"
        async with httpx2.AsyncClient(base_url=base, timeout=10, verify=False) as client:
            yield client

    def status(self, name: str) -> NodeStatus:
        """What a node says of itself."""
        return self.up[name].registry.status()

    async def state(self, name: str) -> dict[tuple[str, str], Any]:
        """All that a node holds, once it has all that was acknowledged before."""
        node = self.up[name].node
        await node.barrier()
        return {
            (service, key): record
            for service in node.catalog.service_names()
            for key, record in (node.catalog.service(service) or {}).items()
        }

    async def reads(self, name: str, service: str) -> dict[str, str]:
        """The versions of a service's instances, read linearizably at a node."""
        request = Resolve(service, consistency="linearizable")
        result = await self.up[name].registry.unfiltered.resolve(request)
        return {each.instance.id: each.instance.version for each in result.records}

    def caretaker(self) -> str:
        """The node whose loss costs most: the one that leads, or any."""
        leader = next(iter(self.up.values())).node.leader
        return leader if leader in self.up else next(iter(self.up))

    # What happens to it

    async def start(self, *names: str) -> None:
        """Start these, or all; returns when every node that is up takes writes."""
        await self.begin(*names)
        await self.led()

    async def begin(self, *names: str) -> None:
        """Start the named nodes, or all. Wait until they listen, but not until they catch up."""
        nodes = {name: self._node(name) for name in names or self.names}
        await asyncio.gather(*(node.start() for node in nodes.values()))
        self.up.update(nodes)

    async def stop(self, *names: str) -> None:
        """Stop these, or all, as a planned restart does."""
        for name in names or list(self.up):
            await self.up.pop(name).stop()

    async def kill(self, *names: str) -> None:
        """Stop these without a word: no client is told, no other node takes over."""
        for name in names:
            node = self.up.pop(name)
            node.native.shut()
            for connection in node.native.connections:
                connection.abort()
            await node.stop_listeners()
            if self._etcd is not None:
                engine = node.node.engine
                assert isinstance(engine, MemberEngine)
                assert isinstance(engine._external, EtcdEpoch)
                _crash(node, engine._external)
                await node.node.peers.close()
            else:
                await node.node.stop()

    async def cut_off(self, name: str) -> None:
        """Take the majority away from a node."""
        self._is_cut_off = True
        if self._etcd is not None:
            self._etcd.pause_process()
        else:
            await self.kill(*(each for each in self.names if each != name))

    async def led(self) -> None:
        """Wait until every node that is up takes writes."""
        await until(self._is_led)

    async def heal(self) -> None:
        """Have every node up, and a majority there."""
        if self._is_cut_off and self._etcd is not None:
            self._etcd.go_on()
        self._is_cut_off = False
        down = [name for name in self.names if name not in self.up]
        if down:
            await self.start(*down)
        await self.led()
        for name in self.names:
            await self.up[name].node.barrier()

    async def clear(self) -> None:
        """Remove the instances of earlier tests, whose abandoned leases would pause eviction."""
        name = self.names[0]
        if commands := list[Command](starmap(Deregister, await self.state(name))):
            await self.up[name].registry.write(commands)
        await until(lambda: not any(self.status(each).eviction_paused for each in self.names))

    def _is_led(self) -> bool:
        nodes = [each.node for each in self.up.values()]
        if not all(node.is_ready()[0] for node in nodes):
            return False
        leaders = {node.leader for node in nodes}
        return not self.engine.elects or (len(leaders) == 1 and leaders <= set(self.up))

    def _node(self, name: str) -> Server:
        engine, address = self.engine, self.addresses[name]
        config = NodeConfig(
            name=name,
            address=address,
            data_dir=str(self._directory / name) if engine.keeps and not self._etcd else "",
            initial_cluster=self.addresses if engine.asks == "nodes" else {},
            engine=engine.name,
            settings=self._settings,
            etcd=EtcdSettings(endpoints=(self._etcd.endpoint,) if self._etcd else ()),
        )
        port = int(address.rpartition(":")[2])
        return Server(
            ServerConfig(node=config, native_port=port, http_port=None),
            on_fatal=self.failures.append,
        )


def _crash(node: Server, part: EtcdEpoch) -> None:
    """What a node is to etcd whose process is gone."""
    node.node.ticker.stop()
    part.node_leases.vanish()
    tasks = [*part.log.tasks, part._task]
    for task in tasks:
        assert task is not None
        task.cancel()
    part.client.close()


async def _try_handshake(peer: Peer, client: str) -> bool:
    try:
        await peer.hello(client)
    except Unavailable:
        return False
    return True


async def until(condition: Callable[[], bool], seconds: float = 20) -> None:
    """Wait for what nobody tells of."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.005)


async def eventually(attempt: Callable[[], Awaitable[bool]], seconds: float = 20) -> None:
    """The same, for what has to be asked for, and may be refused meanwhile."""
    async with asyncio.timeout(seconds):
        while True:
            with contextlib.suppress(WaypostError, OSError, EOFError):
                if await attempt():
                    return
            await asyncio.sleep(0.01)
