"""The readiness port of a server with a hook in code."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import waypost
from tests.support.hooks import HookedServer, hooked_server, readiness_at
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_port
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.routing.readiness import REASONS, ReadyState
from waypost._base.protocol.routing.rollouts import RolloutAction, RolloutRequest
from waypost._client.lifecycle import election, lifecycle, ready_port
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.workers import SoleWorker
from waypost.errors import Invalid

pytestmark = pytest.mark.slow


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path)) as node:
        yield node


async def act(node: LocalServer, action: RolloutAction) -> None:
    await node.features.rollouts.handle(RolloutRequest("orders", action, "2"))


async def waits_as(server: HookedServer, state: ReadyState) -> None:
    async def has_state() -> bool:
        status, text = await server.readiness()
        assert status != 200
        return text == REASONS[state]

    await wait_until(has_state, f"the state is {state}")


async def test_server_is_not_ready_until_its_token_has_the_grant(secured: LocalServer) -> None:
    registry = connection_string_for(secured, await allow(secured, "billing"))
    async with hooked_server(registry) as server:
        await waits_as(server, "refused")

        await administer(
            secured, "allow", "billing", Grants(register=("orders",)), replaces=True, anyway=True
        )

        await wait_until(server.is_ready, "the server is ready")


async def test_option_that_is_none_has_its_default() -> None:
    async with (
        running_server() as node,
        hooked_server(node.native_address, version=None, zone=None) as server,
    ):
        await wait_until(server.is_ready, "the server is ready")


async def test_ready_server_stays_ready_when_its_token_is_refused(
    secured: LocalServer, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "_READY_LOOK_S", 0.05)
    registry = connection_string_for(secured, await allow(secured, "orders"))
    async with hooked_server(registry) as server:
        await wait_until(server.is_ready, "the server is ready")
        await administer(secured, "revoke", "orders")

        await wait_until(lambda: "could not be registered" in caplog.text, "the refusal is logged")
        assert await server.is_ready()


@pytest.mark.parametrize("fault", ["unknown token", "other registry", "malformed"])
async def test_bad_connection_string_fails_readiness(secured: LocalServer, fault: str) -> None:
    good = connection_string_for(secured, await allow(secured, "orders"))
    registry = {
        "unknown token": connection_string_for(secured, "0" * 64),
        "other registry": good.replace(secured.node.fingerprint, "a" * 32),
        "malformed": "127.0.0.1:port",
    }[fault]
    async with hooked_server(registry) as server:
        await waits_as(server, "refused")


async def test_server_with_a_static_list_is_ready() -> None:
    async with hooked_server("static:billing=127.0.0.1:1") as server:
        await wait_until(server.is_ready, "the server is ready")


async def test_server_that_cannot_register_is_not_ready(caplog: pytest.LogCaptureFixture) -> None:
    async with hooked_server("127.0.0.1:1") as server:
        await wait_until(lambda: "not registered yet" in caplog.text, "an attempt has failed")
        await waits_as(server, "unregistered")


async def test_server_waits_for_the_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_VERSION", "2")
    async with running_server() as node:
        await act(node, "start")
        async with hooked_server(node.native_address) as server:
            await waits_as(server, "canary")
            await act(node, "abort")
            await waits_as(server, "rejected")
            await act(node, "promote")
            await wait_until(server.is_ready, "the server is ready")

    assert not await server.is_ready()


async def test_new_version_does_not_inherit_readiness() -> None:
    async with running_server() as node, hooked_server(node.native_address, version="1") as old:
        await wait_until(old.is_ready, "the server is ready")
        await act(node, "start")
        records = node.node.catalog.service("orders") or {}
        async with hooked_server(node.native_address, version="2"):
            await wait_until(
                lambda: [each.instance.version for each in records.values()] == ["2"], "it is new"
            )

            await waits_as(old, "canary")


async def test_server_waits_for_its_checks() -> None:
    checks = [waypost.Check(tcp=True)]
    async with (
        running_server() as node,
        hooked_server(node.native_address, checks=checks) as server,
    ):
        await waits_as(server, "unhealthy")


async def test_server_is_not_ready_while_it_cannot_serve() -> None:
    async def is_unhealthy() -> bool:
        return await server.readiness() == (503, REASONS["unhealthy"])

    async with running_server() as node, hooked_server(node.native_address) as server:
        await wait_until(server.is_ready, "the server is ready")
        server.set_unable("the broker is down")
        await wait_until(is_unhealthy, "the server is not ready")
        server.set_unable("")
        await wait_until(server.is_ready, "the server is ready")


async def test_replaced_worker_stays_ready_after_a_rejection_and_in_an_outage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    workers = SoleWorker()
    workers.is_shared = True
    monkeypatch.setattr(election, "join_workers", lambda *_, **__: workers)
    monkeypatch.setattr(election, "supervisor_id", lambda: 1)
    async with running_server() as node:
        async with hooked_server(address := node.native_address, version="2") as server:
            await wait_until(server.is_ready, "the server is ready")
            await act(node, "start")
            await act(node, "abort")
        async with hooked_server(address, version="2") as server:
            await wait_until(server.is_ready, "the server is ready")
    async with hooked_server(address, version="2") as server:
        await wait_until(server.is_ready, "the server is ready")
    async with hooked_server(address, version="3") as server:
        await waits_as(server, "unregistered")


async def test_replica_that_stops_during_a_handover_deregisters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ray Serve 2.61 stops the replicas of a deleted application within milliseconds."""
    workers, others_serve = SoleWorker(), iter([True, False, False])
    monkeypatch.setattr(workers, "others_serve", lambda: next(others_serve))
    monkeypatch.setattr(election, "join_workers", lambda *_, **__: workers)
    async with running_server() as node:
        async with hooked_server(node.native_address, grace=10) as first:
            await wait_until(first.is_ready, "the first replica is ready")
        monkeypatch.setattr(workers, "become_registrar", lambda: False)
        async with hooked_server(node.native_address) as last:
            monkeypatch.setattr(workers, "become_registrar", lambda: last._is_leaving)
            await wait_until(lambda: last._election, "the last replica has joined")

        assert not node.node.catalog.service("orders")


