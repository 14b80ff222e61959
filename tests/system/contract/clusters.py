"""An in-process cluster for one engine."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from importlib import import_module
from itertools import starmap
from pathlib import Path
from typing import Any

import httpx2

from tests.support import clusters
from tests.support.etcd import EtcdServer, abandon_lease, renews_lease
from tests.support.native_peer import Peer
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.contract.engines import Engine
from waypost._base.net.event_loop import new_event_loop
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native.commands import Command, Deregister
from waypost._base.protocol.native.wire import NodeStatus, Resolve
from waypost._client.connect import Connector, connect
from waypost._consensus.core.settings import Settings
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Unavailable, WaypostError


class Cluster(clusters.Cluster):
    """Starts, breaks and repairs the nodes of any engine, so that the tests need no branches."""

    def __init__(self, engine: Engine, directory: Path, **options: Any) -> None:
        self.engine, self.names = engine, engine.nodes
        self._etcd = EtcdServer(directory).start() if engine.name == "etcd" else None
        options["engine"] = engine.name
        if self._etcd is not None:
            options["etcd"] = EtcdSettings(endpoints=(self._etcd.endpoint,))
        if self._etcd is not None or not engine.is_durable:
            options["data_dir"] = ""
        if self._etcd is not None or len(engine.nodes) == 1:
            options["initial_cluster"] = {}
        super().__init__(directory, engine.nodes, **options)

    # Access to the nodes

    def after(self, name: str) -> str:
        """Return the next node, which is the same node if there is only one."""
        return self.names[(self.names.index(name) + 1) % len(self.names)]

    def client(self, name: str = "") -> Connector:
        """Return a client that first connects to the named node, or to any node."""
        address = self.addresses[name] if name else self.address
        return connect(address, timeout=TIMEOUT_S, cache_dir=None)

    @contextlib.asynccontextmanager
    async def peer(self, name: str, client: str = "") -> AsyncIterator[Peer]:
        """Open a raw connection to a node, and wait until the node accepts the handshake.

        While the test waits for a frame, the peer responds to pings and skips GOING frames.
        """
        peer = await Peer.connect(split_host_port(self.addresses[name]))
        peer.responds_to_pings = True  # A slow write or an election outlasts the ping interval.

        async def try_handshake() -> bool:
            with contextlib.suppress(Unavailable):
                return bool(await peer.hello(client))
            return False

        try:
            await wait_until(try_handshake, f"node {name} accepts clients")
            yield peer
        finally:
            peer.abort()

    @contextlib.asynccontextmanager
    async def http(self, name: str) -> AsyncIterator[httpx2.AsyncClient]:
        """Return a client of a node's REST API."""
        server = self.up[name]
        if not server.http_address:
            await server.open_http(0)
        base = f"http://{server.http_address}/api/v1"
        async with httpx2.AsyncClient(base_url=base, timeout=TIMEOUT_S, verify=False) as client:
            yield client

    def status(self, name: str) -> NodeStatus:
        return self.up[name].registry.status()

    async def state(self, name: str) -> dict[tuple[str, str], Any]:
        """Return all records of a node, after it has applied every acknowledged write."""
        node = self.up[name].node
        await node.barrier()
        return {
            (service, key): record
            for service in node.catalog.service_names()
            for key, record in (node.catalog.service(service) or {}).items()
        }

    async def versions(self, name: str, service: str) -> dict[str, str]:
        """Return the version of each instance of a service, from a linearizable read at a node."""
        request = Resolve(service, consistency="linearizable")
        result = await self.up[name].registry.unfiltered.resolve(request)
        return {each.instance.id: each.instance.version for each in result.records}

    def leader_or_any(self) -> str:
        """Return the leader, whose loss disturbs a cluster most, or any node if there is none."""
        leader = next(iter(self.up.values())).node.leader
        return leader if leader in self.up else next(iter(self.up))

    # Faults

    async def start(self, *names: str, **node_options: Any) -> None:
        """Start the named nodes, or all nodes, and wait until the running nodes are ready."""
        await self.launch(*names, **node_options)
        await self.wait_ready()
        await self.secure()

    async def kill(self, *names: str) -> None:
        if self._etcd is not None:
            for name in names:
                abandon_lease(self.up[name].node)
        await super().kill(*names)

    async def cut_off(self, name: str) -> None:
        """Take the quorum away from a node."""
        if self._etcd is not None:
            self._etcd.pause()
        else:
            await self.kill(*(each for each in self.names if each != name))

    async def wait_ready(self) -> None:
        """Wait until the running nodes accept writes and are connected to each other."""
        await wait_until(self._is_ready, lambda: [self.status(name) for name in self.up])

    async def heal(self) -> None:
        """Restore the quorum, start the missing nodes, and wait until all have caught up."""
        if self._etcd is not None:
            self._etcd.resume()
            for server in self.up.values():
                await wait_until(ignoring_errors(partial(renews_lease, server.node)))
                await server.node.barrier()
        if down := [name for name in self.names if name not in self.up]:
            await self.launch(*down)
        await self.wait_ready()
        for name in self.names:
            await self.up[name].node.barrier()

    async def clear(self) -> None:
        """Remove the instances of earlier tests, which would otherwise stay as suspects."""
        name = self.names[0]
        if commands := list[Command](starmap(Deregister, await self.state(name))):
            await self.up[name].registry.write(commands)
        for server in self.up.values():  # A follower may not have applied the removals yet.
            await server.node.barrier()

    def _is_ready(self) -> bool:
        nodes = [server.node for server in self.up.values()]
        for node in nodes:
            # The builds are those of the connected nodes.
            connected = {node.name, *node.peers.builds()} & {*node.engine.status.members}
            if not node.is_ready()[0] or not connected >= self.up.keys():
                return False
        leaders = {node.leader for node in nodes}
        return not self.engine.has_leader or (len(leaders) == 1 and leaders <= self.up.keys())


class ThreadedCluster(Cluster):
    """A cluster on real time, with its own thread and event loop.

    ``run`` executes async tests on the same loop. Blocking code runs in other threads.
    """

    def __init__(self, engine: Engine, directory: Path, settings: Settings) -> None:
        super().__init__(engine, directory, settings=settings)
        import_module("waypost._server.api.rest.app")  # The import would stall the nodes' loop.
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def run[T](self, scenario: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the nodes' loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(scenario, self._loop).result()

    def close(self) -> None:
        """Stop the nodes, the loop and etcd."""
        try:
            self.run(self.heal())
            self.run(self.stop())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            if not self.up:  # Closing the loop would wait for the nodes that failed to stop.
                self._loop.close()
            if self._etcd is not None:
                self._etcd.stop()


def ignoring_errors(attempt: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[object]]:
    """Wrap a condition so that it is false while a node is down or rejects the request."""

    async def condition() -> object:
        with contextlib.suppress(WaypostError, OSError, EOFError):
            return await attempt()
        return False

    return condition
