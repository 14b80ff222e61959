"""Contract tests for leases, which expire only when a provider stops sending heartbeats."""

import asyncio
import time

from tests.support.native_peer import Peer
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import DURABLE, REPLICATED, on
from tests.system.contract.watches import WatchRecorder, client_watch
from waypost._base.protocol.health_checks import ALIVE, Check
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Command, PutCheck, Register
from waypost.model import Instance

TTL_MS = 1_000
GRACE_MS = 200
RENEW_EVERY_S = TTL_MS / 6_000
"""The pace of heartbeats and renewals. Several can be late before a lease ends."""


class Heartbeats:
    """Sends heartbeats on a connection until it is stopped."""

    def __init__(self, peer: Peer) -> None:
        self._task = asyncio.create_task(self._send(peer))

    async def _send(self, peer: Peer) -> None:
        while True:
            await peer.fence()
            await asyncio.sleep(RENEW_EVERY_S)

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


async def outlast_a_lease(
    cluster: Cluster, name: str, recorder: WatchRecorder, service: str, ttl_ms: int = TTL_MS
) -> None:
    """Register an instance that sends no heartbeats, and wait until it is suspect."""
    async with cluster.peer(name) as silent:
        await silent.attach(f"s-{service}-silent", ttl_ms=ttl_ms, grace_ms=0)
        await silent.register(service, "silent", f"s-{service}-silent")
        await recorder.next_of("changed", "silent")


async def test_silent_provider_is_evicted_after_two_leases(cluster: Cluster, service: str) -> None:
    async with (
        cluster.peer(cluster.names[-1]) as silent,
        cluster.client() as consumer,
        client_watch(consumer, service) as recorder,
    ):
        await silent.attach(f"s-{service}", ttl_ms=TTL_MS, grace_ms=GRACE_MS)
        await consumer.register(service, port=80, id="heard")
        began = time.monotonic()
        await silent.write(Register(Instance(service, "o1", "o1.invalid", 80), f"s-{service}"))

        gone = await recorder.next_of("down", "o1")

        assert time.monotonic() - began >= 2 * TTL_MS / 1000 - 0.05
        assert "lease expired" in gone.record.why
        assert recorder.kinds == ["up", "up", "changed", "down"]


async def test_heartbeats_keep_an_instance_past_its_ttl(cluster: Cluster, service: str) -> None:
    async with cluster.peer(cluster.names[0]) as provider, cluster.client() as consumer:
        await provider.attach(f"s-{service}", ttl_ms=TTL_MS, grace_ms=GRACE_MS)
        await provider.register(service, "alive", f"s-{service}")
        heartbeats = Heartbeats(provider)
        async with client_watch(consumer, service) as recorder:
            await outlast_a_lease(cluster, cluster.names[0], recorder, service)
            changes = [c.kind for c in recorder.changes if c.record.instance.id == "alive"]
        await heartbeats.stop()
        assert changes == ["up"]


