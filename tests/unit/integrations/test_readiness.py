"""Tests for a server's readiness, its registered host, and the line that reports both."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_port
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._client import own_host
from waypost._client.connection import Connection
from waypost._protocol.commands import Apply
from waypost._protocol.configuration import ConfigurationRequest
from waypost._protocol.declarations import DeclaredService
from waypost._protocol.identities import Grants
from waypost._protocol.readiness import REASONS, ReadyState
from waypost._protocol.rollouts import RolloutAction, RolloutRequest
from waypost._server.app import _public_host
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal
from waypost.errors import Invalid
from waypost.integrations._inbound import server_registration
from waypost.integrations._inbound.async_server import AsyncServer
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.own_address import Listening
from waypost.integrations._inbound.readiness import readiness_response
from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._inbound.workers import SoleWorker


@asynccontextmanager
async def server(
    registry: str, meter: LoadMeter | None = None, **more: Any
) -> AsyncIterator[ServerRegistration]:
    options: Any = {"registry": registry, "port": 9, **more}
    registration = ServerRegistration("orders", meter, options)
    registration.start(lambda: Listening("", 9), is_worker=True)
    try:
        yield registration
    finally:
        await asyncio.to_thread(registration.stop, drain=False)


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path)) as node:
        yield node


def is_ready() -> bool:
    return readiness_response()[0] == 200


def is_refused() -> bool:
    status, _, body = readiness_response()
    return status == 503 and b"refused" in body


async def test_server_is_not_ready_until_its_token_has_the_grant(secured: LocalServer) -> None:
    async with server(connection_string_for(secured, await allow(secured, "billing"))):
        await wait_until(lambda: is_refused() or is_ready(), "the registry has responded")
        assert is_refused()

        await administer(
            secured, "allow", "billing", Grants(register=("orders",)), replaces=True, anyway=True
        )

        await wait_until(is_ready, "the server is ready")


async def test_option_that_is_none_has_its_default(secured: LocalServer) -> None:
    registry = connection_string_for(secured, await allow(secured, "orders"))
    async with server(registry, version=None, zone=None):
        await wait_until(lambda: is_ready() or is_refused(), "the registry has responded")

        assert is_ready()


async def test_ready_server_stays_ready_when_its_token_is_refused(
    secured: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    async with server(connection_string_for(secured, await allow(secured, "orders"))):
        await wait_until(is_ready, "the server is ready")
        await administer(secured, "revoke", "orders")

        await wait_until(lambda: "could not be registered" in caplog.text, "the refusal is logged")
        assert is_ready()


@pytest.mark.parametrize("fault", ["unknown token", "other registry", "malformed"])
async def test_bad_connection_string_fails_readiness(secured: LocalServer, fault: str) -> None:
    good = connection_string_for(secured, await allow(secured, "orders"))
    registry = {
        "unknown token": connection_string_for(secured, "0" * 64),
        "other registry": good.replace(secured.node.fingerprint, "a" * 32),
        "malformed": "127.0.0.1:port",
    }[fault]
    async with server(registry):
        await wait_until(is_refused, "readiness reports the refusal")


async def test_server_with_a_static_list_is_ready() -> None:
    async with server("static:billing=127.0.0.1:1"):
        await wait_until(is_ready, "the server is ready")


async def waits_as(state: ReadyState) -> None:
    def has_state() -> bool:
        status, _, body = readiness_response()
        assert status == 503
        return body.decode().strip() == REASONS[state]

    await wait_until(has_state, f"the state is {state}")


async def act(node: LocalServer, action: RolloutAction) -> None:
    await node.features.rollouts.handle(RolloutRequest("orders", action, "2"))


async def has_looked(hook: ServerRegistration) -> None:
    looks = list[None]()
    hook.on_look = lambda: looks.append(None)
    await wait_until(lambda: len(looks) > 3, "the hook has updated its state")


async def test_server_that_cannot_register_is_not_ready() -> None:
    async with server("127.0.0.1:1") as hook:
        await has_looked(hook)
        await waits_as("unregistered")


async def test_server_waits_for_the_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_VERSION", "2")
    async with running_server() as node:
        await act(node, "start")
        async with server(node.native_address, meter := LoadMeter()):
            await waits_as("canary")
            await act(node, "abort")
            await waits_as("rejected")
            await act(node, "promote")
            await wait_until(is_ready, "the server is ready")

    assert meter.version == "2"
    assert not is_ready()


async def test_new_version_does_not_inherit_readiness() -> None:
    async with running_server() as node, server(node.native_address, version="1") as hook:
        await wait_until(is_ready, "the server is ready")
        await act(node, "start")
        hook.set_version("2")
        await has_looked(hook)

        await waits_as("canary")


async def test_server_waits_for_its_checks() -> None:
    checks = [waypost.Check(tcp=True)]
    async with running_server() as node, server(node.native_address, checks=checks):
        await waits_as("unhealthy")


async def test_replaced_worker_stays_ready_after_a_rejection_and_in_an_outage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    workers = SoleWorker()
    workers.is_shared = True
    monkeypatch.setattr(server_registration, "join_workers", lambda *_, **__: workers)
    monkeypatch.setattr(server_registration, "supervisor_id", lambda: 1)
    async with running_server() as node:
        async with server(address := node.native_address, version="2"):
            await wait_until(is_ready, "the server is ready")
            await act(node, "start")
            await act(node, "abort")
        async with server(address, version="2") as hook:
            await has_looked(hook)
            assert is_ready()
    async with server(address, version="2") as hook:
        await has_looked(hook)
        assert is_ready()
    async with server(address, version="3") as hook:
        await has_looked(hook)
        assert not is_ready()


async def test_replica_that_stops_during_a_handover_deregisters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ray Serve 2.61 stops the replicas of a deleted application within milliseconds."""
    workers, others_serve = SoleWorker(), iter([True, False, False])
    monkeypatch.setattr(workers, "others_serve", lambda: next(others_serve))
    monkeypatch.setattr(server_registration, "join_workers", lambda *_, **__: workers)
    async with running_server() as node:
        async with server(node.native_address):
            await wait_until(is_ready, "the first replica is ready")
        monkeypatch.setattr(workers, "become_registrar", lambda: last._stopping.is_set)
        async with server(node.native_address) as last:
            await has_looked(last)
            assert node.node.catalog.service("orders")

        assert not node.node.catalog.service("orders")


