"""The ``async with`` block of a lock: its waits, its errors and its ends."""

import asyncio
import gc
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest

import waypost
from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.locks import LockRequest, LockState
from waypost._client.admin import request_access
from waypost._client.keys.lock_attempt import UNANSWERED_MAX, LockAttempt
from waypost._server.features.keys.locks import LockOperations

pytestmark = pytest.mark.virtual_time

NAME = "shop/report"


@pytest.fixture
async def address(deployment: Deployment) -> str:
    await deployment.start_cluster("a")
    return await deployment.identity("shop", Grants(keys=("shop/",)))


@pytest.fixture
async def registry(address: str) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(address, cache_dir=None) as registry:
        yield registry


@pytest.fixture
async def rival(address: str) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(address, cache_dir=None) as registry:
        yield registry


def sessions(deployment: Deployment) -> int:
    return len(deployment.leader.server.node.catalog.lock_sessions)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def take(
    registry: waypost.Registry, name: str = NAME, *, wait: float | None = None, hold_s: float = 0
) -> int:
    async with registry.lock(name, wait=wait) as lock:
        await advance(hold_s)
        return lock.token


@pytest.mark.parametrize("wait", [0, 0.3, 2.5])
@pytest.mark.parametrize("is_own", [False, True])
async def test_wait_for_a_held_lock_ends_on_time(
    deployment: Deployment,
    registry: waypost.Registry,
    rival: waypost.Registry,
    wait: float,
    is_own: bool,
) -> None:
    async with (registry if is_own else rival).lock(NAME) as held:
        began_s = now_s()
        with pytest.raises(waypost.LockBusy, match="holds"):
            await asyncio.create_task(take(registry, wait=wait))  # This task could not nest it.

        assert now_s() - began_s == pytest.approx(wait + 0.05, abs=0.05)
        assert sessions(deployment) == 1
        held.check()


@pytest.mark.parametrize("round_trip_s", [0, 0.8, 1.6])
async def test_free_lock_needs_no_wait(
    deployment: Deployment, registry: waypost.Registry, round_trip_s: float
) -> None:
    first = await take(registry, wait=0)
    deployment.world.network.cut(["test"], ["a"], loss=0, delay_s=round_trip_s / 2, is_steady=True)

    assert first < await take(registry, wait=0) < await take(registry, wait=0)
    assert sessions(deployment) == 0


@pytest.mark.parametrize("wait", [0, 3, 20])
@pytest.mark.parametrize("fault", ["killed", "paused", "powered_off"])
@pytest.mark.parametrize("was_connected", [False, True])
async def test_limited_wait_ends_without_a_registry(
    deployment: Deployment, address: str, was_connected: bool, fault: str, wait: float
) -> None:
    async with AsyncExitStack() as stack:
        if not was_connected:
            stack.enter_context(getattr(deployment, fault)(deployment.leader))
        registry = await stack.enter_async_context(waypost.connect(address, cache_dir=None))
        if was_connected:
            await take(registry)
            stack.enter_context(getattr(deployment, fault)(deployment.leader))

        began_s = now_s()
        with pytest.raises(waypost.Unavailable):
            await take(registry, wait=wait)

        assert wait <= now_s() - began_s <= max(wait, 10) + 1.1  # 10 s is the client's timeout.


