"""Run a cluster in the test's process.

::

    async with Cluster(tmp_path, engine="paxos") as cluster:
        await cluster.start()
        await cluster.kill(await cluster.leader())
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from tests.support.nodes import LocalServer, server_config
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._server.cluster.node_config import NodeConfig
from waypost.errors import Unavailable


class Cluster:
    """Nodes that keep their addresses and data directories across restarts.

    Leaving the ``async with`` block kills the running nodes, and fails if any node had a fatal
    error.
    """

    def __init__(
        self,
        directory: Path,
        members: Iterable[str] = "abc",
        *,
        spares: Iterable[str] = "",
        **node_options: Any,
    ) -> None:
        """Reserve the addresses without starting a node.

        Args:
            directory: The parent of the data directories, which are named after the nodes.
            members: The names of the initial members.
            spares: The names of other nodes, which a test can start with ``seeds=...``.
            node_options: Fields of ``NodeConfig`` for all nodes.
        """
        self.directory = directory
        self.members = tuple(members)
        names = (*self.members, *spares)
        ports = free_ports(len(names))
        self.addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)
        }
        self.server_options: dict[str, Mapping[str, Any]] = {}
        """Fields of ``ServerConfig`` by node name, such as ``http_port=0`` to serve HTTP."""
        self.up: dict[str, LocalServer] = {}
        """The running nodes."""
        self._node_options = node_options
        self._created: list[LocalServer] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        await self.kill(*self.up)
        assert error_type or not self.fatal_errors, self.fatal_errors

    @property
    def address(self) -> str:
        """The addresses of the initial members, in the format that clients accept."""
        return ",".join(self.addresses[name] for name in self.members)

    @property
    def fatal_errors(self) -> list[BaseException]:
        """The fatal errors of all nodes, including those that have stopped."""
        return [error for server in self._created for error in server.fatal_errors]

    def name_of(self, address: object) -> str:
        """Return the name of the node at an address."""
        return next(name for name, each in self.addresses.items() if each == str(address))

    def create(self, name: str, **node_options: Any) -> LocalServer:
        """Return a new server for a node, without starting it or adding it to ``up``."""
        address = self.addresses[name]
        members = {member: self.addresses[member] for member in self.members}
        defaults = {
            "address": address,
            "data_dir": str(self.directory / name),
            "initial_cluster": members if name in members else {},
        }
        node = NodeConfig(name=name, **defaults | self._node_options | node_options)
        ports = {"native_port": int(address.rpartition(":")[2]), "http_port": None}
        server = LocalServer(server_config(node, **{**ports, **self.server_options.get(name, {})}))
        self._created.append(server)
        return server

    async def launch(self, *names: str, **node_options: Any) -> None:
        """Start the named nodes, or all initial members, without waiting for a leader."""

        async def start_node(name: str) -> None:
            server = self.create(name, **node_options)
            await server.start()
            self.up[name] = server

        await asyncio.gather(*map(start_node, names or self.members))
        self.up = dict(sorted(self.up.items()))  # The order of startup varies between runs.

    async def start(self, *names: str, **node_options: Any) -> None:
        """Start the named nodes, or all initial members, and wait for a leader."""
        await self.launch(*names, **node_options)
        await self.leader()
        await self.secure()

    async def secure(self) -> None:
        """Secure a new cluster as ``LocalServer.secure`` does, and wait for the running nodes."""
        first, *others = self.up.values()
        before = first.node.catalog.identities.revision
        await first.secure()
        if first.node.catalog.identities.revision != before:
            await asyncio.gather(*(server.node.barrier() for server in others))

    async def leader(self) -> str:
        """Wait until the running nodes agree on a running leader, and return its name."""

        def agreed_leader() -> str:
            leaders = {server.node.leader for server in self.up.values()}
            return leaders.pop() if len(leaders) == 1 and leaders <= self.up.keys() else ""

        return await wait_until(agreed_leader, "the running nodes agree on a leader")

    async def stop(self, *names: str) -> None:
        """Gracefully stop the named nodes, or all running nodes, one after another."""
        for name in names or list(self.up):
            await self.up.pop(name).stop()

    async def kill(self, *names: str) -> None:
        """Stop the named nodes without notifying their clients or transferring leadership."""
        for name in names:
            await self.up.pop(name).kill()

    async def request(self, *request: Any) -> ClusterState:
        """Send a ``ClusterRequest`` with these arguments to the first running node."""
        return await next(iter(self.up.values())).registry.admin.cluster(ClusterRequest(*request))

    async def wait_for_status(
        self, condition: Callable[[ClusterState], bool], description: str
    ) -> None:
        """Wait until the cluster's status satisfies a condition."""

        async def is_satisfied() -> bool:
            return condition(await self.request("status"))

        await wait_until(is_satisfied, description)

    async def wait_for_voters(self, names: str) -> None:
        """Wait until exactly these nodes are voting members."""
        await self.wait_for_status(
            lambda state: sorted(m.name for m in state.members if m.votes) == sorted(names),
            f"the voters are {', '.join(names)}",
        )

    async def register(self, name: str, instance_id: str) -> None:
        """Register an instance of "orders" through a node, and retry during an election."""

        async def attempt() -> bool:
            with suppress(Unavailable):
                await self.up[name].register("orders", instance_id, host="127.1.0.1")
                return True
            return False

        await wait_until(attempt, f"node {name} accepts a write")

    async def assert_has(self, name: str, instance_id: str) -> None:
        """Check that a node accepts a write, and then also has an earlier instance of "orders"."""
        await self.register(name, f"by-{name}")
        instances = self.up[name].node.catalog.service("orders") or ()
        assert {instance_id, f"by-{name}"} <= set(instances)