@pytest.mark.parametrize(("grant", "lane"), [("register", None), ("lanes", "fix")])
async def test_grant_to_register_is_enough(
    secured: LocalServer, grant: str, lane: str | None
) -> None:
    grants = {"register": (), "resolve": (), grant: ("shop/orders",)}
    lanes = Apply("test", {"shop/orders": DeclaredService(lanes=True)})
    with using_principal(OperatorPrincipal(secured.node.writes)):
        await secured.features.configuration.handle(ConfigurationRequest("apply", lanes))
    token = await allow(secured, "orders", namespace="shop", **grants)
    async with server(connection_string_for(secured, token), lane=lane):
        await wait_until(is_ready, "the server is ready")


def test_readiness_path_is_refused_as_a_check() -> None:
    with pytest.raises(Invalid, match="waits for that check"):
        ServerRegistration("orders", None, {"checks": [waypost.Check(http="/.waypost-ready")]})


async def test_registration_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "waypost.integrations")
    async with running_server() as node, server(node.native_address):
        await wait_until(
            lambda: "Waypost registered orders/" in caplog.text, "the registration is logged"
        )

    assert caplog.text.count("Waypost registered") == 1


@pytest.mark.parametrize(
    ("listens_on", "registered"), [("0.0.0.0", "127.0.0.3"), ("127.0.0.1", "127.0.0.1")]
)
async def test_provider_on_node_host_registers_a_bound_address(
    caplog: pytest.LogCaptureFixture, listens_on: str, registered: str
) -> None:
    async with running_server() as node:
        node.node.settings = replace(node.node.settings, public_host="127.0.0.3")
        with socket.create_server((listens_on, 0)) as listener:
            async with waypost.connect(node.native_address, cache_dir=None) as client:
                registration = await client.register("orders", port=listener.getsockname()[1])

    assert registration.instance.host == registered
    assert ("other machines cannot reach it" in caplog.text) == (registered == "127.0.0.1")


async def test_loopback_address_in_a_remote_registry_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connection, "local_host", "192.0.2.1")
    async with (
        running_server() as node,
        waypost.connect(node.native_address, cache_dir=None) as client,
    ):
        await client.register("orders", host="127.0.0.1", port=8000)

        await wait_until(
            lambda: "other machines cannot reach it" in caplog.text, "the warning is logged"
        )


def test_public_address_works_with_one_loopback_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(own_host, "_OTHER_LOOPBACK", "::1")  # macOS has no 127.0.0.2.
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="127.0.0.3")
    )

    with socket.create_server(("0.0.0.0", 0)) as listener:
        assert own_host.default_host(connection, listener.getsockname()[1]) == "127.0.0.3"


@pytest.mark.parametrize(
    ("listens_on", "advertised", "expected"),
    [
        ("127.0.0.1", "127.0.0.1", ""),
        ("0.0.0.0", "localhost", ""),
        ("0.0.0.0", "node.invalid", "node.invalid"),
    ],
)
def test_public_host_is_the_advertised_host(
    listens_on: str, advertised: str, expected: str
) -> None:
    assert _public_host(listens_on, advertised) == expected


async def test_worker_that_has_closed_its_socket_does_not_register(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class WaitingWorker(SoleWorker):
        has_tried = is_alone = False

        def become_registrar(self) -> bool:
            self.has_tried = True
            return self.is_alone

    worker = WaitingWorker()
    monkeypatch.setattr(server_registration, "join_workers", lambda *_, **__: worker)
    async with running_server() as node:
        with socket.create_server(("127.0.0.1", free_port())) as listener:
            port = listener.getsockname()[1]
            hook = AsyncServer("orders", {"registry": node.native_address, "port": port})
            hook.start(holds_signal=False)
            await wait_until(lambda: worker.has_tried, "the worker tries to register")
        worker.is_alone = True
        await wait_until(
            lambda: worker.instance or not hook.registration.is_running,
            "the registration has ended",
        )
        await hook.stop()

    assert worker.instance is None
