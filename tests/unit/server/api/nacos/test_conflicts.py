"""Tests for conflicting Nacos writes to the same address."""

import asyncio

from tests.support.nacos_peer import Peer
from tests.unit.server.api.nacos.world import World, until

WEB = {"serviceName": "web", "ip": "127.0.0.1", "port": 1}


async def sharing(world: World) -> tuple[Peer, Peer]:
    old, new = await world.connect(), await world.connect()
    await old.register("web", 1, weight=1)
    await new.register("web", 1, weight=2)
    return old, new


def weights(world: World) -> list[float | None]:
    return [each.instance.weight for each in world.records("web")]


async def test_a_connection_deregisters_only_its_own_registration_of_an_address(world: World):
    old, new = await sharing(world)
    before = world.records("web")
    for _ in range(2):
        await old.deregister("web", 1)
        assert world.records("web") == before

    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(world) == []


async def test_an_address_is_registered_until_its_last_connection_has_left(world: World):
    old, new = await sharing(world)
    await new.deregister("web", 1)
    await until(lambda: weights(world) == [1])
    await new.register("web", 1, weight=2)
    new.transport.abort()
    await until(lambda: weights(world) == [1])
    old.transport.abort()
    await until(lambda: weights(world) == [])
    assert len(world.server.server.node.observers.watches) == 0


async def test_a_batch_also_replaces_what_another_connection_has_taken_over(world: World):
    old, new = await sharing(world)
    await old.request("BatchInstanceRequest", serviceName="web", instances=[])
    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(world) == []


async def test_a_client_deregisters_what_its_former_connection_has_left(world: World):
    _, new = await sharing(world)
    world.server.server.node.move_clients()
    await new.closed.wait()
    await (await world.connect()).deregister("web", 1)
    assert weights(world) == []


async def test_the_writes_of_a_connection_take_effect_in_their_order(world: World):
    peer = await world.connect()
    await (await world.connect()).register("web", 9)
    for _ in range(2):  # without a session, and with one
        await asyncio.gather(peer.register("web", 1), peer.deregister("web", 1))
        assert await peer.find("web") == [9]
    await peer.register("web", 1)
    await asyncio.gather(peer.deregister("web", 1), peer.register("web", 1))
    assert await peer.find("web") == [1, 9]


async def test_a_registration_by_http_ends_its_own_drain_but_not_an_operators(world: World):
    peer = await world.connect()
    await peer.register("web", 1)
    for method, found in (("POST", [1]), ("PUT", [])):
        await world.http(f"{method} /v1/ns/instance", **WEB, enabled=False)
        await world.http("POST /v1/ns/instance", **WEB)
        assert await peer.find("web") == found


async def test_a_write_for_the_other_kind_of_instance_removes_nothing(world: World):
    peer = await world.connect()
    await peer.register("web", 1, ephemeral=False)
    await peer.register("web", 2)

    await peer.register("web", 1, 400)
    await world.http("POST /v1/ns/instance", 400, **WEB)
    await peer.deregister("web", 1)
    await world.http("DELETE /v1/ns/instance", **WEB | {"port": 2}, ephemeral=False)
    assert await peer.find("web") == [1, 2]
    await peer.deregister("web", 1, ephemeral=False)
    assert await peer.find("web") == [2]


async def test_a_living_connection_at_another_node_undoes_a_foreign_deregistration(world: World):
    holder, other = await world.connect(), await world.connect()
    await holder.register("web", 1)
    world.server.server.node.owned = lambda _: None  # as every other node answers
    await other.deregister("web", 1)
    await until(lambda: weights(world) == [1])
