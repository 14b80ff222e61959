"""The overview examines only the changed services, and still equals a plain computation."""

import asyncio
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from tests.support.applications import CURRENT, DECLARATIONS, placed, shop, store_record
from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer, running_server
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.applications import Confirmation, instance_id_of
from waypost._base.protocol.native.commands import (
    Apply,
    Deregister,
    DropCheck,
    PutCheck,
    SetRouting,
)
from waypost._base.protocol.native.declarations import DeclaredService, DeclaredWorker
from waypost._base.protocol.native.standing import FailedStart
from waypost._base.protocol.reports.traffic import CallCounts, Counts, InstanceCounts, TrafficReport
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.features.diagnostics import selections
from waypost._server.features.diagnostics.selections import Filter
from waypost._server.features.diagnostics.service_list import ORDERS, ServiceList, has_bad_calls
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.registry.auth.needs import LIST
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.registry.operations import status as status_module
from waypost.model import Instance, Query, namespace_of

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NAMES = ["api", "db", "web", "a/db", "a/web", "b/web"]
GRANTS = [
    Grants(viewer=True),
    Grants(viewer=True, namespace="a"),
    Grants(resolve=("*",)),
    Grants(resolve=("a/db", "b/*"), namespace="a"),
    Grants(operate=("web", "*/db")),
]
READERS = {"bob": GRANTS[1], "eve": GRANTS[2]}
EVERYTHING = Filter("", "", None, "health")
FILTERS = [
    *(EVERYTHING._replace(order=order) for order in ORDERS),
    EVERYTHING._replace(namespace="a"),
    EVERYTHING._replace(namespace="/", text="b", order="rate"),
    EVERYTHING._replace(query=Query(health="critical")),
    EVERYTHING._replace(query=Query(version="2")),
]


async def shown(server: LocalServer, wanted: Filter, offset: int, limit: int) -> dict[str, Any]:
    overview = await server.features.diagnostics.overview(
        limit, wanted.text, wanted.query, offset, wanted.order, wanted.namespace
    )
    status = (await server.features.diagnostics.overview(0)).status
    assert overview.status.instances == status.instances
    return {
        "services": overview.services,
        "states": (overview.matching, overview.down, overview.degraded),
        "calls": (overview.with_bad_calls, overview.without_reports),
        "namespaces": overview.namespaces,
        "registered": (status.services, status.instances),
    }


async def computed(server: LocalServer, wanted: Filter, offset: int, limit: int) -> dict[str, Any]:
    """Judge, count and sort all services, without anything that an overview has stored."""
    services = server.features.diagnostics.services
    catalog = server.node.catalog
    known = services.known_names()
    programs = filter(server.registry.visible().catalog.shows, catalog.declarations.workers)

    names = [name for name in known if is_in_namespace(wanted.namespace, name)]
    names = [name for name in names if wanted.text in name]
    if wanted.query is not None:
        names = [name for name in names if await services.has_match(name, wanted.query)]
    names.sort(key=lambda name: not catalog.rule_of(name).active_rollout)

    listed = await services.with_traffic([await services.health_of(name) for name in names])
    if wanted.order == "health":
        listed.sort(key=lambda health: (services._rank_of(health), health.traffic is None))
    else:
        listed.sort(key=ORDERS[wanted.order])

    states = [health.state for health in listed]
    unreported = sum(health.traffic is None for health in listed)
    bad = sum(map(has_bad_calls, listed)) if unreported < len(listed) else None
    status = server.registry.status()
    return {
        "services": listed[offset : offset + limit],
        "states": (len(listed), states.count("down"), states.count("degraded")),
        "calls": (bad, unreported),
        "namespaces": sorted({namespace_of(name) or "/" for name in (*known, *programs)}),
        "registered": (status.services, status.instances),
    }


def report(server: LocalServer, name: str, consumer: str, status: str, count: int = 30) -> None:
    counts = Counts(count, latency={count: count})
    calls = CallCounts(answered=count)
    if status == "404":
        counts = replace(counts, client_errors=count, statuses={status: count})
    elif status:
        counts = Counts(count, count, statuses={status: count})
        calls = CallCounts(failed=count, no_instance=count if status == "none" else 0)

    rows = [] if status == "none" else [InstanceCounts("a", "1", counts)]
    server.features.traffic.report("ann", TrafficReport(consumer, 1, {name: rows}, {name: calls}))


def fail_to_start(server: LocalServer) -> None:
    failed_starts = server.features.diagnostics.services._states.losses.failed_starts
    own = Confirmation(source="shop", program="api", machine="m1", version=CURRENT, deploy=1)
    for _ in range(3):
        failed_starts.add(own, FailedStart(instance_id_of("m1", CURRENT, 1), 1))


