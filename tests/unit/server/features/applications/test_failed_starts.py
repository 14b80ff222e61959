"""A deployed service that keeps exiting before it registers is in a crash loop."""

from collections.abc import AsyncIterator

import pytest

from tests.support.applications import (
    CURRENT,
    DECLARATIONS,
    api_replica,
    placed,
    shop,
    store_record,
)
from tests.support.nodes import LocalServer, running_server
from tests.unit.server.api.tokens import enforce, token_for
from tests.virtual.deployment import advance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.applications import Confirmation
from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.native.standing import FailedStart, StandingRequest
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        await enforce(server, {"api": Grants(register=("api",))})
        await server.registry.write([DECLARATIONS])
        await store_record(server, shop(placed("api", "m1", replicas=3)))
        yield server


async def fail(server: LocalServer, *replicas: int, token: str = token_for("api")) -> None:
    own = Confirmation(source="shop", program="api", machine="m1", version=CURRENT, deploy=1)
    for number in replicas:
        failure = FailedStart(f"m1-{CURRENT}-{number}", exit_code=3)
        await server.features.standings.respond(
            StandingRequest(own, token=token, failed_start=failure)
        )


async def is_crashing(server: LocalServer) -> bool:
    found = await server.features.applications.listed()
    return found.applications[0].placements[0].is_crashing


async def test_third_failure_of_one_replica_is_one_problem(server: LocalServer) -> None:
    await fail(server, 1, 2, 3, 1, 2, 3, 4, 4, 4)
    assert not await is_crashing(server)

    await fail(server, 2)
    await advance(40)
    assert await is_crashing(server)
    [problem] = server.node.problems.current()
    assert problem.kind == "ServiceDown"
    assert "keeps crashing before it registers (exit code 3)" in problem.message


@pytest.mark.grants("operate")
async def test_loop_ends_when_the_replica_registers(server: LocalServer) -> None:
    await fail(server, 1, 1, 1)
    replica = api_replica("m1")
    await server.registry.write([replica])
    await server.registry.write([Deregister("api", replica.instance.id)])

    assert not await is_crashing(server)


async def test_loop_ends_without_reports(server: LocalServer) -> None:
    await fail(server, 1, 1, 1)
    await advance(CRASH_GAP_MS / 1000 + 1)

    assert not await is_crashing(server)


@pytest.mark.grants("operate")
async def test_report_needs_a_token(server: LocalServer) -> None:
    await fail(server, 1, 1, 1, token="")

    assert not await is_crashing(server)
