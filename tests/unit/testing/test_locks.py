"""A test registry serves locks, keeps them while its clock moves, and can revoke them."""

import asyncio
import subprocess
import sys

import pytest

import waypost
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost.errors import Invalid, LockBusy, LockLost
from waypost.testing import AsyncTemporaryRegistry, TemporaryRegistry, _controller

pytestmark = pytest.mark.slow

HOLDER = """
import sys, waypost
with waypost.connect() as client, client.lock("report") as lock:
    print("held", flush=True)
    sys.stdin.readline()
    try:
        lock.check()
    except waypost.LockLost:
        print("lost", flush=True)
    else:
        print("still held", flush=True)
"""


@pytest.mark.parametrize("namespace", ["", "staging"])
def test_revoked_lock_is_lost_and_free(
    waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch, namespace: str
) -> None:
    monkeypatch.setenv("WAYPOST_NAMESPACE", namespace)
    with waypost.connect() as first, waypost.connect() as second, second.lock("other") as other:
        with pytest.raises(LockLost, match="The test has revoked it"), first.lock("report") as lock:
            waypost_registry.revoke_lock("report")

            with second.lock("report", wait=0) as successor:
                assert successor.token > lock.token
                with pytest.raises(LockLost):
                    lock.check()
        other.check()


async def test_revoking_cancels_the_holder_and_serves_the_waiter(
    waypost_async_registry: AsyncTemporaryRegistry,
) -> None:
    tokens: list[int] = []

    async def lead() -> None:
        async with waypost.connect() as client, client.lock("leader") as lock:
            tokens.append(lock.token)
            await asyncio.Event().wait()

    leaders = [asyncio.create_task(lead())]
    await wait_until(lambda: tokens)
    leaders.append(asyncio.create_task(lead()))
    catalog = waypost_async_registry._running.thread.server.node.catalog
    await wait_until(lambda: len(catalog.lock_sessions) == 2, "the second leader waits")

    for count, leader in enumerate(leaders, 1):
        await wait_until(lambda count=count: len(tokens) == count)
        await waypost_async_registry.clock.advance(60)
        assert len(tokens) == count

        await waypost_async_registry.revoke_lock("leader")

        with pytest.raises(LockLost, match="The test has revoked it"):
            await leader
    assert tokens[0] < tokens[1]


async def test_block_that_revokes_its_own_lock_goes_no_further(
    waypost_async_registry: AsyncTemporaryRegistry,
) -> None:
    async with waypost.connect() as first, waypost.connect() as second:
        with pytest.raises(LockLost):
            async with first.lock("report") as lock:
                await waypost_async_registry.revoke_lock("report")
                pytest.fail("The block was not canceled.")

        async with second.lock("report", wait=0) as successor:
            assert successor.token > lock.token


@pytest.mark.parametrize("is_silenced", [False, True])
def test_clock_ends_no_lock(waypost_registry: TemporaryRegistry, is_silenced: bool) -> None:
    with waypost.connect() as first, waypost.connect() as second:
        registration = first.register("orders", host="127.1.0.1", port=80)
        with pytest.raises(LockLost, match="revoked"), first.lock("report", ttl=60) as lock:
            if is_silenced:
                waypost_registry.silence(registration)

            waypost_registry.clock.advance(130)

            lock.check()
            with pytest.raises(LockBusy), second.lock("report", wait=0):
                pass
            waypost_registry.revoke_lock("report")


def test_lock_of_another_process_is_revoked(
    waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", 2)  # The call waits for this long.
    holder = Process([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE)
    try:
        assert holder.read_line(TIMEOUT_S).strip() == "held"

        waypost_registry.revoke_lock("report")

        with waypost.connect() as client, client.lock("report", wait=0):
            holder.write_line("")
            assert holder.read_line(TIMEOUT_S).strip() == "lost"
    finally:
        holder.kill()


def test_revoking_a_free_lock_names_the_held_ones(waypost_registry: TemporaryRegistry) -> None:
    with (
        waypost.connect() as client,
        client.lock("shop/report"),
        pytest.raises(Invalid, match=r"Nobody holds the lock 'report'.*: 'shop/report'\."),
    ):
        waypost_registry.revoke_lock("report")