async def relay_unreached(server: LocalServer, name: str) -> None:
    """Tell the node that a peer cannot connect to an instance."""
    faults = server.features.diagnostics.services._states._faults
    await faults._take_relayed(encode(("peer", [(name, "a")])))


async def change_catalog(server: LocalServer, random: Random) -> None:
    name = random.choice(NAMES)
    write = server.registry.write
    match random.randrange(11):
        case 0 | 1:
            await server.register(name, "a", version="1", host="127.1.0.1")
        case 2:
            health = random.choice(("passing", "warning", "critical"))
            await server.register(name, "b", version="2", host="127.1.0.2", health=health)
        case 3:
            await write([Deregister(name, "b"), Deregister(name, random.choice("ab"))])
        case 4:
            declared = {name: DeclaredService(min_instances=random.randrange(3))}
            await write([Apply("git", declared, prunes=True)])
        case 5:
            workers = {f"{random.choice('cd')}/mail": DeclaredWorker()}
            await write([Apply("workers", workers=workers, prunes=True)])
        case 6:
            put = PutCheck(name, "a", "", Check("own", "", kind="manual"), "passing")
            await write([random.choice((put, DropCheck(name, "a", "", "own")))])
        case 7:
            rollout = random.choice((None, Rollout("2")))
            await write([SetRouting(name, RoutingRule(rollout=rollout))])
        case 8:  # The lease expires, which counts as a crash.
            await server.registry.register(Instance(name, "c", "127.1.0.3", 1), ttl_ms=2_000)
        case _:
            await store_record(server, shop(placed("api", "m1", replicas=random.randrange(2))))


async def skip_entries(server: LocalServer, random: Random) -> None:
    """Change the catalog as a snapshot from a peer does, without reporting the entries."""
    with mock.patch.object(server.node.observers, "applied"):
        declared = {random.choice(NAMES): DeclaredService(min_instances=1)}
        await server.registry.write([Apply("git", declared, prunes=True)])
        await server.register(random.choice(NAMES), "b", version="2", host="127.1.0.2")
    server.node.restored(load(dump(server.node.catalog)))


async def change_something(server: LocalServer, random: Random) -> None:
    name = random.choice(NAMES)
    match random.randrange(16):
        case 0 | 1 | 2 | 3:
            status = random.choice(("", "", "404", "500", "500", "none"))
            report(server, name, random.choice(NAMES), status, random.randrange(1, 40))
        case 4 | 5 | 6:
            await asyncio.sleep(random.choice((1, 2, 6, 12)))
        case 7:
            reader = random.choice(list(READERS))
            digest = sha256_of(token_for(reader))
            allow = AccessRequest(
                "allow", reader, random.choice(GRANTS), digest, replaces=True, anyway=True
            )
            await server.features.identities.handle(allow)
        case 8:
            fail_to_start(server)
        case 9:
            await relay_unreached(server, name)
        case _:
            await change_catalog(server, random)


async def prepare(server: LocalServer) -> None:
    await enforce(server, READERS)
    await server.registry.write([replace(DECLARATIONS, jobs={})])
    for name in NAMES[:-1]:
        await server.register(name, "a", version="1", host="127.1.0.1")


async def compare(server: LocalServer, random: Random) -> None:
    """Compare some overviews. The others miss this round, so their changes add up."""
    await asyncio.sleep(0.001)  # Let the node's background work finish.
    views = [("ann", EVERYTHING, 0, 50)]
    for _ in range(3):
        reader = random.choice(["ann", *READERS])
        views.append((reader, random.choice(FILTERS), *random.choice(((0, 50), (0, 50), (2, 2)))))

    for reader, *view in views:
        act_as(server, reader)
        assert await shown(server, *view) == await computed(server, *view), (reader, view)
    act_as(server, "ann")


@pytest.mark.parametrize("seed", range(2))
async def test_overview_equals_a_plain_computation(seed: int) -> None:
    random = Random(seed)
    async with running_server() as server:
        await prepare(server)
        for step in range(1, 81):
            await change_something(server, random)
            if step % 30 == 0:
                await skip_entries(server, random)
            await compare(server, random)


