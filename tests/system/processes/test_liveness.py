"""A crashed or hung provider is removed, and an outage of the registry expires no lease."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import waypost
from tests.support.processes import NodeProcess, ProviderProcess
from tests.support.waiting import TIMEOUT_S, wait_until

TTL_S = 4
"""A lease that the tests can wait for, and that a provider on a busy machine still renews."""
SAMPLE_INTERVAL_S = 0.1
"""A removed provider needs longer than this to reconnect and register again."""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with NodeProcess(directory=tmp_path / "data") as node:
        yield node


@pytest.fixture
async def client(node: NodeProcess) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(node.address, cache_dir=None, timeout=TIMEOUT_S) as client:
        yield client


@contextmanager
def providers(node: NodeProcess, count: int, **lease: float) -> Iterator[list[ProviderProcess]]:
    """Start providers of the service "orders", and wait until they are registered."""
    with ExitStack() as stack:
        processes = [
            stack.enter_context(ProviderProcess(node.address, "orders", f"p-{number}", **lease))
            for number in range(count)
        ]
        for process in processes:
            process.wait_registered()
        yield processes


async def incarnations(client: waypost.Registry) -> dict[str, int]:
    return {each.id: each.incarnation for each in (await client.resolve("orders")).instances}


async def assert_unchanged_beyond_a_lease(client: waypost.Registry, before: dict[str, int]) -> None:
    await incarnations(client)  # The period starts when the node responds.
    deadline = time.monotonic() + 1.5 * TTL_S
    while time.monotonic() < deadline:
        assert await incarnations(client) == before
        await asyncio.sleep(SAMPLE_INTERVAL_S)


async def test_killed_providers_leave_the_view_before_lease_ends(
    node: NodeProcess, client: waypost.Registry
) -> None:
    view = client.service("orders")
    with providers(node, 10, ttl=3600, grace=3600) as processes:
        # Without a healthy instance, the suspects would remain as the last resort.
        await client.register("orders", port=9001, host="127.0.0.1", id="survivor")
        await wait_until(lambda: len(view.instances) == 11, "the view has all instances")

        for process in processes:
            process.kill()

        await wait_until(
            lambda: [each.id for each in view.instances] == ["survivor"],
            "the view has only the survivor",
        )


async def test_paused_provider_expires_and_registers_again(
    node: NodeProcess, client: waypost.Registry
) -> None:
    view = client.service("orders")
    with providers(node, 1, ttl=TTL_S) as (provider,):
        await wait_until(lambda: view.instances, "the view has the provider")

        paused = time.monotonic()
        provider.pause()
        await wait_until(lambda: not view.instances, "the lease has expired")
        # The lease started at the last heartbeat, which preceded the pause.
        assert time.monotonic() - paused > TTL_S / 4

        provider.resume()
        await wait_until(lambda: view.instances, "the provider has registered again")


async def test_registry_restart_keeps_live_providers(
    node: NodeProcess, client: waypost.Registry
) -> None:
    with providers(node, 5, ttl=TTL_S, grace=1):
        before = await incarnations(client)
        assert len(before) == 5

        node.kill()
        await asyncio.to_thread(node.start)

        await assert_unchanged_beyond_a_lease(client, before)


async def test_registry_stall_keeps_live_providers(
    node: NodeProcess, client: waypost.Registry
) -> None:
    with providers(node, 1, ttl=TTL_S, grace=1):
        before = await incarnations(client)
        assert len(before) == 1

        node.process.pause()
        await asyncio.sleep(2 * TTL_S)  # The stall outlasts the lease and the grace period.
        node.process.resume()

        await assert_unchanged_beyond_a_lease(client, before)