async def test_grant_to_register_is_enough(secured: LocalServer) -> None:
    token = await allow(secured, "orders", namespace="shop", register=("shop/orders",), resolve=())
    async with hooked_server(connection_string_for(secured, token)) as server:
        await wait_until(server.is_ready, "the server is ready")


def test_readiness_port_is_refused_as_a_check() -> None:
    with pytest.raises(Invalid, match="waits for that check"):
        Hook("orders", {"ready_port": 8001, "checks": [waypost.Check(http=":8001")]})


@pytest.mark.parametrize("value", ["http", 0, 65536, 8000])
def test_impossible_readiness_port_is_refused(value: object) -> None:
    with pytest.raises(Invalid, match="readiness port cannot be"):
        Hook("orders", {"port": 8000, "ready_port": value})


async def test_port_responds_to_reads_despite_idle_connections() -> None:
    port = free_port()
    async with hooked_server("static:a=127.0.0.1:1", ready_port=port) as server:
        await wait_until(server.is_ready, "the server is ready")
        with ExitStack() as stack:
            for _ in range(ready_port._CONNECTIONS_MAX + 1):
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))

            assert await readiness_at(port) == (200, REASONS["ready"])
            assert await readiness_at(port, "HEAD") == (200, "")
            assert (await readiness_at(port, "POST"))[0] == 405


async def test_registration_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "waypost.integrations")
    async with running_server() as node, hooked_server(node.native_address):
        await wait_until(
            lambda: "Waypost registered orders/" in caplog.text, "the registration is logged"
        )

    assert caplog.text.count("Waypost registered") == 1


async def test_refused_server_is_advised_once_and_not_drained(
    secured: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    registry = connection_string_for(secured, await allow(secured, "billing"))
    async with hooked_server(registry) as server:
        await waits_as(server, "refused")
        await asyncio.to_thread(server.leave, drain=True)

    assert "Could not drain" not in caplog.text
    assert caplog.text.count("An admin can grant it") == 1
