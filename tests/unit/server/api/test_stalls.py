"""No request, fan-out or query takes too many steps in one iteration of the event loop."""

import asyncio
from collections.abc import Callable
from itertools import product

import pytest

from benchmarks.stalls import SHAPES, stalls
from tests.support.nodes import LocalServer, register_many
from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import SetHealth
from waypost._base.protocol.routing.queries import select
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Query

pytestmark = pytest.mark.slow


async def longest_stall_steps(operation: Callable[[], object]) -> float:
    with count_steps() as meter:
        await asyncio.to_thread(operation)
        await wait_until(lambda: not scheduler().is_busy, "the queued work is done")
    return meter.longest


async def test_large_service_resolves_like_a_small_one(server: LocalServer) -> None:
    await register_many(server, 1_500)
    await server.registry.write([SetHealth("web", f"i{n}", "critical") for n in range(0, 1_500, 7)])
    reads = server.registry.unfiltered

    for health, tags in product(("any", "resolvable", "critical"), ((), ("t1",))):
        query = f"health={health}" + "".join(f"&tag={tag}" for tag in tags)
        response = await server.request(f"/api/v1/services/web?{query}")
        expected = select(reads.catalog.records("web"), Query(health, tags))  # type: ignore[arg-type]
        assert [each["id"] for each in response.json()["instances"]] == [
            record.instance.id for record in expected
        ]


@pytest.mark.needs("consul", "eureka", "nacos", "xds")
@pytest.mark.parametrize(
    ("shape", "count", "only"),
    [
        ("one-service", 5_000, "xDS"),
        ("one-service", 5_000, "/ten"),
        ("one-service", 5_000, "/search"),
        ("many-services", 5_000, "/search"),
        ("even", 1_000, "pipelined"),
        *(
            pytest.param(shape, 20_000, "", marks=[pytest.mark.prove, pytest.mark.timeout(900)])
            for shape in SHAPES
        ),
    ],
)
@pytest.mark.grants("operate")
async def test_no_operation_stalls_the_loop(shape: str, count: int, only: str) -> None:
    longest = await stalls(shape, count, longest_stall_steps, only)

    assert longest
    assert not {name: steps for name, steps in longest.items() if steps > STALL_STEPS_MAX}