async def test_overview_follows_each_input_and_the_passing_of_time() -> None:
    async def watch(seconds: int = 0, every_s: int = 1) -> None:
        for _ in range(seconds // every_s + 1):
            await asyncio.sleep(every_s if seconds else 0.001)
            assert await shown(server, *view) == await computed(server, *view)

    view = EVERYTHING, 0, 50
    async with running_server() as server:
        await prepare(server)
        await watch()
        await server.registry.write(
            [PutCheck("db", "a", "", Check("c", "", kind="manual"), "passing")]
        )
        await watch()
        await server.registry.write([Apply("workers", workers={"c/mail": DeclaredWorker()})])
        await watch()
        for replicas in 0, 1:
            await store_record(server, shop(placed("api", "m1", replicas=replicas)))
            await watch()
        fail_to_start(server)
        await relay_unreached(server, "web")
        await watch(16, every_s=2)

        report(server, "web", "shop", "")
        report(server, "a/web", "shop", "500")
        report(server, "a/db", "a/web", "500")
        report(server, "unknown", "shop", "none")
        await server.registry.register(Instance("lone", "c", "127.1.0.3", 1), ttl_ms=2_000)
        await server.registry.register(Instance("db", "c", "127.1.0.3", 1), ttl_ms=2_000)
        await watch()
        await watch(40)
        await watch(300, every_s=15)


async def test_overview_of_a_follower_stays_exact_when_the_leader_changes(tmp_path: Path) -> None:
    random = Random(0)
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.leader()
        follower = next(server for name, server in cluster.up.items() if name != leader)
        await prepare(follower)

        for step in range(20):
            if step == 10:
                await cluster.kill(leader)
                await cluster.leader()
            await change_something(follower, random)
            await compare(follower, random)


def spy_on_examinations(kind: Any) -> AbstractContextManager[mock.Mock]:
    return mock.patch.object(kind, "_examine", autospec=True, side_effect=kind._examine)


async def test_refresh_examines_only_the_changed_services() -> None:
    async def refresh() -> set[str]:
        act_as(server, "bob")
        with (
            spy_on_examinations(selections._Census) as counted,
            spy_on_examinations(selections._Ranking) as ranked,
            mock.patch.object(ServiceList, "known_names", side_effect=AssertionError),
            mock.patch.object(status_module, "_visible_names", side_effect=AssertionError),
        ):
            assert (await server.features.diagnostics.overview(0)).status.services == 100
            assert (await server.features.diagnostics.overview(5)).matching == 101
        act_as(server, "ann")
        return {call.args[1] for call in counted.call_args_list + ranked.call_args_list}

    async with running_server() as server:
        await enforce(server, READERS)
        await server.registry.write([Apply("git", {"a/absent": DeclaredService(min_instances=1)})])
        for number in range(100):
            await server.register(f"a/s{number}", "a", version="1", host="127.1.0.1")
        assert len(await refresh()) == 101
        assert await refresh() == set()

        await server.register("a/s7", "b", health="critical", host="127.1.0.1")
        report(server, "a/s8", "web", "404")
        assert await refresh() == {"a/s7", "a/s8"}
        assert await refresh() == set()

        await asyncio.sleep(20)
        assert await refresh() == {"a/s8"}
        assert await refresh() == set()


async def test_node_observes_changes_only_while_the_overview_is_used() -> None:
    async with running_server() as server:
        diagnostics = server.features.diagnostics
        callbacks = server.node.observers.on_applied, server.features.traffic.on_counts
        before = list(map(list, callbacks))
        for number in range(selections.SELECTIONS_MAX + 1):
            await diagnostics.overview(5, str(number))
        assert len(diagnostics._selections._selections) == selections.SELECTIONS_MAX

        await asyncio.sleep(selections.IDLE_NS / 1e9 + 2 * selections.SELECTIONS_MAX)

        assert list(callbacks) == before
        assert not diagnostics._selections._selections


async def test_canceled_refresh_loses_no_change() -> None:
    async with running_server() as server:
        diagnostics = server.features.diagnostics
        assert (await diagnostics.overview(5)).matching == 0
        await server.register("web", "a", host="127.1.0.1")

        with (
            mock.patch.object(ServiceList, "row_of", side_effect=asyncio.CancelledError),
            pytest.raises(asyncio.CancelledError),
        ):
            await diagnostics.overview(5)

        assert (await diagnostics.overview(5)).matching == 1


async def test_each_reader_of_a_shared_selection_is_recorded_as_listing() -> None:
    async with running_server() as server:
        await enforce(server, dict.fromkeys(READERS, Grants(resolve=("*",))))
        for reader in READERS:
            act_as(server, reader)
            await server.features.diagnostics.overview(5)

            principal = PRINCIPAL.get()
            assert principal is not None
            assert (LIST, "") in principal.needs.all()
