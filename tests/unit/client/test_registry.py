"""Tests for the client's operations, using a real registry in this process."""

import asyncio
import logging
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import SetMutualTls
from waypost._client.registry import Registry
from waypost.errors import (
    Invalid,
    NoInstance,
    TooStale,
    Unavailable,
    UnknownInstance,
    UnknownService,
)


@asynccontextmanager
async def connected(address: str) -> AsyncIterator[Registry]:
    async with waypost.connect(address, cache_dir=None) as registry:
        yield registry


async def test_registration_lasts_for_its_with_block(address: str) -> None:
    async with connected(address) as registry:
        async with registry.register(
            "r1", port=8080, weight=2, zone="a", tags=["x"], meta={"k": "v"}, ports={"metrics": 9}
        ) as registration:
            result = await registry.resolve("r1")
            assert result.instances == (registration.instance,)
            assert registration.instance.host == "127.0.0.1"
            assert registration.instance.id.startswith("r1-8080-")
            assert registration.instance.incarnation > 0
            assert registration.state == "registered"
            assert result.source == "leader"
            assert result.revision > 0
            assert result.age >= 0

        assert (await registry.resolve("r1")).instances == ()
        assert registration.state == "left"
        assert await registration.ended() is None


async def test_awaited_registration_lasts_until_deregister_or_close(
    address: str,
) -> None:
    async with connected(address) as registry:
        async with waypost.connect(address, cache_dir=None) as other:
            first = await other.register("r2", port=1)
            await other.register("r2", port=2)
            await first.deregister()
            await first.deregister()
            assert [i.port for i in (await registry.resolve("r2")).instances] == [2]

        assert (await registry.resolve("r2")).instances == ()


async def test_permanent_instance_outlives_its_client(address: str) -> None:
    async with connected(address) as registry:
        async with waypost.connect(address, cache_dir=None) as other:
            await other.register("r3", port=1, id="fixed", ttl=0)

        assert len((await registry.resolve("r3")).instances) == 1
        await registry.deregister("r3", "fixed")
        assert len((await registry.resolve("r3")).instances) == 0


async def test_health_and_details_can_be_changed(address: str) -> None:
    async with connected(address) as registry, registry.register("r4", port=1) as registration:
        await registration.set_health("critical", "disk is full")
        assert (await registry.resolve("r4")).records == ()
        (record,) = (await registry.resolve("r4", health="any")).records
        assert (record.health, record.why) == ("critical", "disk is full")

        await registration.set_health("passing")
        await registration.update(weight=7, tags=["new"])
        (record,) = (await registry.resolve("r4", tags=["new"])).records
        assert (record.instance.weight, record.instance.tags) == (7.0, ("new",))
        assert record.instance.incarnation == registration.instance.incarnation


async def test_drain_returns_after_all_watchers_confirm(address: str) -> None:
    async with connected(address) as registry:
        orders = registry.service("r5")
        async with (
            registry.register("r5", port=1) as registration,
            waypost.connect(address, cache_dir=None) as other,
        ):
            other_view = other.service("r5")
            await other_view.ready()
            await orders.ready()
            assert len(other_view.instances) == 1

            drained = await registration.drain(deadline=20)

            assert (drained.watchers, drained.unseen) == (2, 0)
            assert other_view.instances == ()
            assert registration.health == "draining"
            (record,) = (await registry.resolve("r5", health="any")).records
            assert record.health == "draining"


async def test_repeated_drain_does_not_wait_for_its_deadline(address: str) -> None:
    async with connected(address) as registry, registry.register("r5b", port=1) as registration:
        view = registry.service("r5b")
        await view.ready()
        await registration.drain(deadline=20)

        drained = await registration.drain(deadline=600)

        assert (drained.watchers, drained.unseen) == (1, 0)


async def test_close_with_drain_drains_before_deregistering(address: str) -> None:
    async def kinds(watch: waypost.Watch, count: int) -> None:
        changes = [await anext(watch) for _ in range(count)]
        assert [(c.kind, c.record.health) for c in changes] == [
            ("changed", "draining"),
            ("down", "draining"),
        ]

    async with connected(address) as registry:
        watch = registry.watch("r6")
        other = await waypost.connect(address, cache_dir=None).__aenter__()
        await other.register("r6", port=1)
        assert (await anext(watch)).kind == "up"

        await asyncio.gather(other.close(drain=10), kinds(watch, 2))