async def test_disconnected_instance_is_suspect_for_the_grace_period(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as consumer, client_watch(consumer, service) as recorder:
        async with cluster.peer(cluster.names[-1]) as peer:
            await peer.attach(f"s-{service}", ttl_ms=20_000, grace_ms=400)
            await peer.register(service, "o1", f"s-{service}")
            await recorder.next_of("up")
            disconnected_at = time.monotonic()
        suspect = await recorder.next()
        gone = await recorder.next()

        assert (suspect.kind, suspect.record.suspect) == ("changed", True)
        assert (gone.kind, gone.record.why) == ("down", "connection lost")
        assert time.monotonic() - disconnected_at >= 0.35


async def test_disconnect_without_grace_period_removes_instance(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as consumer, client_watch(consumer, service) as recorder:
        async with cluster.peer(cluster.names[-1]) as peer:
            await peer.attach(f"s-{service}", ttl_ms=20_000, grace_ms=0)
            await peer.register(service, "o1", f"s-{service}")
            await recorder.next_of("up")
        await recorder.next_of("down")

        assert recorder.kinds == ["up", "down"]


async def test_detaching_a_session_removes_its_instances(cluster: Cluster, service: str) -> None:
    async with cluster.client() as consumer, client_watch(consumer, service) as recorder:
        async with cluster.peer(cluster.names[-1]) as peer:
            await peer.attach(f"s-{service}", ttl_ms=20_000)
            await peer.register(service, "o1", f"s-{service}")
            await peer.register(service, "o2", f"s-{service}")
            await peer.receive(wire.OUTCOMES, peer.request(wire.DETACH, f"s-{service}"))
            await recorder.next_of("down", "o2")

        assert sorted(recorder.kinds) == ["down", "down", "up", "up"]


async def test_reconnecting_to_another_node_within_grace_period_keeps_instance(
    cluster: Cluster, service: str
) -> None:
    first_node = cluster.names[0]
    async with cluster.client() as consumer, client_watch(consumer, service) as recorder:
        async with cluster.peer(first_node) as peer:
            await peer.attach(f"s-{service}", ttl_ms=20_000, grace_ms=10_000)
            incarnation = await peer.register(service, "o1", f"s-{service}")
            await recorder.next_of("up")
        await recorder.next_of("changed")
        async with cluster.peer(cluster.after(first_node)) as peer:
            await peer.attach(f"s-{service}", ttl_ms=20_000, grace_ms=0)
            back = await recorder.next()

            assert [c.record.suspect for c in recorder.changes] == [False, True, False]
            assert back.record.instance.incarnation == incarnation


async def test_moved_session_survives_its_old_connection(cluster: Cluster, service: str) -> None:
    first_node = cluster.names[0]
    session = f"s-{service}"
    async with (
        cluster.client() as consumer,
        client_watch(consumer, service) as recorder,
        cluster.peer(cluster.after(first_node)) as new,
    ):
        async with cluster.peer(first_node) as old:
            await old.attach(session, ttl_ms=20_000, grace_ms=0)
            await old.register(service, "o1", session)
            await recorder.next_of("up")

            await new.attach(session, ttl_ms=TTL_MS, grace_ms=0)
            heartbeats = Heartbeats(new)
            kind, _, _ = await old.frame()
            assert kind == wire.MOVED

        await outlast_a_lease(cluster, first_node, recorder, service)
        changes = [c for c in recorder.changes if c.record.instance.id == "o1"]
        assert [c.kind for c in changes] == ["up"]

        await heartbeats.stop()
        assert (await recorder.next_of("changed", "o1")).record.suspect


async def test_http_lease_can_be_renewed_at_any_node(cluster: Cluster, service: str) -> None:
    body = {"host": "127.0.0.1", "port": 9, "ttl": TTL_MS / 1000}
    first_node, second_node = cluster.names[0], cluster.after(cluster.names[0])
    async with (
        cluster.client() as consumer,
        cluster.http(first_node) as first_http,
        cluster.http(second_node) as second_http,
        client_watch(consumer, service) as recorder,
    ):
        path = f"/services/{service}/instances"
        assert (await first_http.put(f"{path}/kept", json=body)).status_code == 201

        async def renew() -> None:
            while True:
                response = await second_http.post(f"{path}/kept/renew")
                assert response.status_code == 200, response.text
                await asyncio.sleep(RENEW_EVERY_S)

        renewing = asyncio.create_task(renew())
        await first_http.put(f"{path}/forgotten", json=body)  # This lease begins later.
        await recorder.next_of("down", "forgotten")
        assert not renewing.done(), renewing.result()
        renewing.cancel()
        retained = [c.kind for c in recorder.changes if c.record.instance.id == "kept"]
        assert retained == ["up"]

        gone = await recorder.next_of("down", "kept")
        assert "lease expired" in gone.record.why
        assert (await second_http.post(f"{path}/kept/renew")).status_code == 404


async def test_moved_http_lease_can_be_renewed_at_its_old_node(
    cluster: Cluster, service: str
) -> None:
    body = {"host": "127.0.0.1", "port": 9, "ttl": TTL_MS / 1000}
    first_node, second_node = cluster.names[0], cluster.after(cluster.names[0])
    path = f"/services/{service}/instances/o1"
    async with cluster.http(first_node) as first_http, cluster.http(second_node) as second_http:
        assert (await first_http.put(path, json=body)).status_code == 201
        assert (await second_http.put(path, json=body)).status_code in (200, 201)

        end = time.monotonic() + 3 * TTL_MS / 1_000
        while time.monotonic() < end:
            response = await first_http.post(f"{path}/renew")
            assert response.status_code == 200, response.text
            await asyncio.sleep(RENEW_EVERY_S)

        assert (await second_http.delete(path)).status_code == 200
        assert (await first_http.put(path, json=body)).status_code in (200, 201)
        assert (await first_http.post(f"{path}/renew")).status_code == 200


async def test_silent_service_is_kept_across_nodes(cluster: Cluster, service: str) -> None:
    async def register(number: int) -> None:
        # Connecting over HTTP could take so long that the leases would not start together.
        registry = cluster.up[cluster.names[number % len(cluster.names)]].registry
        instance = Instance(service, f"o{number}", "web.invalid", 1 + number)
        await registry.register(instance, ttl_ms=1_500)

    def has_silent(count: int) -> bool:
        return {len(each.node.catalog.services.suspects) for each in cluster.up.values()} == {count}

    await asyncio.gather(*map(register, range(3)))
    await wait_until(lambda: has_silent(3))
    async with cluster.client() as consumer, cluster.http(cluster.names[0]) as http:
        assert len((await consumer.resolve(service)).records) == 3
        for number in range(3):
            path = f"/services/{service}/instances/o{number}"
            assert (await http.post(f"{path}/renew")).status_code == 200
            await http.delete(path)
    await wait_until(lambda: has_silent(0))


@on(REPLICATED)
async def test_instances_of_silent_agents_survive_the_loss_and_restart_of_a_node(
    faulty: Cluster, service: str
) -> None:
    session = Check(ALIVE, ttl_ms=2_000)
    commands: list[Command] = [PutCheck("", "", "consumer", session, "passing")]
    for machine, ttl_ms in (("m1", 2_000), ("m2", 2_300)):  # Usually m1 expires first.
        commands.append(PutCheck("", "", machine, Check(ALIVE, ttl_ms=ttl_ms), "passing"))
        commands.append(
            Register(Instance(service, machine, f"{machine}.invalid", 1, node=machine), "")
        )

    def are_silent() -> bool:
        return {len(each.node.catalog.services.suspects) for each in faulty.up.values()} == {2}

    async with faulty.client() as consumer, client_watch(consumer, service) as recorder:
        lost = faulty.leader_or_any()
        await faulty.up[lost].registry.write(commands)
        await wait_until(are_silent)

        await faulty.kill(lost)
        await asyncio.sleep(5)  # The node's checks move after 2 s, and get a new TTL.
        await faulty.start(lost)
        await wait_until(are_silent)

        await consumer.register(service, port=80, id="last")
        await recorder.next_of("up", "last")
        # When m2 becomes suspect too, m1 serves again, and that event repeats its record.
        seen = [change.record for change in recorder.changes[:-1]]
        records = {(each.instance.id, each.revision): each for each in seen}.values()
        assert {record.health for record in records} == {"passing"}
        assert [record.suspect for record in records] == [False, False, True, True]


@on(REPLICATED)
async def test_live_provider_survives_the_loss_of_its_node(faulty: Cluster, service: str) -> None:
    async with faulty.client() as provider, faulty.client() as consumer:
        registered = await provider.register(service, port=80, id="o1", ttl=1.5, grace=1)
        async with client_watch(consumer, service) as recorder:
            await recorder.next_of("up")
            lost = (await provider.status()).node
            await faulty.kill(lost)
            assert (await provider.status()).node != lost
            await registered.update(version="2")
            await recorder.next_of("changed")
            await outlast_a_lease(faulty, next(iter(faulty.up)), recorder, service, ttl_ms=1_500)

            changes = [c for c in recorder.changes if c.record.instance.id == "o1"]
            assert "down" not in [c.kind for c in changes]
            assert len({c.record.instance.incarnation for c in changes}) == 1


@on(REPLICATED)
async def test_instance_lost_with_its_node_is_evicted_after_its_lease(
    faulty: Cluster, service: str
) -> None:
    lost = faulty.leader_or_any()
    async with faulty.client() as consumer, client_watch(consumer, service) as recorder:
        async with faulty.peer(lost) as peer:
            await peer.attach(f"s-{service}", ttl_ms=TTL_MS, grace_ms=GRACE_MS)
            await peer.register(service, "o1", f"s-{service}")
            await consumer.register(service, port=80, id="heard", ttl=0)
            await recorder.next_of("up", "heard")
            began = time.monotonic()
            await faulty.kill(lost)
        gone = await recorder.next_of("down", "o1")

        assert "lease expired" in gone.record.why
        assert time.monotonic() - began >= TTL_MS / 1000 - 0.05


@on(DURABLE)
async def test_provider_survives_an_outage_longer_than_its_lease(
    faulty: Cluster, service: str
) -> None:
    async with faulty.client() as provider, faulty.client() as consumer:
        registered = await provider.register(service, port=80, id="o1", ttl=1, grace=0.5)
        async with client_watch(consumer, service) as recorder:
            await recorder.next_of("up")
            await faulty.kill(*faulty.names)
            await asyncio.sleep(1.2)  # The outage must outlast the lease.
            await faulty.start()
            await registered.update(version="2")
            while recorder.changes[-1].record.instance.version != "2":
                await recorder.next()

            assert "down" not in recorder.kinds
            assert {c.record.instance.incarnation for c in recorder.changes} == {
                registered.instance.incarnation
            }
