"""A running client follows a registry that was restored from an old copy of its data directory."""

import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.tcp import relay_to
from tests.support.waiting import wait_until
from waypost._server.cluster.node_config import NodeConfig

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("writes_before_reconnect", [0, 20])
async def test_client_follows_a_registry_that_reuses_revisions(
    tmp_path: Path, writes_before_reconnect: int
) -> None:
    original, copy = (NodeConfig(data_dir=str(tmp_path / name)) for name in ("original", "copy"))
    async with running_server(original) as server:
        await server.register("orders", "old")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    async with relay_to() as relay, AsyncExitStack() as stack:
        async with running_server(original) as server:
            for number in range(10):
                await server.register("other", str(number))
            await server.register("orders", "lost")
            relay.switch(server.native_address)
            client = await stack.enter_async_context(waypost.connect(relay.address, cache_dir=None))
            await (service := client.service("orders")).ready()
            await client.resolve("other")
            relay.cut()
            await wait_until(lambda: service.source == "cache", "the client is disconnected")

        async with running_server(copy) as server:
            await server.register("orders", "new")
            for number in range(writes_before_reconnect):
                await server.register("more", str(number))
            relay.switch(server.native_address)

            await wait_until(
                lambda: sorted(i.id for i in service.instances) == ["new", "old"],
                "the view has the restored state",
            )
            assert (await client.resolve("other")).records == ()
            await server.registry.deregister("orders", "old")
            await wait_until(
                lambda: sorted(i.id for i in service.instances) == ["new"],
                "the view follows later changes",
            )


async def test_watch_resumes_from_the_history_after_an_ordinary_restart(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path))
    async with relay_to() as relay, AsyncExitStack() as stack:
        async with running_server(config) as server:
            await server.register("orders", "one")
            relay.switch(server.native_address)
            watch = (
                await stack.enter_async_context(waypost.connect(relay.address, cache_dir=None))
            ).watch("orders")
            await anext(watch)
            relay.cut()

        async with running_server(config) as server:
            await server.registry.deregister("orders", "one")
            relay.switch(server.native_address)

            assert (await anext(watch)).at_ms  # A snapshot does not contain the time of a removal.
