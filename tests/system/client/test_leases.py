"""A hung provider turns suspect, and an outage of the registry expires no lease."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import waypost
from tests.support.virtual_processes import start_node, start_provider
from tests.support.waiting import wait_until
from tests.virtual.programs import Node

pytestmark = pytest.mark.virtual_time

TTL_S = 10
"""The default lease."""
SAMPLE_INTERVAL_S = 0.1
"""A removed provider needs longer than this to reconnect and register again."""


@pytest.fixture
async def node(tmp_path: Path) -> Node:
    return await start_node(tmp_path)


@pytest.fixture
async def client(node: Node) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(node.address, cache_dir=None) as client:
        yield client


async def incarnations(client: waypost.Registry) -> dict[str, int]:
    return {each.id: each.incarnation for each in (await client.resolve("orders")).instances}


async def assert_unchanged_beyond_a_lease(client: waypost.Registry, before: dict[str, int]) -> None:
    await incarnations(client)  # The period starts when the node responds.
    deadline = time.monotonic() + 1.5 * TTL_S
    while time.monotonic() < deadline:
        assert await incarnations(client) == before
        await asyncio.sleep(SAMPLE_INTERVAL_S)


async def test_paused_provider_is_suspect_until_it_resumes(
    node: Node, client: waypost.Registry
) -> None:
    view = client.service("orders")
    provider = await start_provider(node, "p")
    await wait_until(lambda: view.instances, "the view has the provider")

    paused_s = time.monotonic()
    provider.process.pause()
    await wait_until(lambda: view.records[0].suspect, "the lease has expired")
    assert time.monotonic() - paused_s == pytest.approx(TTL_S, abs=1)

    provider.process.resume()
    await wait_until(lambda: not view.records[0].suspect, "the provider is heard")


async def test_registry_restart_keeps_live_providers(node: Node, client: waypost.Registry) -> None:
    for number in range(5):
        await start_provider(node, f"p-{number}")
    before = await incarnations(client)
    assert len(before) == 5

    node.process.kill()
    await node.start()

    await assert_unchanged_beyond_a_lease(client, before)


async def test_registry_stall_keeps_live_providers(node: Node, client: waypost.Registry) -> None:
    await start_provider(node, "p")
    before = await incarnations(client)
    assert len(before) == 1

    node.process.pause()
    await asyncio.sleep(2 * TTL_S)  # The stall outlasts the lease and the grace period.
    node.process.resume()

    await assert_unchanged_beyond_a_lease(client, before)
