"""Thousands of Consul blocking queries wait on a service that changes twice a second.

All queries go to the leader of a three-node cluster. Half of them have no filter, and the others
use tags, filter expressions that are shared, or filter expressions that are unique. Meanwhile,
native and HTTP providers of other services renew short leases at the same node.
"""

import asyncio
import contextlib
import logging
import re
import resource
import time
from collections.abc import AsyncIterator
from typing import NamedTuple, cast

import httpx2

import waypost
from benchmarks.clusters import NAMES, OurCluster, our_cluster
from benchmarks.servers import PYTHON
from waypost._base.net.event_loop import new_event_loop

INSTANCES = 20
PROVIDERS = 5
TTL_S = 10
"""The TTL of the HTTP providers, which renew three times per TTL."""
CONNECTING_MAX = 500
"""The number of new clients that wait for their first response. A node sheds a flood of them."""
RETRY_S = 1.0
"""The time after which a client reconnects."""
_INDEX = re.compile(rb"X-Consul-Index: (\d+)")
_LENGTH = re.compile(rb"Content-Length: (\d+)")


class Result(NamedTuple):
    """The outcome of one run."""

    changes: int
    responses: int
    reconnections: int
    """The number of times that a query lost its connection or got status 429."""
    outdated: int
    """The number of queries that had not received the last change when the run ended."""
    elections: int
    lost_leases: int
    slowest_renewal_ms: float
    longest_stall_ms: float
    """The CPU time of the longest event loop iteration on any node."""
    longest_stall_with_disconnects_ms: float
    """The longest recent iteration after all clients have disconnected at once."""
    elections_after_disconnects: int


