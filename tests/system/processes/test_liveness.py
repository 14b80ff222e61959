"""A crashed provider is removed quickly, and a brief registry outage expires no leases."""

import asyncio
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.system.processes.programs import ProviderProcess, RegistryProcess

KILLS = 10


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[RegistryProcess]:
    process = RegistryProcess(tmp_path / "data").start()
    yield process
    process.stop()


async def _until(condition: object, timeout_s: float = 20.0) -> float:
    """Poll a condition; returns when it became true."""
    assert callable(condition)
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.002)
    return time.perf_counter()


async def test_killed_providers_are_out_of_a_consumers_view_long_before_their_lease_is_over(
    registry: RegistryProcess,
) -> None:
    async with waypost.connect(registry.native, cache_dir="") as client:
        view = client.service("victims")
        await view.ready()
        # One that stays: a lone suspect would remain as the last resort.
        async with client.register("victims", port=9001, host="127.0.0.1", id="survivor"):
            providers = [
                ProviderProcess(registry.native, "victims", f"v-{n}", ttl=3600, grace=3600)
                for n in range(KILLS)
            ]
            try:
                for provider in providers:
                    await asyncio.to_thread(provider.wait_registered)
                await _until(lambda: len(view.instances) == KILLS + 1)
                for provider in providers:
                    provider.signal(signal.SIGKILL)
                await _until(lambda: [i.id for i in view.instances] == ["survivor"])
            finally:
                for provider in providers:
                    provider.end()


async def test_a_stopped_provider_goes_after_its_lease_and_comes_back_by_itself(
    registry: RegistryProcess,
) -> None:
    async with waypost.connect(registry.native, cache_dir="") as client:
        view = client.service("sleepers")
        await view.ready()
        provider = ProviderProcess(registry.native, "sleepers", "s-1", ttl=1.0)
        try:
            await asyncio.to_thread(provider.wait_registered)
            await _until(lambda: len(view.instances) == 1)

            stopped = time.perf_counter()
            provider.signal(signal.SIGSTOP)
            gone = await _until(lambda: not view.instances)
            # A lease of 1 s counts from what was heard last, which may have been a ping before.
            assert 0.5 < gone - stopped <= 2.5

            provider.signal(signal.SIGCONT)
            await _until(lambda: len(view.instances) == 1)
        finally:
            provider.end()


async def test_a_restart_of_the_registry_costs_no_live_provider_its_registration(
    registry: RegistryProcess,
) -> None:
    providers = [
        ProviderProcess(registry.native, "steady", f"p-{n}", ttl=2.0, grace=1.0) for n in range(5)
    ]
    try:
        for provider in providers:
            await asyncio.to_thread(provider.wait_registered)
        async with waypost.connect(registry.native, cache_dir="") as client:
            before = await client.resolve("steady")
            assert len(before.instances) == 5

            registry.kill()
            registry.start()
            deadline = time.monotonic() + 4  # two leases
            while time.monotonic() < deadline:
                result = await client.resolve("steady")
                assert len(result.instances) == 5
                await asyncio.sleep(0.1)

            after = await client.resolve("steady", health="any")
            incarnations = {i.id: i.incarnation for i in before.instances}
            assert {i.id: i.incarnation for i in after.instances} == incarnations
    finally:
        for provider in providers:
            provider.end()


async def test_a_stall_of_the_registry_costs_no_live_provider_its_lease(
    registry: RegistryProcess,
) -> None:
    provider = ProviderProcess(registry.native, "patient", "p-1", ttl=1.0, grace=1.0)
    try:
        await asyncio.to_thread(provider.wait_registered)
        registry.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(3)
        registry.process.send_signal(signal.SIGCONT)
        async with waypost.connect(registry.native, cache_dir="") as client:
            seen = []
            async with asyncio.timeout(10):
                async for change in client.watch("patient"):
                    seen.append(change.kind)
                    if len(seen) == 1:
                        break
            for _ in range(30):
                result = await client.resolve("patient")
                assert [i.id for i in result.instances] == ["p-1"]
                await asyncio.sleep(0.05)
    finally:
        provider.end()
