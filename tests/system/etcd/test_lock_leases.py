"""On etcd, the lease of a native lock depends on the etcd lease of its node."""

import asyncio

import pytest

from tests.support.etcd import abandon_lease
from tests.support.locks import Contender
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import EtcdNode, diskless
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._base.protocol.versions import NEWEST
from waypost._server.engine.etcd import node_leases
from waypost._server.engine.etcd.node_leases import PRESENT_NS
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Unavailable


async def holder_at(server: EtcdNode) -> Contender:
    await wait_until(lambda: server.node.catalog.version == NEWEST)
    holder = Contender()
    assert await holder.send(server, "acquire")
    return holder


async def test_node_confirms_nothing_while_it_cannot_renew_its_etcd_lease(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with diskless(settings) as a:
        holder = await holder_at(a)
        await holder.send(a, "renew")
        abandon_lease(a.node)
        leases = a.epoch.node_leases
        await wait_until(lambda: leases._lasts_until_ns < a.node.clock() + PRESENT_NS)
        monkeypatch.setattr(node_leases, "BARRIER_TIMEOUT_S", 0.01)

        with pytest.raises(Unavailable, match="could not renew its lease in etcd"):
            await holder.send(a, "renew")


async def test_node_with_a_new_etcd_lease_attaches_a_lock_again(settings: EtcdSettings) -> None:
    async with diskless(settings) as a:
        holder = await holder_at(a)
        token = await holder.send(a, "renew")
        (before,) = a.node.catalog.sessions
        leases = a.epoch.node_leases
        old_lease = leases._lease

        await a.epoch.client.revoke(old_lease)
        await wait_until(lambda: leases._lease != old_lease)

        assert await holder.send(a, "renew") == token
        (after,) = a.node.catalog.sessions
        assert after.attachment > before.attachment


async def test_node_that_stops_after_a_confirmation_stays_present(settings: EtcdSettings) -> None:
    async with diskless(settings, "b") as b:
        async with diskless(settings, "a") as a:
            holder = await holder_at(a)
            await holder.send(a, "renew")

        leases = b.epoch.node_leases
        assert "a" not in await leases.read_alive()
        assert "a" in await leases.read_present()


@pytest.mark.outside_gate("It waits for whole leases on real time.")
@pytest.mark.parametrize("end", ["crash", "stop"])
async def test_successor_follows_a_holder_that_dies_with_the_expirer(
    settings: EtcdSettings, end: str
) -> None:
    async with diskless(settings, "a") as a:
        await wait_until(lambda: a.epoch.is_expirer)
        async with diskless(settings, "b") as b:
            holder = await holder_at(a)
            for _ in range(3):
                await asyncio.sleep(0.9)
                assert await holder.send(a, "renew")

            if end == "crash":
                abandon_lease(a.node)
            await a.kill()
            waited_s = await Contender().succeed(b, holder)

    assert LOCK_TTL_S <= waited_s <= 15
