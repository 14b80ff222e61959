"""No request, fan-out or query holds the event loop for more than 50 ms of CPU time."""

import asyncio
import gc
import json
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from urllib.request import urlopen

import pytest

from benchmarks.stalls import SHAPES, longest_stall_ms, stalls_ms
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.consul.blocking import index_of, waits_of
from waypost._protocol.commands import Command, PutKey, Register, SetHealth
from waypost._protocol.queries import select
from waypost._server.cluster.startup import NodeConfig
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Instance, Query

STALL_MS_MAX = 50


@pytest.fixture(autouse=True)
def without_gc() -> Iterator[None]:
    """Disable the collector, which would traverse the objects of the whole test run."""
    gc.disable()
    yield
    gc.enable()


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
    await server.registry.write([PutKey(f"web/{n}", bytes(100)) for n in range(1_000)])
    index = await index_of(server, f"/v1/{path.format(number=0)}")
    host, _, port = server.http_address.rpartition(":")
    connections = [await asyncio.open_connection(host, port) for _ in range(200)]
    for number, (_, writer) in enumerate(connections):
        target = f"/v1/{path.format(number=number)}&index={index}"
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    await wait_until(lambda: len(waits_of(server)) == len(connections), "all queries are blocked")

    scheduler().reset_stalls()
    await server.registry.write([SetHealth("web", "i0", "warning"), PutKey("web/0", b"new")])
    lines = [await reader.readline() for reader, _ in connections]
    stall_ms = scheduler().longest_stall_s * 1000

    for _, writer in connections:
        writer.close()
    assert set(lines) == {b"HTTP/1.1 200 OK\r\n"}
    assert stall_ms < STALL_MS_MAX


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


async def test_long_audit_lines_are_listed_in_slices(tmp_path: Path) -> None:
    did = [{"what": "register", "service": "web", "id": f"i{n}", "port": n} for n in range(2_000)]
    line = json.dumps({"time": "2999", "revision": 1, "did": did}, separators=(",", ":"))
    async with running_server(NodeConfig(data_dir=str(tmp_path))) as server:
        (tmp_path / "audit").mkdir(exist_ok=True)
        (tmp_path / "audit" / f"{1:020}.jsonl").write_text(f"{line}\n" * 200)

        def read() -> None:
            with urlopen(f"http://{server.http_address}/api/v1/audit") as response:
                assert len(response.read()) > 200 * len(line)

        stall_ms = await longest_stall_ms(read)

    assert stall_ms < STALL_MS_MAX


async def test_filter_with_many_patterns_is_rejected(server: LocalServer) -> None:
    pytest.importorskip("re2")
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
    stalls = await stalls_ms(shape, count, only)

    assert stalls
    if slow := [name for name, stall_ms in stalls.items() if stall_ms > STALL_MS_MAX]:
        # On a busy machine, page faults and cache misses can double the CPU time of the same work.
        # As with timeit, the lower result counts. Operations depend on earlier ones, so the whole
        # sequence runs again, on a new node with cold caches.
        again = await stalls_ms(shape, count, only)
        assert not {op: (stalls[op], again[op]) for op in slow if again[op] > STALL_MS_MAX}
