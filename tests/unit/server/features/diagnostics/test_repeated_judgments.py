"""Lists and scans avoid judging a service again, and still show its true state."""

import asyncio
from collections.abc import Iterator
from random import Random
from unittest import mock

import pytest

from tests.support.nodes import LocalServer, running_server
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Apply, Deregister, Expire, PutCheck, SetRouting
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.features.diagnostics import service_problems
from waypost._server.features.diagnostics.service_list import has_bad_calls
from waypost._server.features.diagnostics.states import ServiceStates
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
NAMES = ["api", "stock", "web"]


@pytest.fixture
def judge() -> Iterator[mock.Mock]:
    with mock.patch.object(
        ServiceStates, "judge", autospec=True, side_effect=ServiceStates.judge
    ) as spy:
        yield spy


def judged(judge: mock.Mock) -> list[str]:
    return [call.args[1] for call in judge.call_args_list]


async def test_list_judges_only_the_changed_services(judge: mock.Mock) -> None:
    async with running_server() as server:
        services = server.features.diagnostics.services
        for name in NAMES:
            await server.register(name, "a")
        await services.worst_first(NAMES)
        await server.register("web", "b", health="critical")
        await server.registry.write([Deregister("stock", "a")])
        await asyncio.sleep(2)
        judge.reset_mock()

        ranked = await services.worst_first(["api", "web"])

        assert judged(judge) == ["web"]
        assert [each.service for each in ranked] == ["web", "api"]
        assert services._rows.keys() == {"api", "web"}


async def change_something(server: LocalServer, random: Random) -> None:
    name, write = random.choice(NAMES), server.registry.write
    match random.randrange(9):
        case 0:
            await server.register(name, "b", health=random.choice(("passing", "critical")))
        case 1:
            await write([Deregister(name, "b")])
        case 2:
            await write([Apply(name, {name: DeclaredService(min_instances=random.randrange(3))})])
        case 3:
            check = Check("own", "", kind="manual")
            await write([PutCheck(name, "a", "", check, random.choice(("passing", "warning")))])
        case 4:
            await write([SetRouting(name, RoutingRule(unmeasured=random.choice(((), ("1",)))))])
        case 5:
            await server.registry.register(Instance(name, "c", "127.1.0.1", 1), ttl_ms=600_000)
            await write([Expire(each.id, each.attachment) for each in server.node.catalog.sessions])
        case 6 | 7:
            tally = Tally()
            tally.add(name, "a", "1", random.choice(("", "", "500")), None, 30)
            server.features.traffic.report("", *tally.take_reports("python", "web", 1))
        case _:
            await asyncio.sleep(random.choice((1, 20, 200)))


@pytest.mark.parametrize("seed", range(2))
async def test_list_equals_a_fresh_judgment(seed: int) -> None:
    random = Random(seed)
    async with running_server() as server:
        services = server.features.diagnostics.services
        for name in NAMES:
            await server.register(name, "a", version="1", host="127.1.0.1")
        for _ in range(60):
            await change_something(server, random)

            listed = [await services.row_of(name) for name in NAMES]
            services._rows.clear()

            assert listed == [await services.row_of(name) for name in NAMES]
            shown = await services.with_traffic([row.health for row in listed])
            for row, health in zip(listed, shown, strict=True):
                assert row.has_reports == (health.traffic is not None)
                assert row.has_bad_calls == has_bad_calls(health)


async def test_busy_service_rests_without_delaying_the_problem_of_another(
    judge: mock.Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_problems, "_STEPS_PER_REST_TICK", 1)
    async with running_server() as server:
        for number in range(20):
            await server.register("busy", f"i{number}")
        for port in range(1, 13):
            await server.register("busy", "i0", port=port)
            if port == 6:
                await server.register("web", "a", health="critical")
            await asyncio.sleep(0.25)

        assert judged(judge).count("busy") == 1
        assert server.node.problems.of_service("web")

        await server.register("busy", "i0", health="critical")
        await asyncio.sleep(5)

        assert server.node.problems.of_service("busy")
