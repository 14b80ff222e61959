"""Silent providers with leases of 10 s, on a real node."""

import asyncio

import pytest

from tests.support.nodes import LocalServer
from waypost._base.protocol.routing.offers import serving
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
NEVER = 10**6


async def provide(server: LocalServer, number: int, version: str, until_s: float) -> None:
    """Renew an instance until some time. The node cannot test its port."""
    instance = Instance("web", f"i{number}", "web.invalid", 80 + number, version=version)
    for _ in range(int(until_s // 3) + 1):
        await server.registry.register(instance, ttl_ms=10_000)
        await asyncio.sleep(3)


@pytest.mark.parametrize(
    ("providers", "shares", "called", "registered"),
    [
        ({"1": [0, NEVER, NEVER, NEVER]}, {}, 3, 3),
        ({"1": [0, 0, 0, NEVER]}, {}, 1, 4),
        ({"1": [0]}, {}, 1, 1),
        ({"1": [0, 0, 3, 3, 6, 6]}, {}, 6, 6),
        ({"1": [0, 9, 18, 27, 36, 45]}, {}, 3, 3),
        ({"1": [0], "2": [NEVER]}, {}, 1, 1),
        ({"1": [0], "2": [NEVER]}, {"1": 95, "2": 5}, 2, 2),
        ({"1": [NEVER], "2": [0]}, {"1": 95, "2": 5}, 1, 1),
    ],
)
async def test_service_keeps_the_instances_that_it_needs(
    server: LocalServer,
    providers: dict[str, list[int]],
    shares: dict[str, float],
    called: int,
    registered: int,
) -> None:
    """``providers`` has the times at which the providers of each version fall silent."""
    pairs = [(version, at_s) for version, times in providers.items() for at_s in times]
    tasks = [asyncio.create_task(provide(server, n, *each)) for n, each in enumerate(pairs)]
    await asyncio.sleep(1)
    if shares:
        await server.features.routing.set_split("web", shares)

    await asyncio.sleep(80)

    records, rule = list(server.node.catalog.records("web")), server.node.catalog.routing("web")
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert (len(serving(records, rule)), len(records)) == (called, registered)


@pytest.mark.parametrize("server_options", [{"silent_hold_ms": 60_000}])
async def test_last_instance_and_its_session_end_after_the_hold_time(server: LocalServer) -> None:
    await provide(server, 0, "1", 0)
    await asyncio.sleep(55)
    assert server.node.catalog.service("web")

    await asyncio.sleep(10)
    assert not server.node.catalog.service("web")
    assert not server.node.catalog.sessions


@pytest.mark.parametrize("after_s", [0, 30])
async def test_silent_instance_loses_its_address(server: LocalServer, after_s: int) -> None:
    """The other instance can register before or after the node notices the silence."""
    await provide(server, 0, "1", 0)
    await asyncio.sleep(after_s)

    await server.register("staging/other", "x", host="web.invalid", port=80)

    await asyncio.sleep(max(1, 8 - after_s))
    assert not server.node.catalog.service("web")


async def test_heard_instance_keeps_an_address_that_another_one_names(server: LocalServer) -> None:
    await provide(server, 0, "1", 0)
    await server.register("staging/other", "x", host="web.invalid", port=80)
    await asyncio.sleep(3)

    await server.registry.renew("web", "i0")

    await asyncio.sleep(30)
    assert server.node.catalog.service("web")