@pytest.mark.slow
async def test_view_reflects_the_clients_own_writes(address: str) -> None:
    async with connected(address) as registry:
        view = registry.service("r7", policy="round_robin")
        await view.ready()
        for port in range(1, 40):
            registration = await registry.register("r7", port=port)
            assert port in {instance.port for instance in view.instances}
            if port % 2:
                await registration.deregister()
                assert port not in {instance.port for instance in view.instances}


async def test_view_applies_filters_and_reports_its_freshness(address: str) -> None:
    async with connected(address) as registry:
        began_s = time.time()
        await registry.register("r8", port=1, zone="a", version="1", tags=["gpu"])
        await registry.register("r8", port=2, zone="b", version="2")
        assert registry.service("r8") is registry.service("r8")

        every = registry.service("r8", policy="random")
        async with every.call():
            pass
        zone_b = registry.service("r8", zone="b")
        await zone_b.ready()

        assert {every.pick().port for _ in range(100)} == {1, 2}
        assert [i.port for i in zone_b.instances] == [2]
        assert [i.port for i in registry.service("r8", version="1").instances] == [1]
        assert [i.port for i in registry.service("r8", tags=["gpu"]).instances] == [1]
        assert registry.service("r8", meta={"k": "v"}).instances == ()
        assert every.source == "follower"
        assert 0 <= every.age <= time.time() - began_s + 1
        assert every.revision > 0


async def test_call_is_released_after_success_error_or_timeout(address: str) -> None:
    async with connected(address) as registry:
        await registry.register("r9", port=1)
        view = registry.service("r9")

        async with view.call() as instance:
            (endpoint,) = view._live.pool.endpoints
            assert instance.port == 1
            assert endpoint.in_flight == 1
        assert (endpoint.in_flight, endpoint.sampled_at_ns is not None) == (0, True)

        with pytest.raises(RuntimeError):
            async with view.call():
                raise RuntimeError("the instance failed")
        assert (endpoint.in_flight, endpoint.seems_down) == (0, False)

        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01), view.call():
                await asyncio.Event().wait()
        # The cancellation is the instance's second consecutive failure.
        assert (endpoint.in_flight, endpoint.seems_down) == (0, True)


async def test_pick_from_an_empty_service_raises_no_instance(address: str) -> None:
    async with connected(address) as registry:
        view = registry.service("r10")
        await view.ready()
        with pytest.raises(NoInstance, match="r10"):
            view.pick()
        with pytest.raises(NoInstance):
            async with view.call():
                pass


async def test_watch_yields_the_snapshot_and_then_each_change(address: str) -> None:
    async with connected(address) as registry:
        first = await registry.register("r11", port=1)
        received = []
        watch = registry.watch("r11")
        await watch.ready()
        second = await registry.register("r11", port=2)
        await first.set_health("warning")
        await second.deregister()

        async for change in watch:
            received.append((change.kind, change.record.instance.port, change.record.health))
            if change.kind == "down":
                break

        assert received == [
            ("up", 1, "passing"),
            ("up", 2, "passing"),
            ("changed", 1, "warning"),
            ("down", 2, "passing"),
        ]


async def test_watches_of_one_service_share_a_server_watch(address: str) -> None:
    async with connected(address) as registry:
        before = (await registry.status()).watchers
        views = [registry.service("r12"), registry.service("r12", policy="random")]
        watches = [registry.watch("r12") for _ in range(5)]
        await registry.register("r12", port=1)

        assert {(await anext(watch)).record.instance.port for watch in watches} == {1}
        assert all(len(view.instances) == 1 for view in views)
        assert (await registry.status()).watchers == before + 1


