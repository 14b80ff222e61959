"""py-consul and Waypost's own client share keys, sessions and locks."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from consul import Consul

import waypost
from tests.compat.consul.unit.blocking import begin
from tests.support.nodes import LocalServer
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost.errors import LockBusy, LockLost

pytestmark = pytest.mark.slow

KEY = "shop/leader"


@pytest.fixture
def consul(server: LocalServer) -> Iterator[Consul]:
    host, port = server.host_and_port("http")
    with Consul(host, port) as consul:
        yield consul


@pytest.fixture
async def client(server: LocalServer) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(server.native_address) as client:
        yield client


async def read(consul: Consul) -> Any:
    _, pair = await asyncio.to_thread(consul.kv.get, KEY)
    return pair


async def sessions(consul: Consul) -> Any:
    _, listed = await asyncio.to_thread(consul.session.list)
    return listed


async def acquire(consul: Consul) -> str:
    """Try to lock the key with a new session. Return its id, or "" if the lock is not free."""
    session = await asyncio.to_thread(consul.session.create, ttl=60)
    if await asyncio.to_thread(consul.kv.put, KEY, "consul", acquire=session):
        return session
    await asyncio.to_thread(consul.session.destroy, session)
    return ""


async def test_holders_exclude_each_other(consul: Consul, client: waypost.Registry) -> None:
    await client.put_key(KEY, "native")
    async with client.lock(KEY) as lock:
        assert not await acquire(consul)
        pair = await read(consul)
        assert (pair["Value"], pair["LockIndex"]) == (b"native", lock.token)

    session = await acquire(consul)
    assert lock.token < (await read(consul))["LockIndex"] < 2**53  # JavaScript reads it exactly.
    with pytest.raises(LockBusy):
        async with client.lock(KEY, wait=0):
            pass

    assert await asyncio.to_thread(consul.kv.put, KEY, "consul", release=session)
    async with client.lock(KEY, wait=0) as successor:
        assert successor.token > lock.token
    assert [key.text for key in await client.keys()] == ["consul"]


async def test_holder_and_waiter_have_sessions_and_a_handover_wakes_queries(
    server: LocalServer, consul: Consul, client: waypost.Registry
) -> None:
    async def wait_and_hold() -> None:
        async with waypost.connect(server.native_address) as other, other.lock(KEY):
            await is_done.wait()

    async def has_waiter() -> bool:
        return len(await sessions(consul)) == 2

    is_done = asyncio.Event()
    async with client.lock(KEY):
        waiter = asyncio.create_task(wait_and_hold())
        await wait_until(has_waiter)

        holder_id = (await read(consul))["Session"]
        _, holder = await asyncio.to_thread(consul.session.info, holder_id)
        assert (holder["Node"], holder["TTL"]) == (socket.gethostname(), "6s")
        assert await asyncio.to_thread(consul.session.renew, holder_id) == holder
        (waiting,) = [session for session in await sessions(consul) if session != holder]

        paths = f"/v1/kv/{KEY}", "/v1/kv/shop/?recurse", "/v1/session/list"
        queries = [await begin(server, path) for path in paths]

    pair, tree, listed = [(await query).json() for query in queries]
    assert pair[0]["Session"] == tree[0]["Session"] == waiting["ID"]
    assert listed == [waiting]

    query = await begin(server, f"/v1/kv/{KEY}")
    is_done.set()
    await waiter
    assert (await query).status_code == 404
    assert await sessions(consul) == []


@pytest.mark.parametrize("way", ["destroy", "delete"])
async def test_native_holder_that_is_removed_stops_before_any_successor(
    consul: Consul, client: waypost.Registry, way: str
) -> None:
    with pytest.raises(LockLost, match="session has ended"):
        async with asyncio.timeout(TIMEOUT_S), client.lock(KEY, ttl=60):
            if way == "destroy":
                await asyncio.to_thread(consul.session.destroy, (await read(consul))["Session"])
            else:
                await asyncio.to_thread(consul.kv.delete, KEY)
            await asyncio.Event().wait()

    assert not await acquire(consul)


async def test_modify_index_rises_across_a_deletion_that_frees_the_lock(consul: Consul) -> None:
    tokens: list[int] = []
    for _ in range(3):
        session = await acquire(consul)
        pair = await read(consul)
        assert (pair["Session"], pair["LockIndex"]) == (session, 1)
        tokens.append(pair["ModifyIndex"])
        await asyncio.to_thread(consul.kv.delete, KEY)

    assert tokens[0] < tokens[1] < tokens[2]
