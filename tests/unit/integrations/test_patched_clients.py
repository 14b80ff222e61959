"""Tests of the patches with which ``waypost.instrument`` reaches unmodified HTTP clients."""

import asyncio
import copy
import pickle
import ssl
import unittest.mock
import urllib.request
from importlib import import_module
from pathlib import Path
from typing import Any

import httpx
import httpx2
import pytest
import requests
import urllib3

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import certified, replicas
from tests.support.waiting import wait_until
from tests.unit.integrations.patched_clients import URL, client, orders, patch
from tests.unit.integrations.patched_clients import restore_libraries as restore_libraries  # noqa: PLC0414
from waypost.integrations._client_patches import is_service

EVERY_CLIENT = pytest.mark.parametrize("name", [*CALLERS, "urllib"])
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("waypost_registry")]


@EVERY_CLIENT
async def test_call_is_balanced_and_its_connections_close(name: str) -> None:
    async with orders("503") as group:
        async with client(name) as call:
            with waypost.explain() as reports:
                head = (await call("GET", "http://Orders.waypost:81/a?b")).text

        assert head.startswith("get /a?b ")
        assert "host: orders.waypost:81" in head
        assert head.count("waypost-service: orders@") == 1
        assert (len(reports), set(group.requests)) == (1, set(group.ports))
        await wait_until(lambda: not group.connections, "the connections are closed")


@EVERY_CLIENT
async def test_redirect_to_a_service_bypasses_the_proxy(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with orders(URL), replicas(count=1) as proxy:
        monkeypatch.setenv("http_proxy", f"http://user:secret@127.0.0.1:{proxy.ports[0]}")
        async with client(name) as call:
            head = (await call("GET", URL)).text

        assert not proxy.requests
        assert head.startswith("get / ")
        assert "authorization" not in head


@EVERY_CLIENT
@pytest.mark.parametrize("is_trusted", [True, False])
async def test_own_tls_settings_apply(name: str, is_trusted: bool, tmp_path: Path) -> None:
    ca, server = certified("orders.waypost", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    async with orders(count=1, tls=tls), client(name, str(ca) if is_trusted else "") as call:
        for url in (URL, "https://orders.waypost/"):
            if is_trusted:
                assert "host: orders.waypost\r" in (await call("GET", url)).text
            else:
                with pytest.raises(Exception, match="CERTIFICATE_VERIFY_FAILED"):
                    await call("GET", url)


@EVERY_CLIENT
async def test_own_timeout_applies(name: str) -> None:
    async with orders("hangs"), client(name, timeout=0.05) as call:
        (error,) = await asyncio.gather(call("POST", URL, b"x"), return_exceptions=True)

    assert "Timeout" in repr(error)


@pytest.mark.parametrize("name", CALLERS)
async def test_client_with_an_adapter_is_balanced_once(name: str) -> None:
    patch()
    async with replicas() as group, caller(name, group.balancer()) as call:
        with waypost.explain() as reports:
            assert (await call("GET", URL)).status == 200

    assert len(reports) == 1


@pytest.mark.parametrize("library", [httpx, httpx2])
async def test_httpx_functions_load_no_certificates_for_a_service(
    library: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = unittest.mock.Mock(wraps=library.create_ssl_context)
    monkeypatch.setattr(library, "create_ssl_context", create)
    monkeypatch.setattr(library._transports.default, "create_ssl_context", create)

    def count_loads(url: str) -> int:
        create.reset_mock()
        library.get(url).raise_for_status()
        library.request("GET", url=library.URL(url)).raise_for_status()
        with library.stream("GET", url) as response:
            response.raise_for_status()
        return sum(call.kwargs.get("verify", True) is True for call in create.call_args_list)

    async with orders() as group:
        patch()
        assert await asyncio.to_thread(count_loads, URL) == 0
        other = f"http://127.0.0.1:{group.ports[0]}/orders.waypost"
        assert await asyncio.to_thread(count_loads, other) == 3


@pytest.mark.parametrize("library", [httpx, httpx2])
async def test_httpx_functions_verify_with_the_default_certificates(
    library: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, server = certified("orders.waypost", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))

    async with orders(count=1, tls=tls):
        patch()
        assert (await asyncio.to_thread(library.get, URL)).status_code == 200
        with pytest.raises(library.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            await asyncio.to_thread(library.get, URL, trust_env=False)


async def test_urllib_repeats_only_an_unsent_post() -> None:
    async with replicas(count=0, dead=2) as dead, waypost.connect() as registry:
        for port in dead.ports:
            await registry.register("billing", host="127.0.0.1", port=port)
        async with orders("closes"), client("urllib") as call:
            with waypost.explain() as reports:
                with pytest.raises(urllib.error.URLError):
                    await call("POST", "http://billing.waypost/", b"x")
                with pytest.raises(ConnectionError):
                    await call("POST", URL, b"x")

    assert [len(report.attempts) for report in reports] == [2, 1]


async def test_bare_pool_keeps_its_class_retries_and_redirects() -> None:
    class Connection(urllib3.connection.HTTPConnection):
        def endheaders(self, *arguments: Any, **options: Any) -> None:
            self.putheader("x-class", "own")
            super().endheaders(*arguments, **options)

    class Pool(urllib3.HTTPConnectionPool):
        ConnectionCls = Connection

    patch()
    async with orders("409", "/next") as group:
        with Pool("orders.waypost", retries=urllib3.Retry(status_forcelist=[409])) as pool:
            response = await asyncio.to_thread(pool.urlopen, "PUT", "/", b"body")

        assert response.data.startswith(b"put /next")
        assert b"x-class: own" in response.data
        await wait_until(lambda: not group.connections, "the connections are closed")


async def test_proxy_manager_bypasses_the_proxy_of_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "proxy.invalid:80")
    patch()
    async with orders():
        with urllib3.ProxyManager("http://proxy.invalid", proxy_headers={"a": "secret"}) as manager:
            head = (await asyncio.to_thread(manager.request, "GET", URL)).data

    assert head.startswith(b"get / ")
    assert b"secret" not in head


async def test_used_session_can_be_copied_with_its_retries() -> None:
    patch()
    async with orders(*["409", ""] * 3):
        with requests.Session() as session:
            session.adapters["http://"].max_retries = urllib3.Retry(status_forcelist=[409])
            assert (await asyncio.to_thread(session.get, URL)).ok
            for other in (copy.deepcopy(session), pickle.loads(pickle.dumps(session))):
                with other:
                    assert (await asyncio.to_thread(other.get, URL)).ok


async def test_mocks_see_the_name_and_leave_the_patch() -> None:
    # '.ci/full floors' runs the other tests of this module without these libraries.
    responses, respx = map(import_module, ("responses", "respx"))

    def call() -> list[str]:
        return [library.get(URL, verify=False).text[:4] for library in (requests, httpx)]

    patch()
    async with orders():
        with responses.RequestsMock() as mock, respx.mock:
            mock.get(URL, body="mock")
            respx.get(URL).respond(text="mock")
            assert await asyncio.to_thread(call) == ["mock", "mock"]

        assert await asyncio.to_thread(call) == ["get ", "get "]


@pytest.mark.parametrize("host", ["orders", "a.consul", "a.waypost.com", "waypost", "::1", None])
def test_other_hosts_are_not_services(host: str | None) -> None:
    assert not is_service(host)


def test_mock_of_aiohttp_is_awaitable() -> None:
    patch()
    with unittest.mock.patch("aiohttp.ClientSession._request") as mock:
        assert isinstance(mock, unittest.mock.AsyncMock)