async def test_closed_watch_ends_at_the_server(address: str) -> None:
    async with connected(address) as registry:
        before = (await registry.status()).watchers
        async with registry.watch("r13") as watch:
            await watch.ready()
            assert (await registry.status()).watchers == before + 1
        await registry.register("r13", port=1)
        await registry.register("r13", port=2)

        assert (await registry.status()).watchers == before
        with pytest.raises(StopAsyncIteration):
            await anext(watch)


async def test_watch_without_a_name_covers_all_services(address: str) -> None:
    async with connected(address) as registry:
        watch = registry.watch()
        await watch.ready()
        async with registry.register("r14-a", port=1), registry.register("r14-b", port=1):
            wanted = {"r14-a", "r14-b"}
            async for change in watch:
                wanted.discard(change.record.instance.service)
                if not wanted:
                    break


async def test_service_list_has_instance_counts(address: str) -> None:
    async with connected(address) as registry:
        await registry.register("r15", port=1)
        await registry.register("r15", port=2, health="critical")

        listed = await registry.services()

        (summary,) = [s for s in listed.services if s.service == "r15"]
        assert (summary.instances, summary.pickable) == (2, 1)
        assert listed.source == "leader"


async def test_resolve_accepts_consistency_and_max_stale(address: str) -> None:
    async with connected(address) as registry, registry.register("r16", port=1):
        exact = await registry.resolve("r16", consistency="linearizable")
        bounded = await registry.resolve("r16", max_stale=0)
        assert len(exact.instances) == len(bounded.instances) == 1


@pytest.mark.virtual_time
async def test_resolve_rejects_data_older_than_already_seen() -> None:
    async with running_server() as node, connected(node.native_address) as registry:
        await registry.status()
        registry._channel.seen = 10**9

        with pytest.raises(TooStale, match="Tried"):
            await registry.resolve("r17", max_stale=60)


async def test_unknown_instance_cannot_be_deregistered_or_drained(address: str) -> None:
    async with connected(address) as registry:
        with pytest.raises(UnknownService):
            await registry.deregister("r18", "x")
        await registry.register("r18", port=1)
        with pytest.raises(UnknownInstance):
            await registry.deregister("r18", "x")
        with pytest.raises(UnknownInstance):
            await registry.drain("r18", "x", 1)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"port": 0}, "port"),
        ({"port": 1, "host": "0.0.0.0"}, "host"),
        ({"port": 1, "host": "a b"}, "host"),
        ({"port": 1, "ttl": 0.1}, "ttl"),
        ({"port": 1, "grace": -1}, "grace"),
        ({"port": 1, "weight": -1}, "weight"),
        ({"port": 1, "id": "-x"}, "id"),
    ],
)
async def test_invalid_registration_is_rejected_before_it_is_sent(
    address: str, arguments: dict[str, object], field: str
) -> None:
    async with connected(address) as registry:
        with pytest.raises(Invalid) as caught:
            registry.register("r19", **arguments)  # type: ignore[arg-type]

        assert caught.value.field == field


async def test_every_operation_rejects_an_invalid_name(address: str) -> None:
    async with connected(address) as registry:
        for method in (registry.service, registry.watch, lambda n: registry.register(n, port=1)):
            with pytest.raises(Invalid):
                method("not\na name")
        with pytest.raises(Invalid):
            await registry.resolve("not\na name")
        with pytest.raises(Invalid, match="policy"):
            registry.service("r20", policy="best")


async def test_refused_instance_is_not_logged_as_formerly_registered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running_server() as server, connected(server.native_address) as registry:
        await server.registry.write([SetMutualTls("orders", True)])
        with pytest.raises(waypost.WaypostError, match="enforces mutual TLS"):
            await registry.register("orders", port=1)

    assert "is not registered. The service" in caplog.text


async def test_later_registration_of_an_id_supersedes_the_earlier(
    address: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR, "waypost"):
        async with connected(address) as registry:
            older = await registry.register("r21", port=1, id="one")
            async with waypost.connect(address, cache_dir=None) as other:
                newer = await other.register("r21", port=2, id="one")
                assert newer.instance.incarnation > older.instance.incarnation

                with pytest.raises(waypost.Superseded):
                    await older.set_health("warning")
                assert older.state == "superseded"
                assert isinstance(await older.ended(), waypost.Superseded)
                with pytest.raises(waypost.Superseded):
                    await older.update(weight=1)
                await older.deregister()

                (record,) = (await registry.resolve("r21")).records
                assert (record.instance.port, record.health) == (2, "passing")
    assert "is no longer registered" in caplog.text