async def test_unlimited_wait_outlasts_an_outage_and_says_so(
    deployment: Deployment, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    with ExitStack() as outage:
        outage.enter_context(deployment.killed(deployment.leader))
        async with waypost.connect(address, cache_dir=None) as registry:
            taking = asyncio.create_task(take(registry))
            await advance(60)
            outage.close()

            assert await taking
    assert caplog.text.count("Still waiting for the lock") == 1


async def test_refusal_ends_an_unlimited_wait(address: str, registry: waypost.Registry) -> None:
    began_s = now_s()
    with pytest.raises(waypost.Denied):
        await take(registry, "bank/report")
    unknown = f"{secrets.token_hex()}@{address.partition('@')[2]}"
    async with waypost.connect(unknown, cache_dir=None) as stranger:
        with pytest.raises(waypost.Unauthenticated):
            await take(stranger)

    assert now_s() - began_s < 0.5


@pytest.mark.parametrize("is_held", [False, True])
async def test_cancellation_at_any_point_leaves_nothing_behind(
    deployment: Deployment, registry: waypost.Registry, rival: waypost.Registry, is_held: bool
) -> None:
    await take(registry)
    async with AsyncExitStack() as stack:
        if is_held:
            await stack.enter_async_context(rival.lock(NAME))
        for step in range(60):
            taking = asyncio.create_task(take(registry, hold_s=0.002))
            await advance(step * step * 5e-6)
            for _ in range(1 + step % 3):  # A further cancellation interrupts the release.
                taking.cancel()
                await asyncio.sleep(0)
            await asyncio.wait([taking])

            await advance(0.1)
            assert sessions(deployment) == is_held, step
    await advance(3)

    assert sessions(deployment) == 0


async def test_loss_cancels_the_block_at_the_deadline(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    await take(registry)
    began_s = now_s()
    with pytest.raises(waypost.LockLost, match="not confirmed it for 8 s"):
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(registry.lock(NAME))
            stack.enter_context(deployment.paused(deployment.leader))
            await advance(60)

    assert now_s() - began_s == pytest.approx(8, abs=0.01)
    assert not asyncio.current_task().cancelling()


async def test_block_that_ignores_its_cancellation_still_fails(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    with pytest.raises(waypost.LockLost):
        async with registry.lock(NAME):
            with deployment.paused(deployment.leader), suppress(asyncio.CancelledError):
                await advance(60)


async def test_loss_of_an_outer_lock_ends_both_blocks(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    with pytest.raises(waypost.LockLost, match="shop/outer"):
        async with registry.lock("shop/outer", ttl=5), registry.lock("shop/inner"):
            with deployment.paused(deployment.leader):
                await advance(60)

    assert not asyncio.current_task().cancelling()


async def test_restart_of_the_only_node_costs_no_lock(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    async with registry.lock(NAME) as lock:
        with deployment.killed(deployment.leader):
            await advance(4)
        await advance(30)

        lock.check()


async def test_errors_of_the_block_pass_through(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    with pytest.raises(TimeoutError):
        async with registry.lock(NAME), asyncio.timeout(1):
            await advance(2)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await take(registry, hold_s=2)
    with pytest.raises(KeyError):
        async with registry.lock(NAME) as lock:
            raise KeyError

    assert sessions(deployment) == 0
    with pytest.raises(waypost.LockLost, match="released"):
        lock.check()


async def test_nested_block_is_refused_but_a_child_task_waits(registry: waypost.Registry) -> None:
    async with registry.lock(NAME) as lock:
        with pytest.raises(waypost.LockBusy, match="not reentrant"):
            await take(registry)
        child = asyncio.create_task(take(registry))
        await advance(2)

    assert await child > lock.token


async def test_second_block_of_one_call_is_refused(registry: waypost.Registry) -> None:
    block = registry.lock(NAME)
    async with block as lock:
        with pytest.raises(waypost.Invalid, match="for each block"):
            await block.__aenter__()

        lock.check()


async def test_closing_the_client_ends_its_holder_and_its_waiters(
    registry: waypost.Registry, rival: waypost.Registry
) -> None:
    with pytest.raises(waypost.LockLost, match="closed"):
        async with registry.lock(NAME):
            waiters = asyncio.gather(take(registry), take(registry), return_exceptions=True)
            closing = asyncio.create_task(advance(1))
            closing.add_done_callback(lambda _: asyncio.ensure_future(registry.close()))
            await advance(60)

    assert [type(each) for each in await waiters] == [waypost.Unavailable] * 2
    with pytest.raises(waypost.Unavailable, match="closed"):
        await take(registry)
    assert await take(rival, wait=15)


async def test_removed_grant_ends_the_holder_and_the_waiter(
    deployment: Deployment, registry: waypost.Registry, rival: waypost.Registry
) -> None:
    request = AccessRequest("allow", "shop", Grants(keys=("other/",)), replaces=True, anyway=True)
    with pytest.raises(waypost.LockLost, match="shop"):
        async with registry.lock(NAME):
            waiter = asyncio.create_task(take(rival))
            await wait_until(lambda: sessions(deployment) == 2)
            await request_access(deployment.operator_at(deployment.leader), request)
            await advance(3)

    with pytest.raises(waypost.Denied):
        await waiter


async def test_many_tasks_share_one_session_and_leave_no_attempt(
    deployment: Deployment, registry: waypost.Registry
) -> None:
    taking = asyncio.gather(*(take(registry, hold_s=0.01) for _ in range(300)))
    await advance(1)
    assert sessions(deployment) <= 2  # One may be on its way out.

    tokens = await taking

    assert tokens == sorted(set(tokens))
    loop = asyncio.get_running_loop()
    gc.collect()
    attempts = [each for each in gc.get_objects() if isinstance(each, LockAttempt)]
    assert not [each for each in attempts if each._client_loop.loop is loop]


async def test_many_waits_do_not_hold_back_the_renewals(
    registry: waypost.Registry, rival: waypost.Registry
) -> None:
    names = [f"shop/{number}" for number in range(400)]
    async with registry.lock(NAME, ttl=5) as own:
        async with AsyncExitStack() as stack:
            for name in names:
                await stack.enter_async_context(rival.lock(name))
            waiters = asyncio.gather(*(take(registry, name) for name in names))
            await advance(8)
            own.check()

        assert all(await waiters)


async def test_waiter_sends_few_requests_to_a_node_that_falls_behind(
    registry: waypost.Registry, rival: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = LockOperations.handle
    backlog = list[LockRequest]()
    has_caught_up = asyncio.Event()

    async def handle_later(self: LockOperations, request: LockRequest) -> LockState:
        if request.action == "acquire":
            backlog.append(request)
            await has_caught_up.wait()
        return await handle(self, request)

    async with rival.lock(NAME):
        monkeypatch.setattr(LockOperations, "handle", handle_later)
        taking = asyncio.create_task(take(registry))
        await advance(30)
        unanswered = len(backlog)
        has_caught_up.set()

    assert await taking
    assert unanswered == UNANSWERED_MAX


async def test_slow_responses_only_delay_a_lock(
    registry: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = LockOperations.handle

    async def respond_slowly(self: LockOperations, request: LockRequest) -> LockState:
        state = await handle(self, request)
        await advance(6.5)  # The lock is lost after 8 s without a confirmation.
        return state

    monkeypatch.setattr(LockOperations, "handle", respond_slowly)

    assert await take(registry, hold_s=20)
