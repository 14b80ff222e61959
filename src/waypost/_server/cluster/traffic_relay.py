"""Relay traffic reports between diskless nodes on the etcd engine, which have no peer links.

Each node connects to the others as a client, with the operator token if the registry is secured.
The reports do not pass through etcd, because etcd would keep every one of them until its next
compaction. A node that makes no reports opens no connections.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from waypost._client.connection import ClientOrigin, Connection, open_connection
from waypost._protocol.addresses import parse_addresses
from waypost._protocol.connection_string import ConnectionString
from waypost._protocol.problems import NodeProblem
from waypost._protocol.versions import V3
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.node import Node
from waypost._server.transport import peer_frames
from waypost.errors import WaypostError, with_cause

CONNECT_S: Final = 2.0
"""The connect timeout, and the pause after a failure. Reports that arrive meanwhile may be lost."""
QUEUED_MAX: Final = 16
"""The number of messages that wait for one node. They cover several seconds."""
FAILING_NS: Final = 15_000_000_000
"""How long relaying may fail before it is a problem. A dead node leaves etcd's list sooner."""
FORGOTTEN_NS: Final = 60_000_000_000
"""How long a failure counts. A node whose clients have stopped reporting makes no new attempt."""


class _Link:
    """Sends messages to one node, in order."""

    def __init__(self, node: Node, address: str) -> None:
        self._node, self._address = node, address
        self.queue: asyncio.Queue[bytes] = asyncio.Queue(QUEUED_MAX)
        self.failure: tuple[int, int, str] | None = None
        """The times of the first and the latest failure since a success, and the latest error."""
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        connection: Connection | None = None
        try:
            while True:
                body = await self.queue.get()
                try:
                    if connection is None or not connection.is_open:
                        connection = await self._connect()
                    await connection.request(peer_frames.TRAFFIC, body)
                    self.failure = None
                except WaypostError as error:
                    now_ns = self._node.clock()
                    first_ns = now_ns if self.failure is None else self.failure[0]
                    self.failure = first_ns, now_ns, error.message
                    await asyncio.sleep(CONNECT_S)
                    while not self.queue.empty():  # Old reports would count as recent ones.
                        self.queue.get_nowait()
        finally:
            if connection is not None:
                connection.close()

    async def _connect(self) -> Connection:
        addresses, fingerprint = parse_addresses(self._address), self._node.fingerprint
        token = operator_token(self._node.operator_keys[0]) if fingerprint else ""
        registry = ConnectionString(addresses=addresses, token=token, fingerprint=fingerprint)
        return await open_connection(addresses[0], CONNECT_S, ClientOrigin(registry))


class TrafficRelay:
    """Sends a node's traffic reports to the other live nodes."""

    def __init__(self, node: Node, own_address: str) -> None:
        self._node, self._own_address = node, own_address
        self._links: dict[str, _Link] = {}
        node.traffic.relay = self._send
        node.problems.add(self._problems)

    async def close(self) -> None:
        self._node.traffic.relay = None
        tasks = [link.task for link in self._links.values()]
        self._keep_only(set())
        await asyncio.gather(*tasks, return_exceptions=True)

    def _send(self, body: bytes) -> None:
        node = self._node
        others = {*node.native_addresses} - {self._own_address}
        self._keep_only(others)
        # An older node may be running until the cluster version has been raised.
        if node.catalog.version < V3:
            return
        for address in others:
            if address not in self._links:
                self._links[address] = _Link(node, address)
            with suppress(asyncio.QueueFull):
                self._links[address].queue.put_nowait(body)

    def _keep_only(self, addresses: set[str]) -> None:
        for address in self._links.keys() - addresses:
            self._links.pop(address).task.cancel()

    def _problems(self) -> Iterator[NodeProblem]:
        for address, link in self._links.items():
            if link.failure is None or address not in self._node.native_addresses:
                continue
            first_ns, latest_ns, why = link.failure
            if latest_ns - first_ns >= FAILING_NS and self._node.clock() - latest_ns < FORGOTTEN_NS:
                message = with_cause(f"Cannot send traffic reports to the node at {address}", why)
                fix = (
                    "Its traffic figures and rollouts miss this node's clients. Let the nodes "
                    "reach each other's native ports, with the same cluster secret."
                )
                yield NodeProblem("ComponentDown", "warning", f"{message} {fix}", address)
