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
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._client import own_host
from waypost._client.connection import Connection
from waypost._protocol.identities import Grants
from waypost._server.app import _public_host
from waypost.integrations._inbound import server_registration
from waypost.integrations._inbound.async_server import AsyncServer
from waypost.integrations._inbound.own_address import Listening
from waypost.integrations._inbound.readiness import readiness_response
from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._inbound.workers import SoleWorker


@asynccontextmanager
async def server(registry: str, **more: Any) -> AsyncIterator[None]:
    options: Any = {"registry": registry, "port": 9, **more}
    registration = ServerRegistration("orders", None, options)
    registration.start(lambda: Listening("", 9))
    try:
        yield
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

        await administer(secured, "allow", "billing", Grants(register=("orders",)), replaces=True)

        await wait_until(is_ready, "the server is ready")


async def test_option_that_is_none_has_its_default(secured: LocalServer) -> None:
    registry = connection_string_for(secured, await allow(secured, "orders"))
    async with server(registry, version=None, zone=None):
        await wait_until(lambda: is_ready() or is_refused(), "the registry has responded")

        assert is_ready()


async def test_revoked_token_fails_readiness(secured: LocalServer) -> None:
    async with server(connection_string_for(secured, await allow(secured, "orders"))):
        await wait_until(is_ready, "the server is ready")
        await administer(secured, "revoke", "orders")

        await wait_until(is_refused, "readiness reports the refusal")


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


@pytest.mark.parametrize("registry", ["127.0.0.1:1", "static:billing=127.0.0.1:1"])
async def test_server_is_ready_without_a_registry(registry: str) -> None:
    async with server(registry):
        await wait_until(is_ready, "the server is ready")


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
        with socket.create_server(("127.0.0.1", 0)) as listener:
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
