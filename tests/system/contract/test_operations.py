"""Contract tests for the operations of the client library."""

import asyncio
import contextlib

import pytest

from tests.support.native_peer import Peer
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.watches import WatchRecorder, client_watch, raw_watch
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Register
from waypost._client.provider.check import Check
from waypost.errors import Invalid, NoInstance, Superseded, UnknownInstance
from waypost.model import Instance


async def test_resolve_returns_every_registered_field(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        registered = await provider.register(
            service,
            port=8080,
            host="127.1.2.3",
            id="o1",
            weight=2.5,
            zone="z1",
            version="1.2",
            tags=("blue", "green"),
            meta={"team": "a"},
            ports={"metrics": 9100},
            health="warning",
        )

        (found,) = (await consumer.resolve(service, consistency="linearizable")).records

        assert found.instance == registered.instance
        instance = found.instance
        assert (instance.host, instance.port, instance.weight) == ("127.1.2.3", 8080, 2.5)
        assert (instance.zone, instance.version) == ("z1", "1.2")
        assert (instance.tags, instance.meta) == (("blue", "green"), {"team": "a"})
        assert instance.ports == {"metrics": 9100}
        assert instance.incarnation > 0
        assert (found.health, found.suspect) == ("warning", False)


async def test_update_changes_only_the_given_fields(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        registered = await provider.register(service, port=80, zone="z1", weight=1)
        before = registered.instance

        await registered.update(weight=7, version="2")

        (found,) = (await consumer.resolve(service, consistency="linearizable")).records
        assert (found.instance.weight, found.instance.version) == (7, "2")
        assert (found.instance.zone, found.instance.port) == ("z1", 80)
        assert found.instance.incarnation == before.incarnation


async def test_checks_belong_to_their_registration(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:

        async def health() -> list[tuple[str, str]]:
            result = await consumer.resolve(service, health="any", consistency="linearizable")
            return [(record.health, record.why) for record in result.records]

        unchecked_or_failed = (
            [("starting", "check 'tcp' has not run yet")],
            [("critical", "check 'tcp' is critical")],
        )
        dead = Check(tcp="127.0.0.1:1")
        registration = await provider.register(service, port=80, id="o1", checks=[dead])
        assert await health() in unchecked_or_failed
        await registration.update(weight=7)
        assert await health() in unchecked_or_failed
        await registration.deregister()
        assert await health() == []

        again = await provider.register(service, port=80, id="o1")
        assert await health() == [("passing", "")]
        await again.update(checks=[dead])
        assert await health() in unchecked_or_failed
        await again.update(checks=[])
        assert await health() == [("passing", "")]


async def test_deregistration_reaches_every_node(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as other:
        registration = await provider.register(service, port=80, id="o1")
        await provider.register(service, port=81, id="o2")
        await provider.register(service, port=82, id="o3", version="3")

        await registration.deregister()
        await other.deregister(service, "o2")

        for name in cluster.names:
            assert await cluster.versions(name, service) == {"o3": "3"}
        with pytest.raises(UnknownInstance):
            await other.deregister(service, "o2")


async def test_critical_instance_is_resolved_only_on_request(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        unhealthy = await provider.register(service, port=80, id="o1")
        await provider.register(service, port=81, id="o2")

        await unhealthy.set_health("critical", "its disk is full")

        usable = await consumer.resolve(service, consistency="linearizable")
        every = await consumer.resolve(service, health="any")
        critical = await consumer.resolve(service, health="critical")
        assert [each.instance.id for each in usable.records] == ["o2"]
        assert {each.instance.id for each in every.records} == {"o1", "o2"}
        assert [each.why for each in critical.records] == ["its disk is full"]

        await unhealthy.set_health("passing")

        again = await consumer.resolve(service, consistency="linearizable")
        assert len(again.records) == 2


async def test_drain_waits_for_the_watchers_at_every_node(cluster: Cluster, service: str) -> None:
    first_node = cluster.names[-1]
    async with cluster.client(first_node) as provider, contextlib.AsyncExitStack() as stack:
        draining = await provider.register(service, port=80, id="o1")
        peers = [await stack.enter_async_context(cluster.peer(name)) for name in cluster.names]
        recorders = [await raw_watch(peer, service) for peer in peers]

        async def confirm(peer: Peer, recorder: WatchRecorder) -> None:
            change = await recorder.next_of("changed", "o1")
            while (frame := await peer.frame())[0] != wire.CONFIRM:
                pass
            seen.append(change.record.health)
            peer.send_frame(wire.SEEN, frame[1], wire.decode_number(frame[2]))

        seen: list[str] = []
        confirming = list(map(asyncio.create_task, map(confirm, peers, recorders)))
        drained = await draining.drain(deadline=20)
        assert (drained.watchers, drained.unseen, drained.unreached) == (len(peers), 0, ())
        assert seen == ["draining"] * len(peers)
        await asyncio.gather(*confirming)

        assert list(await cluster.versions(cluster.names[-1], service)) == []


async def test_drain_counts_unconfirmed_watchers_at_every_node(
    cluster: Cluster, service: str
) -> None:
    first_node = cluster.names[-1]
    async with cluster.client(first_node) as provider, contextlib.AsyncExitStack() as stack:
        draining = await provider.register(service, port=80, id="o1")
        for name in cluster.names:
            await raw_watch(await stack.enter_async_context(cluster.peer(name)), service)

        drained = await draining.drain(deadline=0.1)

        assert (drained.watchers, drained.unseen) == (len(cluster.names), len(cluster.names))


async def test_query_matches_all_of_its_conditions(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        for number, zone in enumerate(("east", "east", "west")):
            await provider.register(
                service,
                port=80,
                id=f"o{number}",
                zone=zone,
                version=str(number % 2),
                tags=("even",) if number % 2 == 0 else ("odd", "blue"),
                meta={"n": str(number)},
            )

        async def found(**conditions: object) -> set[str]:
            result = await consumer.resolve(
                service,
                consistency="linearizable",
                **conditions,  # type: ignore[arg-type]
            )
            return {each.instance.id for each in result.records}

        assert await found() == {"o0", "o1", "o2"}
        assert await found(zone="east") == {"o0", "o1"}
        assert await found(zone="east", version="0") == {"o0"}
        assert await found(tags=("odd", "blue")) == {"o1"}
        assert await found(tags=("odd", "even")) == set()
        assert await found(meta={"n": "2"}) == {"o2"}


async def test_service_list_counts_all_and_pickable_instances(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as provider:
        await provider.register(service, port=80, id="o1")
        await provider.register(service, port=81, id="o2", health="critical")
        await provider.register(f"team-a/{service}", port=82, id="o3")

        listed = {each.service: each for each in (await provider.services()).services}

        assert (listed[service].instances, listed[service].pickable) == (2, 1)
        assert (listed[f"team-a/{service}"].instances, listed[service].service) == (1, service)


async def test_registering_an_existing_id_fences_the_previous_owner(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as first, cluster.client() as second:
        old = await first.register(service, port=80, id="o1")
        new = await second.register(service, port=81, id="o1")

        with pytest.raises(Superseded):
            await old.update(version="2")

        assert old.state == "superseded"
        assert new.instance.incarnation > old.instance.incarnation
        (found,) = (await second.resolve(service, consistency="linearizable")).records
        assert found.instance == new.instance


async def test_superseded_provider_is_notified_across_nodes(cluster: Cluster, service: str) -> None:
    first_node, second_node = cluster.names[0], cluster.after(cluster.names[0])
    async with cluster.client(first_node) as first, cluster.client(second_node) as second:
        old = await first.register(service, port=80, id="o1")
        await second.register(service, port=81, id="o1")

        assert isinstance(await old.ended(), Superseded)


async def test_closing_a_client_keeps_only_permanent_instances(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as consumer, client_watch(consumer, service) as recorder:
        async with cluster.client() as provider:
            await provider.register(service, port=80, id="leased")
            await provider.register(service, port=81, id="permanent", ttl=0)
        await recorder.next_of("down", "leased")

        left = await consumer.resolve(service, consistency="linearizable", health="any")
        assert [each.instance.id for each in left.records] == ["permanent"]
        await consumer.deregister(service, "permanent")


async def test_invalid_field_is_rejected_by_name_and_changes_nothing(
    cluster: Cluster, service: str
) -> None:
    async with cluster.peer(cluster.names[-1]) as peer:
        before = await cluster.state(cluster.names[0])

        command = Register(Instance(service, "o1", "127.1.0.1", 70_000))
        fault = await peer.fault(peer.request(wire.WRITE, [command]))

        assert (fault.code, fault.field) == ("invalid", "port")
        assert await cluster.state(cluster.names[0]) == before
    async with cluster.client() as client:
        with pytest.raises(Invalid):
            client.register(service, port=0)


async def test_pick_raises_until_instances_are_registered(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        view = consumer.service(service, policy="round_robin")
        with pytest.raises(NoInstance):
            await view.ready()
            view.pick()
        for number in range(3):
            await provider.register(service, port=80 + number, id=f"o{number}")

        def has_all() -> bool:
            with contextlib.suppress(NoInstance):
                return {view.pick().id for _ in range(3)} == {"o0", "o1", "o2"}
            return False

        await wait_until(has_all)


async def test_concurrent_writes_leave_all_nodes_in_one_state(
    cluster: Cluster, service: str
) -> None:
    async def write(name: str, number: int) -> None:
        async with cluster.peer(name) as peer:
            for turn in range(10):
                version = f"{name}{number}-{turn}"
                await peer.register(service, f"o{turn % 4}", version=version)

    await asyncio.gather(*(write(name, number) for name in cluster.names for number in range(3)))

    states = [await cluster.state(name) for name in cluster.names]
    assert {key for key in states[0] if key[0] == service} == {(service, f"o{n}") for n in range(4)}
    assert all(state == states[0] for state in states)