class _Query(asyncio.Protocol):
    """A client that repeats a blocking query with the index of its last response.

    A node that has too many idle connections closes one for each new connection. The client then
    reconnects, as Consul's clients do.
    """

    def __init__(self, number: int, host: str, port: int) -> None:
        self._address = host, port
        unique = f"filter=Service.ID!=x{number}"
        filtered = ("passing&tag=http", "filter=Service.Meta.zone==a", "tag=v1&near=_agent", unique)
        self._query = ("passing" if number % 2 else filtered[number // 2 % 4]).encode()
        self._left = self.index = self.responses = self.reconnections = 0
        self.has_response = asyncio.Event()
        self._is_closed = False
        self._reconnecting: asyncio.Task[None] | None = None

    async def connect(self, after_s: float = 0) -> None:
        await asyncio.sleep(after_s)
        if not self._is_closed:
            await asyncio.get_running_loop().create_connection(lambda: self, *self._address)

    def close(self) -> None:
        self._is_closed = True
        self.transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._left = cast("asyncio.Transport", transport), 0
        self._request()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_closed:
            self.reconnections += 1
            self._reconnecting = asyncio.create_task(self.connect(RETRY_S))

    def data_received(self, data: bytes) -> None:
        if not self._left:
            if data.startswith(b"HTTP/1.1 429"):
                self.transport.close()
                return
            head = data[: data.index(b"\r\n\r\n") + 4]
            self.index = int(_INDEX.findall(head)[0])
            self._left = len(head) + int(_LENGTH.findall(head)[0])
        self._left -= len(data)
        if not self._left:
            self.responses += 1
            self.has_response.set()
            self._request()

    def _request(self) -> None:
        line = b"GET /v1/health/service/busy?%b&index=%d HTTP/1.1" % (self._query, self.index)
        self.transport.write(line + b"\r\nHost: localhost\r\n\r\n")


async def _put(client: httpx2.AsyncClient, service: str, number: int, **fields: object) -> int:
    body = {"host": "127.0.0.1", "port": 1 + number, **fields}
    response = await client.put(f"/api/v1/services/{service}/instances/i{number}", json=body)
    return int(response.raise_for_status().json()["revision"])


async def _change(client: httpx2.AsyncClient, number: int) -> int:
    meta = {"zone": "ab"[number % 2], "change": str(number)}
    return await _put(client, "busy", number % INSTANCES, ttl=0, tags=["http", "v1"], meta=meta)


@contextlib.asynccontextmanager
async def _providers(native: str, client: httpx2.AsyncClient) -> AsyncIterator[list[float]]:
    """Run the providers, and yield a list that collects the duration of each HTTP renewal."""
    renewals_s: list[float] = []

    async def renew(number: int) -> None:
        while True:
            began = time.monotonic()
            await client.post(f"/api/v1/services/live/instances/i{number}/renew")
            renewals_s.append(time.monotonic() - began)
            await asyncio.sleep(TTL_S / 3)

    async with contextlib.AsyncExitStack() as stack:
        for number in range(PROVIDERS):
            registry = await stack.enter_async_context(waypost.connect(native))
            await registry.register("live", id=f"n{number}", host="127.0.0.1", port=100 + number)
            await _put(client, "live", number, ttl=TTL_S)
            stack.callback(asyncio.create_task(renew(number)).cancel)
        yield renewals_s


async def _longest_stall_ms(client: httpx2.AsyncClient, cluster: OurCluster) -> float:
    texts = [(await client.get(f"http://{cluster.http(name)}/metrics")).text for name in NAMES]
    found = re.findall(r"^waypost_longest_stall_seconds (\S+)", "".join(texts), re.MULTILINE)
    return 1000 * max(map(float, found))


async def _round(client: httpx2.AsyncClient) -> int:
    members = (await client.get("/api/v1/consensus")).json()["members"]
    return max(int(member["round"]) for member in members)


async def _measure(cluster: OurCluster, count: int, seconds: float) -> Result:
    leader = cluster.leader()
    host, _, port = cluster.http(leader).rpartition(":")
    client = httpx2.AsyncClient(base_url=f"http://{host}:{port}", timeout=60)
    async with client, _providers(cluster.native(leader), client) as renewals_s:
        revision = max([await _change(client, number) for number in range(INSTANCES)])
        first_round, queries = await _round(client), list[_Query]()
        for number in range(count):
            query = _Query(number, host, int(port))
            await query.connect()
            queries.append(query)
            if number % CONNECTING_MAX == 0:
                await asyncio.wait_for(query.has_response.wait(), 60)
        began, changes, stall_ms = time.monotonic(), 0, 0.0
        while time.monotonic() - began < seconds:
            revision = await _change(client, INSTANCES + changes)
            changes += 1
            if changes % 40 == 0:  # The metric only covers the last minute.
                stall_ms = max(stall_ms, await _longest_stall_ms(client, cluster))
            await asyncio.sleep(began + changes / 2 - time.monotonic())
        deadline = time.monotonic() + 60
        while (
            outdated := sum(q.index < revision for q in queries)
        ) and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
        stall_ms = max(stall_ms, await _longest_stall_ms(client, cluster))
        last_round = await _round(client)
        for query in queries:
            query.close()
        await asyncio.sleep(1)
        history = (await client.get("/api/v1/history?service=live&limit=100")).json()["changes"]
        return Result(
            changes,
            sum(query.responses for query in queries),
            sum(query.reconnections for query in queries),
            outdated,
            last_round - first_round,
            sum(change["kind"] != "up" for change in history),
            1000 * max(renewals_s),
            stall_ms,
            await _longest_stall_ms(client, cluster),
            await _round(client) - last_round,
        )


def run(count: int, seconds: float) -> Result:
    """Run ``count`` queries for ``seconds``, and then disconnect all of them at once."""
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with (
        our_cluster("raft", PYTHON, "--with", "consul") as cluster,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        return runner.run(_measure(cluster, count, seconds))


def main() -> None:
    logging.getLogger("waypost").setLevel(logging.ERROR)  # The providers do not listen.
    for name, value in run(10_000, 120)._asdict().items():
        print(f"{name.replace('_', ' '):36}{value:12,.0f}")
