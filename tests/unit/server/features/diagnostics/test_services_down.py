"""A service without a healthy instance is an error only if it is declared or has lost instances."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import msgspec
import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Apply, Deregister, Expire, PutCheck, Suspect
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.diagnostics import PastChanges
from waypost._cli.history import rows_of
from waypost._server.features.diagnostics import service_problems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost.model import Health, Instance

LOST = "error", "There is no usable instance of web, because the instances have expired"
CRASHED = "error", "There is no instance of web, because the last one has crashed"
OUT_OF_USE = "warning", "There is no usable instance of web, because the instances are starting"
REQUIRED = "error", "There is no usable instance of web, which the configuration declares"
SUSPECT = "error", "Only suspect instances of web are left"
IMPAIRED = "warning", "The state of web is degraded. Instance 2 on web.invalid is suspect"
PARTLY_SILENT = "warning", "Most instances of web, or of its main version, are suspect"


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalServer]:
    """Start a node that scans the changed services in every tick."""
    monkeypatch.setattr(service_problems, "_SCAN_PAUSE_TICKS", 1)
    async with running_server() as server:
        yield server


async def expect(server: LocalServer, *expected: tuple[str, str]) -> None:
    """Let the node scan the latest changes, and compare the severities and the messages."""
    scanned = asyncio.Event()
    server.node.on_tick.append(scanned.set)
    await wait_until(scanned.is_set, "the node has scanned the services")
    server.node.on_tick.remove(scanned.set)

    problems = [each for each in server.node.problems.current() if each.kind.startswith("Service")]
    assert [each.severity for each in problems] == [severity for severity, _ in expected]
    for problem, (_, text) in zip(problems, expected, strict=True):
        assert problem.message.startswith(text)


async def fall_silent(
    server: LocalServer, command: type[Expire | Suspect], health: Health = "passing"
) -> None:
    """Register an instance with a lease, and let the node expire or suspect it."""
    instance = Instance("web", "silent", "127.1.0.1", 1)
    await server.registry.register(instance, ttl_ms=600_000, health=health)
    (session,) = server.node.catalog.sessions
    await server.registry.write([command(session.id, session.attachment)])


async def test_expired_service_is_an_error_until_an_instance_is_usable(server: LocalServer) -> None:
    await fall_silent(server, Expire)
    await expect(server, CRASHED)
    await server.register("web", "new", health="starting")
    await expect(server, LOST)
    await server.register("web", "new")
    await expect(server)
    await server.registry.drain("web", "new", 0)
    await expect(server, OUT_OF_USE)
    await server.request("/api/v1/services/web/instances/new", method="DELETE")
    await expect(server)


@pytest.mark.parametrize(("minimum", "problem"), [(0, OUT_OF_USE), (1, REQUIRED)])
@pytest.mark.grants("operate")
async def test_drained_service_is_an_error_if_it_has_a_declared_minimum(
    server: LocalServer, minimum: int, problem: tuple[str, str]
) -> None:
    await server.register("web", "drained", health="draining")
    await expect(server, OUT_OF_USE)
    await server.registry.write([Apply("file", {"web": DeclaredService(min_instances=minimum)})])
    await expect(server, problem)


@pytest.mark.grants("operate")
async def test_outage_ends_with_the_registration(server: LocalServer) -> None:
    await server.registry.write([Apply("file", {"web": DeclaredService()})])
    await expect(server, ("error", "There is no instance of web, which the configuration declares"))

    await server.register("web", "first")

    assert not server.node.problems.of_service("web")


async def test_instance_that_returns_is_no_longer_reported_as_lost(server: LocalServer) -> None:
    await fall_silent(server, Expire)
    await wait_until(lambda: server.node.problems.of_service("web"))

    await server.register("web", "silent")

    assert not server.node.problems.of_service("web")


async def test_deregistration_retires_an_expired_service(server: LocalServer) -> None:
    await fall_silent(server, Expire)
    await server.registry.write([Deregister("web", "another")])
    await expect(server, CRASHED)
    await server.registry.write([Deregister("web", "silent")])
    # No instance has changed, so only the next survey notices this.
    await wait_until(lambda: not server.node.problems.of_service("web"))


async def test_expiry_of_a_drained_instance_is_a_clean_stop(server: LocalServer) -> None:
    await fall_silent(server, Expire, "draining")
    await expect(server)


async def test_drained_instance_does_not_hide_an_expiry(server: LocalServer) -> None:
    await server.register("web", "drained", health="draining")
    await fall_silent(server, Expire)
    await expect(server, LOST)
    await server.register("web", "new")
    await expect(server)
    await server.registry.drain("web", "new", 0)
    await expect(server, OUT_OF_USE)


async def test_service_without_a_heard_instance_is_down(server: LocalServer) -> None:
    await server.register("web", "a", health="critical")
    await fall_silent(server, Suspect)
    await server.register("web", "z", health="critical")
    await expect(server, SUSPECT)
    assert 'waypost_service_pickable{service="web"} 0' in (await server.request("/metrics")).text


async def test_history_explains_a_silence_and_its_eviction(server: LocalServer) -> None:
    await server.register("web", "heard")
    await server.registry.register(Instance("web", "silent", "web.invalid", 1), ttl_ms=500)
    await wait_until(lambda: server.node.liveness.evicted_count, "the instance is evicted")

    page = msgspec.json.decode((await server.request("/api/v1/history")).text, type=PastChanges)
    lost, suspect, *_ = page.changes
    assert (suspect.event, suspect.instance.silence, lost.event) == ("suspect", "session", "lost")
    first, second = (str(row[3]) for row in rows_of([suspect, lost], with_service=False))
    assert first.startswith("connection lost or lease expired, no contact since ")
    assert second.endswith("as many heard instances as silent ones.")


@pytest.mark.parametrize(
    ("heard", "silent", "are_needed"),
    [("1", "1", False), ("1", "11", True), ("22", "1", True), ("1", "22", False)],
)
@pytest.mark.grants("operate")
async def test_problem_says_whether_the_silent_instances_are_needed(
    server: LocalServer, heard: str, silent: str, are_needed: bool
) -> None:
    await server.request("/api/v1/splits/web", method="PUT", json={"shares": {"1": 95, "2": 5}})
    for port, version in enumerate(heard + silent, 1):
        instance = Instance("web", str(port), "web.invalid", port, version=version)
        await server.registry.register(instance, ttl_ms=600_000 if port > len(heard) else 0)
    sessions = server.node.catalog.sessions
    await server.registry.write([Suspect(each.id, each.attachment) for each in sessions])
    await expect(server, PARTLY_SILENT if are_needed else IMPAIRED)


@pytest.mark.parametrize(
    ("owner", "check_id", "expected"),
    [
        (("web", "1", ""), "http", LOST),
        (("", "", "m1"), "disk", LOST),
        (("web", "1", ""), "_service_maintenance:1", OUT_OF_USE),
        (("", "", "m1"), "_node_maintenance", OUT_OF_USE),
    ],
)
async def test_critical_check_is_an_error_unless_it_is_a_maintenance(
    server: LocalServer, owner: tuple[str, str, str], check_id: str, expected: tuple[str, str]
) -> None:
    await server.register("web", "1", node="m1")
    await server.registry.write([PutCheck(*owner, Check(check_id, "", kind="manual"), "critical")])
    await expect(server, expected)


async def test_scan_continues_after_a_bug_in_one_judgment(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    crashes = server.node.problems.crashes
    with monkeypatch.context() as patch:
        patch.setattr(ServiceStates, "judge", Mock(side_effect=KeyError))
        await server.register("other", "1")
        await wait_until(lambda: bool(crashes), "the bug is reported")
    crashes.clear()

    await fall_silent(server, Expire)

    await expect(server, CRASHED)
