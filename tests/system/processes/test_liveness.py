"""The kernel closes the connection of a killed provider, which removes it from the views."""

from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import waypost
from tests.support.processes import NodeProcess, ProviderProcess
from tests.support.waiting import TIMEOUT_S, wait_until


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