async def test_superseded_registration_cannot_drain_its_successor(
    address: str,
) -> None:
    async with connected(address) as registry:
        older = await registry.register("r30", port=1, id="one")
        async with waypost.connect(address, cache_dir=None) as other:
            await other.register("r30", port=2, id="one")

            assert isinstance(await older.ended(), waypost.Superseded)
            with pytest.raises(waypost.Superseded):
                await older.drain(0)

            (record,) = (await registry.resolve("r30")).records
            assert (record.instance.port, record.health) == (2, "passing")


async def test_exit_of_a_superseded_registration_keeps_its_successor(
    address: str,
) -> None:
    async with connected(address) as registry, waypost.connect(address, cache_dir=None) as other:
        async with registry.register("r22", port=1, id="one"):
            await other.register("r22", port=2, id="one")

        assert [i.port for i in (await other.resolve("r22")).instances] == [2]


@pytest.mark.slow
async def test_unreachable_address_logs_a_warning(
    address: str, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]
        dead = free_port()

        with caplog.at_level(logging.WARNING, "waypost"):
            async with connected(address) as registry:
                await registry.register("r23", port=port, id="reachable")
                await registry.register("r23", port=dead, id="unreachable", host="127.0.0.1")
                await wait_until(lambda: "unreachable" in caplog.text, "the warning is logged")

    (warning,) = [r.getMessage() for r in caplog.records if "connection test" in r.getMessage()]
    assert f"unreachable is registered at 127.0.0.1:{dead}" in warning
    assert "connection refused" in warning
    assert "127.0.0.1" in warning
    assert "host=" in warning


async def test_registrations_of_a_client_share_one_session(
    address: str,
) -> None:
    async with connected(address) as registry:
        before = (await registry.status()).sessions
        await asyncio.gather(
            *(registry.register("r24", port=p, ttl=t) for p, t in ((1, 10), (2, 0.5), (3, 60)))
        )

        sessions = {r.session for r in (await registry.resolve("r24")).records}
        assert len(sessions) == 1
        assert (await registry.status()).sessions == before + 1


async def test_closed_client_raises_unavailable(address: str) -> None:
    async with waypost.connect(address, cache_dir=None) as registry:
        await registry.status()
    await registry.close()
    with pytest.raises(Unavailable, match="closed"):
        await registry.status()
    with pytest.raises(Unavailable, match="closed"):
        await registry.register("r25", port=1)


async def test_unreachable_error_names_the_address_and_the_fix() -> None:
    dead = free_port()

    async with connected(f"127.0.0.1:{dead}") as registry:
        for method in (
            registry.status(),
            registry.resolve("r26"),
            registry.services(),
            registry.deregister("r26", "x"),
            registry.service("r26").ready(),
            anext(registry.watch("r26")),
        ):
            with pytest.raises(Unavailable, match=f"{dead}: connection refused.*waypost serve"):
                await method
        with pytest.raises(Unavailable, match="connection refused"):
            await registry.register("r26", port=1, wait=0)
        with pytest.raises(Unavailable, match="connection refused"):
            async with registry.register("r26", port=1, host="10.0.0.1", wait=0):
                pass


async def test_idle_provider_polls_its_load_less_often(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pauses: list[float] = []

    async def sleep(pause_s: float) -> None:
        pauses.append(pause_s)
        if len(pauses) == 50:
            raise InterruptedError

    async with waypost.connect("static:orders=127.0.0.1:1") as registry:
        with monkeypatch.context() as patch:
            patch.setattr("waypost._client.registry.asyncio", SimpleNamespace(sleep=sleep))
            with pytest.raises(InterruptedError):
                await registry.report_load(lambda: None)

    assert pauses == sorted(pauses)
    assert (pauses[0] < 0.06, pauses[-1]) == (True, 1.0)
