"""Tests for conflicting Nacos writes to the same address."""

import asyncio

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.nacos_peer import Peer
from tests.support.waiting import wait_until

WEB = {"serviceName": "web", "ip": "127.0.0.1", "port": 1}


async def sharing(nacos: NacosHarness) -> tuple[Peer, Peer]:
    old, new = await nacos.connect(), await nacos.connect()
    await old.register("web", 1, weight=1)
    await new.register("web", 1, weight=2)
    return old, new


def weights(nacos: NacosHarness) -> list[float | None]:
    return [each.instance.weight for each in nacos.records("web")]


async def test_connection_deregisters_only_its_own_registration(nacos: NacosHarness):
    old, new = await sharing(nacos)
    before = nacos.records("web")
    for _ in range(2):
        await old.deregister("web", 1)
        assert nacos.records("web") == before

    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(nacos) == []


async def test_shared_address_stays_until_its_last_connection_leaves(nacos: NacosHarness):
    old, new = await sharing(nacos)
    await new.deregister("web", 1)
    await wait_until(lambda: weights(nacos) == [1], "the older registration is restored")
    await new.register("web", 1, weight=2)
    new.transport.abort()
    await wait_until(lambda: weights(nacos) == [1], "the older registration is restored")
    old.transport.abort()
    await wait_until(lambda: weights(nacos) == [], "the instance is removed")
    assert len(nacos.server.node.observers.watches) == 0


async def test_batch_withdraws_a_registration_that_was_taken_over(nacos: NacosHarness):
    old, new = await sharing(nacos)
    await old.request("BatchInstanceRequest", serviceName="web", instances=[])
    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(nacos) == []


async def test_client_deregisters_instance_of_its_former_connection(nacos: NacosHarness):
    _, new = await sharing(nacos)
    nacos.server.node.clients.move_all()
    await new.closed.wait()
    await (await nacos.connect()).deregister("web", 1)
    assert weights(nacos) == []


async def test_writes_of_a_connection_are_applied_in_order(nacos: NacosHarness):
    peer = await nacos.connect()
    await (await nacos.connect()).register("web", 9)
    for _ in range(2):  # The connection has a session only in the second round.
        await asyncio.gather(peer.register("web", 1), peer.deregister("web", 1))
        assert await peer.find("web") == [9]
    await peer.register("web", 1)
    await asyncio.gather(peer.deregister("web", 1), peer.register("web", 1))
    assert await peer.find("web") == [1, 9]


async def test_http_registration_ends_own_drain_but_not_an_operators(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 1)
    for method, found in (("POST", [1]), ("PUT", [])):
        await nacos.http(f"{method} /v1/ns/instance", **WEB, enabled=False)
        await nacos.http("POST /v1/ns/instance", **WEB)
        assert await peer.find("web") == found


async def test_ephemeral_mismatch_removes_nothing(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 1, ephemeral=False)
    await peer.register("web", 2)

    await peer.register("web", 1, 400)
    await nacos.http("POST /v1/ns/instance", 400, **WEB)
    await peer.deregister("web", 1)
    await nacos.http("DELETE /v1/ns/instance", **WEB | {"port": 2}, ephemeral=False)
    assert await peer.find("web") == [1, 2]
    await peer.deregister("web", 1, ephemeral=False)
    assert await peer.find("web") == [2]


async def test_live_connection_undoes_a_foreign_deregistration(nacos: NacosHarness):
    holder, other = await nacos.connect(), await nacos.connect()
    await holder.register("web", 1)
    nacos.server.node.owned = lambda _: None  # Act like a node that does not hold the session.
    await other.deregister("web", 1)
    await wait_until(lambda: weights(nacos) == [1], "the registration is restored")
