"""No request, fan-out or query takes too many steps in one iteration of the event loop."""

import asyncio
from collections.abc import Callable
from itertools import product

import pytest

from benchmarks.stalls import SHAPES, stalls
from tests.compat.consul.unit.blocking import index_of, waits_of
from tests.support.nodes import LocalServer
from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.support.waiting import wait_until
from waypost._protocol.native.commands import Command, PutKey, Register, SetHealth
from waypost._protocol.routing.queries import select
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Instance, Query

pytestmark = pytest.mark.slow


async def longest_stall_steps(operation: Callable[[], object]) -> float:
    with count_steps() as meter:
        await asyncio.to_thread(operation)
        await wait_until(lambda: not scheduler().is_busy, "the queued work is done")
    return meter.longest


async def fill(server: LocalServer, count: int) -> None:
    commands: list[Command] = [
        Register(Instance("web", f"i{n}", f"127.1.{n >> 8}.{n & 255}", 80, tags=(f"t{n % 2}",)))
        for n in range(count)
    ]
    await server.registry.write(commands)


@pytest.mark.parametrize(
    "path",
    [
        "health/service/web?passing&tag=t1",
        "catalog/service/web?filter=ServiceID!=x{number}",
        "health/state/any?filter=Status==passing",
        "kv/web?recurse",
    ],
)
async def test_one_change_wakes_many_queries_in_slices(server: LocalServer, path: str) -> None:
    await fill(server, 200)
    await server.registry.write([PutKey(f"/web/{n}", bytes(100)) for n in range(1_000)])
    index = await index_of(server, f"/v1/{path.format(number=0)}")
    host, _, port = server.http_address.rpartition(":")
    connections = [await asyncio.open_connection(host, port) for _ in range(200)]
    for number, (_, writer) in enumerate(connections):
        target = f"/v1/{path.format(number=number)}&index={index}"
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    await wait_until(lambda: len(waits_of(server)) == len(connections), "all queries are blocked")

    with count_steps() as meter:
        await server.registry.write([SetHealth("web", "i0", "warning"), PutKey("/web/0", b"new")])
        lines = [await reader.readline() for reader, _ in connections]

    for _, writer in connections:
        writer.close()
    assert set(lines) == {b"HTTP/1.1 200 OK\r\n"}
    # Even without slices, so few queries could stay below the whole limit.
    assert meter.longest < STALL_STEPS_MAX / 4


async def test_large_service_resolves_like_a_small_one(server: LocalServer) -> None:
    await fill(server, 1_500)
    await server.registry.write([SetHealth("web", f"i{n}", "critical") for n in range(0, 1_500, 7)])
    reads = server.registry.unfiltered

    for health, tags in product(("any", "resolvable", "critical"), ((), ("t1",))):
        query = f"health={health}" + "".join(f"&tag={tag}" for tag in tags)
        response = await server.request(f"/api/v1/services/web?{query}")
        expected = select(reads.catalog.records("web"), Query(health, tags))  # type: ignore[arg-type]
        assert [each["id"] for each in response.json()["instances"]] == [
            record.instance.id for record in expected
        ]


async def test_filter_with_many_patterns_is_rejected(server: LocalServer) -> None:
    expression = " or ".join(["Service.ID matches a"] * 9)

    response = await server.request("/v1/health/service/web", 400, params={"filter": expression})

    assert "more than 8 'matches' terms" in response.text


@pytest.mark.parametrize(
    ("shape", "count", "only"),
    [
        ("one-service", 5_000, "xDS"),
        ("one-service", 5_000, "/ten"),
        ("even", 1_000, "pipelined"),
        *(
            pytest.param(shape, 20_000, "", marks=[pytest.mark.prove, pytest.mark.timeout(900)])
            for shape in SHAPES
        ),
    ],
)
async def test_no_operation_stalls_the_loop(shape: str, count: int, only: str) -> None:
    longest = await stalls(shape, count, longest_stall_steps, only)

    assert longest
    assert not {name: steps for name, steps in longest.items() if steps > STALL_STEPS_MAX}
