"""A node keeps nothing for the services, keys, sessions and clients that are gone."""

import asyncio
from collections import Counter
from contextlib import closing

import pytest

from benchmarks.soak import rounds
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.containers import sizes
from waypost._base.protocol.native.commands import Deregister, Register
from waypost._compat.nacos import host_list
from waypost._server.api.dns import reply_cache
from waypost._server.catalog.deduplication import EXPIRY_MS
from waypost._server.catalog.tables import keys
from waypost._server.registry import observers
from waypost._server.registry.reads import encodings, shared
from waypost._server.registry.sessions.leases import API_RESPONSE_NS
from waypost.model import Instance
from waypost.testing._controller import FakeClock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("consul", "eureka", "nacos", "xds"),
    pytest.mark.open_registry("A secured node keeps a bounded list of its clients' needs."),
]

ROUNDS = 20
LEAK_MIN = ROUNDS // 2


def retained(server: LocalServer) -> Counter[str]:
    return sizes((server, encodings.encodings()))


async def churn(server: LocalServer, clock: FakeClock, prefix: str) -> None:
    """Run the rounds, and let their leftovers expire."""
    node, addresses = server.node, server.addresses
    with closing(rounds.Rounds(addresses)) as load:
        for number in range(ROUNDS + 3):
            if number >= ROUNDS:  # Some tables are only pruned by later requests.
                for _ in range(8):
                    clock.move(EXPIRY_MS * 1_000_000 // 8)
                    node.tick()
                    await server.register("clock", "clock")
            await asyncio.to_thread(load.run, f"{prefix}{number}")
    assert list(load.results) == ["ok"]
    # One tick queues the last round's sessions with a delay, which a standing clock never ends.
    node.tick()
    clock.move(API_RESPONSE_NS)
    node.tick()


@pytest.fixture
def short_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in [
        (rounds, "REPLICAS", 1),
        (keys, "TOMBSTONES_MAX", 2),
        (keys, "_FORGOTTEN_SHARE", 2),
        (observers, "_SPARE_NAMES", 0),
        (reply_cache, "CACHE_S", 0),
        (shared, "RETAINED_S", 0),
        (encodings, "RETAINED_S", 0),
        (host_list, "SWEEP_MS", 0),
    ]:
        monkeypatch.setattr(module, name, value)


@pytest.mark.usefixtures("short_retention")
async def test_no_table_grows_while_names_churn() -> None:
    clock = FakeClock()
    async with running_server(clock=clock, dns_port=0) as server:
        await churn(server, clock, "a")
        before = retained(server)
        await churn(server, clock, "b")

        def grown() -> dict[str, int]:
            return {path: n for path, n in (retained(server) - before).items() if n >= LEAK_MIN}

        # The node may still be closing the last round's streams.
        await wait_until(lambda: not grown(), lambda: f"these tables have shrunk: {grown()}")


READS = (
    "/api/v1/services/{}",
    "/api/v1/services/{}?tag=t",
    "/api/v1/services",
    "/v1/health/service/{}",
    "/v1/catalog/service/{}",
    "/v1/catalog/services",
    "/v1/catalog/nodes",
    "/eureka/apps/{}",
    "/eureka/vips/{}",
    "/nacos/v1/ns/instance/list?serviceName={}",
    "/prometheus/sd?service={}",
)


@pytest.mark.usefixtures("short_retention")
async def test_removal_frees_the_caches_without_another_request() -> None:
    clock, names = FakeClock(), [f"once-{number}" for number in range(LEAK_MIN + 2)]
    async with running_server(clock=clock, dns_port=0) as server:

        async def read_and_remove(names: list[str]) -> None:
            instances = (Instance(n, "1", "127.0.0.1", 9) for n in names)
            await server.registry.write(list(map(Register, instances)))
            with closing(rounds.Rounds(server.addresses)) as load:
                for name in names:
                    for path in READS:
                        (await server.client.get(path.format(name))).raise_for_status()
                    await asyncio.to_thread(load._dns, name)
                    await asyncio.to_thread(load._xds, name)
            for name in names:
                await server.registry.write([Deregister(name, "1")])

        def grown() -> dict[str, int]:
            clock.move(observers.TRIM_NS)
            server.node.tick()
            return {path: n for path, n in (retained(server) - before).items() if n >= LEAK_MIN}

        await read_and_remove(["first"])
        before = retained(server)
        await read_and_remove(names)

        await wait_until(lambda: not grown(), lambda: f"these tables have shrunk: {grown()}")
