"""A cluster of node processes, and requests to single members."""

import asyncio
import contextlib
from pathlib import Path
from typing import Protocol, Self

from tests.support.namespaces import PORT
from tests.support.ports import free_ports
from tests.support.processes import NodeProcess
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.frames import Frame, FrameReader, encode_frame
from waypost._client.link.connection import error_of
from waypost.errors import WaypostError


class Hosts(Protocol):
    """Machines with their own IP addresses, such as those of a ``Network``."""

    hosts: dict[str, str]

    def at(self, name: str) -> list[str]:
        """Return the prefix that runs a command on a machine."""
        ...


class ClusterProcesses:
    """The nodes a, b and c on loopback, or one node on each machine of a network.

    A ``with`` block starts the nodes, waits until they are ready, and kills them at the end.
    """

    def __init__(self, directory: Path, *options: str, network: Hosts | None = None) -> None:
        if network is None:
            ports = zip("abc", free_ports(3), strict=True)
            addresses = {name: f"127.0.0.1:{port}" for name, port in ports}
        else:
            addresses = {name: f"{host}:{PORT}" for name, host in network.hosts.items()}
        members = ",".join(f"{name}={address}" for name, address in addresses.items())
        self.nodes: dict[str, NodeProcess] = {}
        for name, address in addresses.items():
            more, at = [*options, "--cluster", members], list[str]()
            if network is not None:
                more += ["--host", network.hosts[name], "--insecure"]
                at = network.at(name)
            self.nodes[name] = NodeProcess(
                *more, name=name, directory=directory / name, address=address, at=at
            )

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.stop()
            raise

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> Self:
        """Start all nodes, and wait until they are ready."""
        for node in self.nodes.values():
            node.begin()
        for node in self.nodes.values():
            node.wait_ready()
        return self

    def stop(self) -> None:
        """Kill all nodes."""
        for node in self.nodes.values():
            node.kill()

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes.values() if node.is_running]

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes.values()]

    async def state(self) -> admin_wire.ClusterState:
        """Return the cluster's state according to the first node that responds."""

        async def first_response() -> admin_wire.ClusterState | None:
            for node in self.running:
                with contextlib.suppress(OSError, WaypostError):
                    return await request(node.address, admin_wire.ClusterRequest("status"))
            return None

        return await wait_until(first_response, "a node reports the cluster's state")

    async def leader(self) -> NodeProcess:
        """Wait until a running node is the leader, and return it."""

        async def running_leader() -> NodeProcess | None:
            node = self.nodes.get((await self.state()).leader)
            return node if node in self.running else None

        return await wait_until(running_leader, "a running node is the leader")

    async def leader_but(self, spared: str) -> NodeProcess:
        """Return the leader. If its HTTP address is ``spared``, transfer leadership first."""
        leader = await self.leader()
        if leader.http == spared:
            await self.transfer_from(leader)
        return await self.leader()

    async def transfer_from(self, leader: NodeProcess) -> None:
        """Transfer leadership, and retry until another member has caught up and taken it."""

        async def is_transferred() -> bool:
            if await self.leader() is not leader:
                return True
            with contextlib.suppress(OSError, WaypostError):
                await request(leader.address, admin_wire.ClusterRequest("transfer"))
            return False

        await wait_until(is_transferred, f"{leader.name} is no longer the leader")

    async def wait_for_members(self, names: str) -> admin_wire.ClusterState:
        """Wait until exactly these nodes vote, all of them are reachable, and one is the leader."""

        async def complete_state() -> admin_wire.ClusterState | None:
            state = await self.state()
            voters = [member for member in state.members if member.votes]
            is_complete = sorted(member.name for member in voters) == sorted(names)
            is_reachable = all(member.role != "away" for member in voters)
            return state if is_complete and is_reachable and state.leader else None

        return await wait_until(complete_state, f"the members {', '.join(names)} vote")


class RawConnection:
    """A native connection to one node that sends one request at a time and never retries."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._frames = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._received: list[Frame] = []

    @classmethod
    async def open(cls, address: str, client: str = "") -> Self:
        connection = cls(*await asyncio.open_connection(*split_host_port(address)))
        hello = wire.Hello(wire.PROTOCOL_VERSION, "test", client)
        try:
            await connection.request(wire.HELLO, 1, wire.encode(hello))
        except BaseException:
            connection.close()
            raise
        return connection

    async def request(self, kind: int, frame_id: int, body: bytes) -> bytes:
        """Send a frame, and return the body of its response. A fault is raised."""
        self._writer.write(encode_frame(kind, frame_id, body))
        while True:
            while self._received:
                response_kind, response_id, response = self._received.pop(0)
                if response_kind == wire.FAULT:
                    raise error_of(wire.decode_fault(response))
                if response_id == frame_id and response_kind not in (wire.PING, wire.PONG):
                    return response
            chunk = await self._reader.read(1 << 16)
            if not chunk:
                raise ConnectionResetError("The node closed the connection.")
            self._received += self._frames.feed(chunk)

    def close(self) -> None:
        self._writer.transport.abort()


async def request_once(address: str, kind: int, body: object) -> bytes:
    """Send one request to one node on a new connection, and return the body of the response."""
    async with asyncio.timeout(TIMEOUT_S):
        with contextlib.closing(await RawConnection.open(address)) as connection:
            return await connection.request(kind, 2, wire.encode(body))


async def request(address: str, body: admin_wire.ClusterRequest) -> admin_wire.ClusterState:
    """Send a cluster request to one node."""
    return admin_wire.decode_cluster_state(await request_once(address, wire.CLUSTER, body))


async def linearizable(address: str, service: str) -> set[str]:
    """Return the ids of a service's instances from a linearizable read at one node."""
    resolve = wire.Resolve(service, consistency="linearizable")
    response = wire.decode_resolved(await request_once(address, wire.RESOLVE, resolve))
    return {record.instance.id for record in response.records}
