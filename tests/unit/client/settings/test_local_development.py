"""A process can replace single services with local addresses, and can run without registering."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

import waypost
from tests.support.grpc_replicas import grpc_replicas
from tests.support.hooks import hooked_server
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.processes import Process
from tests.support.secured import administer, connection_string_for
from tests.support.waiting import wait_until
from tests.support.webhooks import SECRET, receiving
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._client.lifecycle import target_check
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

TOKEN = token_of(bytes(range(32)))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node")) as node:
        grants = Grants(register=("*",), resolve=("*",), namespace="staging")
        await administer(node, "allow", "dev", grants, sha256_of(TOKEN))
        yield node


@pytest.fixture
def staging(node: LocalServer) -> str:
    """Return a connection string whose namespace only the registry knows."""
    return connection_string_for(node, TOKEN)


@pytest.mark.parametrize("written", ["ratings", "staging/ratings", "Ratings.service.staging.ns"])
@pytest.mark.parametrize("called", ["ratings", "staging/ratings"])
async def test_override_replaces_only_its_service(
    staging: str, monkeypatch: pytest.MonkeyPatch, written: str, called: str
) -> None:
    async with waypost.connect(staging, cache_dir=None) as provider:
        for name in "ratings", "orders":
            await provider.register(name, host="127.0.0.1", port=1, version="1")
        monkeypatch.setenv("WAYPOST_OVERRIDE", f"{written}=localhost:9000")

        async with waypost.connect(staging, cache_dir=None) as registry:
            service = registry.service(called, version="1")
            resolved = await registry.resolve(called)
            await service.ready()

            assert [(i.service, i.port) for i in resolved.instances] == [("staging/ratings", 9000)]
            assert service.pick() == resolved.instances[0]
            assert (await registry.resolve("orders")).instances[0].port == 1


async def test_override_is_logged_once_and_works_without_the_registry(
    node: LocalServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("WAYPOST_OVERRIDE", "logged=localhost:9000,localhost:9001")

    for _ in range(2):
        async with waypost.connect(
            f"{TOKEN}@127.0.0.1:1#{node.node.fingerprint}", cache_dir=None
        ) as registry:
            await (service := registry.service("logged")).ready()
            assert service.instances == (await registry.resolve("logged")).instances
            assert {each.port for each in service.instances} == {9000, 9001}

    assert caplog.text.count("$WAYPOST_OVERRIDE replaces") == 1


def test_malformed_override_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_OVERRIDE", "ratings")

    with pytest.raises(Invalid, match=r"WAYPOST_OVERRIDE is invalid.*NAME=HOST:PORT"):
        waypost.connect()


async def test_transports_call_the_override(staging: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with receiving() as local, grpc_replicas() as replicas:
        overrides = f"ratings={httpx.URL(local.url).netloc.decode()}"
        monkeypatch.setenv("WAYPOST_OVERRIDE", f"{overrides},orders=localhost:{replicas.ports[0]}")
        balancer = waypost.Balancer(staging)
        transport = waypost.httpx.AsyncTransport(balancer)

        async with httpx.AsyncClient(transport=transport) as client:
            await client.post(f"http://ratings/{SECRET}", json="body")
        with waypost.grpc.channel("orders", balancer) as channel:
            await asyncio.to_thread(channel.unary_unary("/t.T/Get"), b"", 60)

    assert local.bodies == ["body"]


async def test_calls_to_an_override_are_not_reported(
    node: LocalServer, staging: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAYPOST_OVERRIDE", "ratings=localhost:9000")
    store = node.features.traffic.store

    async with waypost.connect(staging, cache_dir=None) as registry:
        await registry.register("orders", host="127.0.0.1", port=1)
        for name in "ratings", "orders":
            async with registry.service(name).call():
                pass
        await wait_until(lambda: "staging/orders" in store.services)

    assert "staging/ratings" not in store.services


@pytest.mark.parametrize("ttl", [0, 10])
async def test_client_registers_nothing(
    node: LocalServer, staging: str, monkeypatch: pytest.MonkeyPatch, ttl: int
) -> None:
    monkeypatch.setenv("WAYPOST_REGISTER", "0")

    async with waypost.connect(staging) as registry:
        async with registry.register("orders", port=1, ttl=ttl, wait=60) as registration:
            await registration.update(version="2")
            await registry.status()
            await registration.drain()
            assert registration.state == "disabled"
            assert not (await registry.resolve("orders", consistency="linearizable")).records
        assert registration.state == "left"

    assert not node.node.catalog.service_names()


async def test_hook_is_ready_without_registering(
    node: LocalServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("WAYPOST_REGISTER", "off")

    async with hooked_server(connection_string_for(node)) as server:
        await wait_until(lambda: "orders is not registered, because" in caplog.text)
        await wait_until(server.is_ready)
        assert not node.node.catalog.service_names()


async def test_unregistered_hook_accepts_the_calls_to_an_override(
    node: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target_check, "_hooks", set())
    monkeypatch.setenv("WAYPOST_REGISTER", "0")

    async with hooked_server(connection_string_for(node)):
        assert not target_check.rejected_target("orders", "staging/orders@localhost:9", 9)
        assert target_check.rejected_target("orders", "staging/ratings@localhost:9", 9)


def test_run_command_only_runs_its_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_REGISTER", "0")
    command = [sys.executable, "-m", "waypost", "run", "web", "--server", "127.0.0.1:1"]
    program = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "0"]

    with Process([*command, "--", *program]) as process:
        process.wait_for_stderr("web is not registered, because $WAYPOST_REGISTER is off.")
        assert "retrying" not in process.stop().err
