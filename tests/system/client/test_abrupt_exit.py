"""A process that ends with ``os._exit`` has already written its cache and reported its calls."""

import asyncio
import os
import sys
import threading
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from waypost._client.consumer import service_cache
from waypost._client.consumer.service_cache import ServiceCache

CALLS = {
    "httpx": "httpx.Client(transport=waypost.httpx.Transport()).post('http://orders/')",
    "httpx async": (
        "asyncio.new_event_loop().run_until_complete("
        "httpx.AsyncClient(transport=waypost.httpx.AsyncTransport()).get('http://orders/'))"
    ),
    "call": "with waypost.connect().blocking().service('orders').call(): pass",
}
LOOKUPS = {
    "pick": "waypost.connect().blocking().service('orders').pick()",
    "resolve": "waypost.connect().blocking().resolve('orders')",
    "watch": "next(waypost.connect().blocking().watch('orders'))",
}


async def run_and_exit(statement: str, address: str, folder: Path) -> None:
    source = f"import asyncio, httpx, os, waypost\n{statement}\nos._exit(0)"
    environment = os.environ | {"WAYPOST": address, "XDG_CACHE_HOME": str(folder)}
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", source, env=environment)
    assert await process.wait() == 0


@pytest.mark.parametrize("name", [*CALLS, *LOOKUPS])
async def test_first_use_is_cached_and_counted(name: str, tmp_path: Path) -> None:
    async with running_server() as server, replicas(count=1) as servers:
        await server.register("orders", "o", host="127.0.0.1", port=servers.ports[0])
        address = str(server.native_address)

        await run_and_exit((CALLS | LOOKUPS)[name], address, tmp_path)

        recalled = ServiceCache(tmp_path / "waypost", address).recall("orders")
        assert recalled is not None
        assert [record.instance.id for record in recalled[0].records] == ["o"]
        if name in CALLS:
            store = server.features.traffic.store
            await wait_until(
                lambda: [counts.requests for *_, counts in store.own_counts()] == [1],
                "the call is counted",
            )


async def test_every_attempt_of_the_first_call_is_counted(tmp_path: Path) -> None:
    async with running_server() as server, replicas("503", count=2) as servers:
        for port in servers.ports:
            await server.register("orders", f"o{port}", host="127.0.0.1", port=port)

        await run_and_exit(CALLS["httpx async"], str(server.native_address), tmp_path)

        store = server.features.traffic.store
        await wait_until(
            lambda: [(c.requests, c.errors) for *_, c in store.own_counts()] == [(2, 1)],
            "both attempts are counted",
        )


async def test_later_calls_send_no_report(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_server() as server:
        await server.register("orders", "o", host="127.0.0.1")
        async with waypost.connect(str(server.native_address), cache_dir=None) as registry:
            reports: list[None] = []
            monkeypatch.setattr(registry._core.traffic, "report_now", lambda: reports.append(None))
            for _ in range(10):
                async with registry.service("orders").call():
                    pass

            assert len(reports) == 1


async def test_hung_disk_does_not_block_the_first_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_responds = threading.Event()
    monkeypatch.setattr(service_cache.ServiceCache, "_write", lambda *_: disk_responds.wait())
    async with running_server() as server:
        await server.register("orders", "o", host="127.0.0.1")
        async with waypost.connect(str(server.native_address), cache_dir=tmp_path) as registry:
            try:
                await (orders := registry.service("orders")).ready()
                assert orders.pick().id == "o"
            finally:
                disk_responds.set()
