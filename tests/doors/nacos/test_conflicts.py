"""Several writes for one address."""

import asyncio

from tests.doors.nacos.peer import Peer
from tests.doors.nacos.world import World, in_world, until

WEB = {"serviceName": "web", "ip": "127.0.0.1", "port": 1}


async def sharing(world: World) -> tuple[Peer, Peer]:
    old, new = await world.connect(), await world.connect()
    await old.register("web", 1, weight=1)
    await new.register("web", 1, weight=2)
    return old, new


def weights(world: World) -> list[float | None]:
    return [each.instance.weight for each in world.records("web")]


@in_world
async def test_a_connection_deregisters_only_its_own_claim_to_an_address(world: World):
    old, new = await sharing(world)
    before = world.records("web")
    for _ in range(2):
        await old.deregister("web", 1)
        assert world.records("web") == before

    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(world) == []


@in_world
async def test_an_address_is_registered_until_its_last_connection_has_left(world: World):
    old, new = await sharing(world)
    await new.deregister("web", 1)
    await until(lambda: weights(world) == [1])
    await new.register("web", 1, weight=2)
    new.transport.abort()
    await until(lambda: weights(world) == [1])
    old.transport.abort()
    await until(lambda: weights(world) == [])
    assert len(world.there.standalone.node.watches) == 0


@in_world
async def test_a_batch_also_replaces_what_another_connection_has_taken_over(world: World):
    old, new = await sharing(world)
    await old.ask("BatchInstanceRequest", serviceName="web", instances=[])
    await new.deregister("web", 1)
    await old.register("after-its-other-writes", 1)
    assert weights(world) == []


@in_world
async def test_a_client_deregisters_what_its_former_connection_has_left(world: World):
    _, new = await sharing(world)
    world.there.standalone.node.move_clients()
    await new.closed.wait()
    await (await world.connect()).deregister("web", 1)
    assert weights(world) == []


@in_world
async def test_the_writes_of_a_connection_take_effect_in_their_order(world: World):
    peer = await world.connect()
    await (await world.connect()).register("web", 9)
    for _ in range(2):  # without a session, and with one
        await asyncio.gather(peer.register("web", 1), peer.deregister("web", 1))
        assert await peer.find("web") == [9]
    await peer.register("web", 1)
    await asyncio.gather(peer.deregister("web", 1), peer.register("web", 1))
    assert await peer.find("web") == [1, 9]
