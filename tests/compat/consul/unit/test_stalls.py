"""No Consul query takes too many steps in one iteration of the event loop."""

import asyncio

import pytest

from tests.compat.consul.unit.blocking import index_of, waits_of
from tests.support.nodes import LocalServer, register_many
from tests.support.steps import STALL_STEPS_MAX, count_steps
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.native.commands import PutIdentity, PutKey, SetHealth

pytestmark = pytest.mark.slow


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
    await register_many(server, 200)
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


async def test_filter_with_many_patterns_is_rejected(server: LocalServer) -> None:
    expression = " or ".join(["Service.ID matches a"] * 9)

    response = await server.request("/v1/health/service/web", 400, params={"filter": expression})

    assert "more than 8 'matches' terms" in response.text


@pytest.mark.grants("admin")
@pytest.mark.parametrize(
    ("grant", "path", "length"),
    [
        ("*", "app/?keys&separator=/", 2),
        ("app/big/*", "app/?keys&separator=/", 1),
        ("app/small", "app/?keys", 1),
        ("app/small", "app/?recurse", 1),
    ],
)
async def test_short_listing_takes_no_steps_for_the_other_keys(
    server: LocalServer, grant: str, path: str, length: int
) -> None:
    token = token_of(b"v" * 32)
    await server.registry.write_setting(
        [PutIdentity("viewer", Grants(keys_read=(grant,)), sha256_of(token))]
    )
    await server.registry.write([PutKey("/app/small", b"")])

    steps = []
    for count in 10, 20, 5_000:  # The first request also opens the connection.
        await server.registry.write([PutKey(f"/app/big/{n}", b"") for n in range(count)])
        with count_steps() as meter:
            response = await server.request(f"/v1/kv/{path}", headers={"X-Consul-Token": token})
        assert len(response.json()) == length
        steps.append(meter.total)

    assert steps[2] - steps[1] < 5_000
