"""Tests that calls stay safe, and warn once, if a library renames an attribute that Waypost uses.

Each scenario runs in a process of its own, in which ``renamed`` has edited the library's source.
"""

import asyncio
import os
import re
import ssl
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

import waypost
from tests.support.callers import caller
from tests.support.grpc_replicas import call_grpc, grpc_replicas
from tests.support.paths import ROOT
from tests.support.processes import run_process
from tests.support.replicas import certified, replicas

URL = "http://orders/items"


async def retried_reads(name: str) -> None:
    async with replicas("503") as servers, caller(name, servers.balancer()) as call:
        for _ in range(10):
            assert (await call("GET", URL)).status == 200


async def named_instance(name: str) -> None:
    async with replicas(count=2) as servers:
        addresses = ",".join(f"localhost:{port}" for port in servers.ports)
        async with caller(name, waypost.Balancer(f"static:orders={addresses}")) as call:
            for _ in range(10):
                assert (await call("GET", URL)).status == 200


async def other_host_uses_proxy(name: str) -> None:
    async with replicas(count=1) as proxy:
        os.environ.update(http_proxy=f"http://127.0.0.1:{proxy.ports[0]}", no_proxy="")
        async with caller(name, proxy.balancer()) as call:
            for _ in range(2):
                response = await call("GET", "http://other.invalid/")
                assert response.text.startswith("get http://other.invalid/")


async def spent_body_is_not_repeated() -> None:
    import aiohttp

    async with replicas("closes", "closes") as servers:
        async with caller("aiohttp", servers.balancer()) as call:
            for _ in range(2):
                with pytest.raises(aiohttp.ClientConnectionError):
                    await call("PUT", URL, iter([b"data"]))
        assert len(servers.bodies) == 2


async def truncated_response_fails() -> None:
    import aiohttp

    async with replicas("breaks off") as servers, caller("aiohttp", servers.balancer()) as call:
        with pytest.raises(aiohttp.ClientPayloadError):
            await call("GET", URL)
        assert (await call("GET", URL)).status == 200


async def redirect_keeps_tls() -> None:
    with tempfile.TemporaryDirectory() as folder:
        ca, certificate = certified("orders", Path(folder))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate)
        async with (
            replicas("http://orders/next", tls=tls) as servers,
            caller("aiohttp", servers.balancer(), ca=str(ca)) as call,
        ):
            assert (await call("GET", "https://orders/")).text.startswith("get /next")


async def grpc_write_is_not_repeated() -> None:
    import grpc

    # The server's error has the text of a failed connection.
    async with grpc_replicas("UNAVAILABLE") as servers:
        balancer = servers.balancer(idempotent=["/t.T/Get"])
        assert await call_grpc("blocking", balancer, "Post") is grpc.StatusCode.UNAVAILABLE
        assert len(servers.bodies) == 1
        for _ in range(2):
            assert await call_grpc("blocking", balancer, "Get") == b"x"
        with waypost.grpc.channel("orders", balancer) as channel:
            stream = channel.stream_stream("/t.T/Many")
            assert await asyncio.to_thread(lambda: list(stream(iter([b"x"])))) == [b"x"]


def warnings_of(modules: str, attribute: str, *scenario: str) -> list[str]:
    command = [sys.executable, "-m", "tests.system.integrations.renamed", modules, attribute]
    result = run_process([*command, *scenario], cwd=ROOT)
    assert result.code == 0, result.err
    return result.out.splitlines()


@pytest.mark.parametrize(
    ("modules", "attribute", "scenario", "consequences"),
    [
        ("httpcore.", "_network_backend", ("retried_reads", "httpx"), ["mocks"]),
        ("httpx2.", "_pool", ("retried_reads", "httpx2"), ["mocks"]),
        ("httpcore2.", "_network_backend", ("named_instance", "httpx2 async"), ["name lookup"]),
        ("httpx.", "_transport_for_url", ("other_host_uses_proxy", "httpx"), ["uds"]),
        ("httpx2.", "_transport", ("other_host_uses_proxy", "httpx2 async"), ["uds"]),
        ("urllib3.", "pool_classes_by_scheme", ("retried_reads", "requests"), ["mocks"]),
        ("urllib3.", "_new_conn", ("retried_reads", "requests"), ["mocks"]),
        ("urllib3.", "ConnectionCls", ("retried_reads", "urllib3"), ["mocks"]),
        ("aiohttp.client_reqrep", "_timer", ("spent_body_is_not_repeated",), ["subclass"]),
        ("aiohttp.client_reqrep", "_timer", ("truncated_response_fails",), ["truncated"]),
        ("aiohttp.client_reqrep", "_headers", ("redirect_keeps_tls",), []),
        ("grpc._channel", "_channel", ("grpc_write_is_not_repeated",), ["retried"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_renamed_attribute_warns_once(
    modules: str, attribute: str, scenario: tuple[str, ...], consequences: list[str]
) -> None:
    library = import_module(modules.partition(".")[0])
    start = re.escape(f"{library.__name__} {library.__version__} has no ")

    warnings = warnings_of(modules, attribute, *scenario)

    assert len(warnings) == len(consequences), warnings
    for warning, consequence in zip(warnings, consequences, strict=True):
        assert re.match(rf"{start}\w+\.{attribute}, so .*{consequence}.*\. Upgrade", warning)


def test_changed_grpc_server_is_not_measured(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    from waypost.integrations.grpc._server_hook import measure_servicers

    monkeypatch.setattr("waypost.integrations._library_changes._warned", {})

    assert measure_servicers(SimpleNamespace()) is None
    (warning,) = caplog.messages
    assert "so a server reports its calls only with a LoadInterceptor." in warning
