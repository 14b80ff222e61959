"""Tests of the limits on the number and the age of idle connections."""

import asyncio
import socket
from collections.abc import Iterator
from itertools import count
from random import Random
from time import monotonic

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import EVERY_CHANNEL, grpc_replicas, grpc_streams
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from waypost._client.calls import instance_pools, reuse
from waypost._client.calls.balancer import router_of
from waypost._client.calls.instance_pools import POOLS_BASE, POOLS_MIN, InstancePools

pytestmark = pytest.mark.slow

EVERY_CALLER = pytest.mark.parametrize("name", CALLERS)
URL = "http://orders/"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Give the pools a clock that the test sets, and a process without other clients."""
    now_s = [0.0]
    monkeypatch.setattr(instance_pools, "monotonic", lambda: now_s[0])
    monkeypatch.setattr(instance_pools, "random", Random(0).random)
    monkeypatch.setattr(instance_pools, "_process_budget", instance_pools.ConnectionBudget())
    monkeypatch.setattr(instance_pools, "connections_max", lambda: 512)
    return now_s


class Client:
    """A client of one service, whose pools are numbers."""

    def __init__(self, size: int) -> None:
        addresses = ",".join(f"127.0.0.1:{port + 1}" for port in range(size))
        route = router_of(waypost.Balancer(f"static:orders={addresses}")).route_to("orders")
        route.load()
        numbers: Iterator[int] = count()
        self.service, self.pools = route.service, InstancePools(lambda *_: next(numbers))
        self.open: set[int] = set()

    def call_all(self, at_once: int = 1) -> int:
        """Call each instance in turn, and return the number of new pools."""
        service, new = self.service, 0
        for first in range(0, len(service.pool.endpoints), at_once):
            self.open -= set(self.pools.take_unused())
            batch = service.pool.endpoints[first : first + at_once]
            for started in [service.begin(endpoint) for endpoint in batch]:
                pool = self.pools.of(service, started.endpoint, "orders", None, needs_tls=False)
                new += pool not in self.open
                self.open.add(pool)
                service.forget(started)
        return new


@pytest.mark.usefixtures("clock")
def test_round_robin_above_the_limit_reuses_most_pools() -> None:
    client = Client(POOLS_BASE + 12)
    *_, new = (client.call_all() for _ in range(4))

    assert 10 <= new < 30
    assert len(client.open) <= POOLS_BASE + 3


@pytest.mark.usefixtures("clock")
def test_pools_last_from_burst_to_burst() -> None:
    client = Client(200)

    assert [client.call_all(at_once=50) for _ in range(2)] == [200, 0]


@pytest.mark.usefixtures("clock")
def test_clients_share_the_limit_of_the_process() -> None:
    clients = [*(Client(POOLS_BASE) for _ in range(8)), small := Client(16)]
    for client in clients * 2:
        client.call_all()

    assert sum(len(client.open) for client in clients) < 700
    assert small.call_all() == 0


@EVERY_CALLER
async def test_unused_connections_close_unless_busy(name: str, clock: list[float]) -> None:
    async with (
        replicas("streams", count=8) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        stream = asyncio.ensure_future(call("POST", URL))
        await wait_until(lambda: servers.requests, "the request arrives")
        for _ in range(7):
            await call("POST", URL)
        assert len(servers.connections) == 8

        clock[0] += instance_pools.UNUSED_S + 1
        await call("POST", URL)
        servers.resume.set()

        assert (await stream).text == "ab"
        await wait_until(
            lambda: len(set(servers.connections.values())) == POOLS_MIN, "the others are closed"
        )


@EVERY_CALLER
@pytest.mark.usefixtures("clock")
async def test_closed_client_frees_its_part_of_the_limit(name: str) -> None:
    async with (
        replicas(count=8) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for _ in range(8):
            await call("POST", URL)
        assert instance_pools._process_budget._connections_by_client

    assert not instance_pools._process_budget._connections_by_client


@EVERY_CHANNEL
async def test_grpc_streams_outlast_the_expiry(kind: str, clock: list[float]) -> None:
    async with (
        grpc_replicas(*["waits"] * 8, count=8) as servers,
        grpc_streams(kind, servers.balancer(policy="round_robin")) as (start, read),
    ):
        streams = []
        for _ in range(8):
            streams.append(await start())
            assert await read(streams[-1]) == b"x"
            clock[0] += instance_pools.UNUSED_S + 1
        servers.resume.set()

        for stream in streams:
            assert [await read(stream), await read(stream)] == [b"x", None]


@EVERY_CALLER
@pytest.mark.parametrize(
    ("method", "instances", "fresh_s", "connections"),
    [("POST", 2, -1, 4), ("POST", 2, 60, 2), ("GET", 2, -1, 2), ("POST", 1, -1, 4)],
)
async def test_only_a_post_replaces_an_old_connection(
    name: str,
    method: str,
    instances: int,
    fresh_s: float,
    connections: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reuse, "FRESH_S", fresh_s)
    monkeypatch.setattr(reuse, "floor", lambda _: 0)
    async with (
        replicas(count=instances) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for _ in range(4):
            await call(method, URL)

        assert servers.accepted == connections


@EVERY_CALLER
@pytest.mark.parametrize(("distance_s", "connections"), [(0, 2), (50, 4)])
async def test_idle_time_includes_the_round_trip(
    name: str, distance_s: float, connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def round_trip_s(sock: socket.socket) -> float:
        assert sock.getpeername()[0] == "127.0.0.1"
        return distance_s

    monkeypatch.setattr(reuse, "round_trip_s", round_trip_s)
    monkeypatch.setattr(reuse, "FRESH_S", 100)
    monkeypatch.setattr(reuse, "monotonic", lambda: monotonic() + 60)
    async with (
        replicas(count=2) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for _ in range(4):
            await call("POST", URL)

        assert servers.accepted == connections


@EVERY_CALLER
async def test_post_learns_the_keep_alive(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        replicas(count=2) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for idle_s, connections in (0, 2), (200, 4), (100, 4), (300, 6):
            monkeypatch.setattr(reuse, "monotonic", lambda s=idle_s: monotonic() + s)
            for _ in range(2):
                await call("POST", URL)
            assert servers.accepted == connections


@pytest.mark.parametrize(
    ("ended_s", "is_open", "learned_s"), [(0, True, 9), (7, True, 2), (0, False, 0)]
)
def test_keep_alive_counts_from_the_end_of_the_body(
    ended_s: float, is_open: bool, learned_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reuse, "monotonic", lambda: 10)
    endpoint = Client(1).service.pool.pick()
    endpoint.in_flight, endpoint.ended_s = 1, ended_s

    assert reuse.is_too_old(endpoint, 0, lambda: is_open, lambda: None)
    assert endpoint.keep_alive_s == learned_s
