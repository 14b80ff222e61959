"""Tests that neither an outside server's redirect nor a filtered URL reaches a service."""

import asyncio
import socket
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
import urllib3

import waypost
from tests.support.callers import CALLERS, Call, caller
from tests.support.processes import run_process
from tests.support.replicas import Replicas, replicas
from tests.support.waiting import TIMEOUT_S
from tests.unit.integrations.patched_clients import URL, client, orders, patch
from tests.unit.integrations.patched_clients import restore_libraries as restore_libraries  # noqa: PLC0414
from waypost.integrations._patches import UnsupportedVersionError
from waypost.simple import ServiceConsumer, ServiceRegistry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("waypost_registry")]
REFUSED = "'127.0.0.1' is not a service, so its redirect"
CONNECTION_ERRORS: dict[str, type[Exception]] = {
    "aiohttp": aiohttp.ClientConnectorError,
    "httpx": httpx.ConnectError,
    "httpx2": httpx2.ConnectError,
    "requests": requests.ConnectionError,
    "urllib": urllib.error.URLError,
    "urllib3": urllib3.exceptions.MaxRetryError,
}
EVERY_WAY = pytest.mark.parametrize(
    ("name", "way"),
    [("urllib", "patch")]
    + [(name, way) for name in CALLERS for way in ("patch", "adapter", "both")],
)


@pytest.fixture(autouse=True)
def without_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def look_up_loopback(host: Any, *arguments: Any, **options: Any) -> Any:
        if "127.0.0.1" not in str(host):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up_loopback)


def url_of(server: Replicas) -> str:
    return f"http://127.0.0.1:{server.ports[0]}/"


@asynccontextmanager
async def opened(name: str, way: str) -> AsyncGenerator[Call]:
    if way == "both":
        patch()
    async with client(name) if way == "patch" else caller(name) as call:
        yield call


@EVERY_WAY
async def test_redirect_leads_to_a_service_only_from_a_service(name: str, way: str) -> None:
    error_class = CONNECTION_ERRORS[name.removesuffix(" async")]
    async with orders() as service, replicas(count=1) as outside, opened(name, way) as call:
        targets = [URL, "http://Orders.WAYPOST.:81/", "//orders.service.waypost/"]
        if way != "patch":
            targets += ["http://orders/", f"http://orders:{service.ports[0]}/"]

        for target in targets:
            for earlier in [], ["/next"]:
                outside.faults[:] = [*earlier, target]
                with pytest.raises(error_class, match=REFUSED):
                    await call("GET", url_of(outside))
        assert not service.requests

        service.faults[:] = [url_of(outside)]
        outside.faults[:] = [URL]
        with pytest.raises(error_class, match=REFUSED):
            await call("GET", URL)
        assert len(service.requests) == 1

        for target in targets:
            service.faults[:] = [target, "/next", URL + "last"]
            assert (await call("GET", URL)).text.startswith("get /last ")


@pytest.mark.parametrize("name", [*CALLERS, "urllib"])
@pytest.mark.parametrize(
    "target", ["orders%2Ewaypost/%zz", "orders.waypos%74/", "a@orders.waypost/"]
)
async def test_disguised_redirect_reaches_no_service(name: str, target: str) -> None:
    async with (
        orders() as service,
        replicas(f"http://{target}", count=1) as outside,
        client(name) as call,
    ):
        (error,) = await asyncio.gather(call("GET", url_of(outside)), return_exceptions=True)

    assert isinstance(error, Exception)
    assert not service.requests


async def test_adapter_refuses_a_redirect_that_it_has_not_seen() -> None:
    async with orders() as service, replicas(URL, URL, URL, URL, count=1) as outside:
        with requests.Session() as session:
            session.mount(URL, waypost.requests.Adapter())
            with pytest.raises(requests.ConnectionError, match=REFUSED):
                await asyncio.to_thread(session.get, url_of(outside))
            unfollowed = await asyncio.to_thread(
                session.get, url_of(outside), allow_redirects=False
            )
            assert unfollowed.headers["location"] == URL

        mounts = {"all://*.waypost": waypost.httpx.AsyncTransport()}
        async with httpx.AsyncClient(mounts=mounts) as http:
            with pytest.raises(httpx.ConnectError, match=REFUSED):
                await http.get(url_of(outside), follow_redirects=True)
            assert (await http.get(url_of(outside))).headers["location"] == URL
        assert not service.requests


async def test_old_requests_refuses_a_redirect_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "__version__", "2.31.0")
    import_module("waypost.integrations.urllib3._client_patch").install(urllib3, None)
    with pytest.raises(UnsupportedVersionError):
        import_module("waypost.integrations.requests._client_patch").install(requests, None)

    async with orders(URL), replicas(URL, count=1) as outside:
        assert (await asyncio.to_thread(requests.get, URL)).ok
        with pytest.raises(requests.ConnectionError, match=REFUSED):
            await asyncio.to_thread(requests.get, url_of(outside))


async def test_consumer_follows_only_the_redirects_of_services() -> None:
    patch()
    async with orders() as service, replicas(count=1) as front, replicas(count=1) as outside:
        with ServiceRegistry() as registry, ServiceConsumer("web", registry) as consumer:
            await asyncio.to_thread(registry.register, "front", url_of(front))
            url = await asyncio.to_thread(consumer.get_service_url, "front")

            def post(url: str) -> httpx2.Response:
                return consumer.call_service(url, "POST", follow_redirects=True)

            for first, target in (url, URL), (url, url), (url_of(outside), URL):
                front.faults[:] = [url_of(outside)]
                outside.faults[:] = [target]
                with pytest.raises(httpx2.ConnectError, match=REFUSED):
                    await asyncio.to_thread(post, first)
            assert (len(front.requests), len(service.requests)) == (2, 0)

            front.faults[:] = ["/next", URL]
            service.faults[:] = [url]
            assert (await asyncio.to_thread(post, url)).is_success
            assert (len(front.requests), len(service.requests)) == (5, 1)


def fetch(way: str, proxy: str, url: str, trust_env: bool = True) -> None:
    """Request a URL through a proxy, which the program names in one of the libraries' ways."""
    library, _, form = way.partition(" ")
    proxies = {"http": proxy, "https": proxy}
    if library == "requests":
        with requests.Session() as session:
            session.trust_env = trust_env
            if "adapter" in form:
                session.mount(url, waypost.requests.Adapter())
            if "session" in form:
                session.proxies = proxies
                proxies = {}
            session.get(
                url, proxies={"all": proxy} if "all" in form else proxies, timeout=TIMEOUT_S
            )
    elif library == "urllib3":
        with urllib3.ProxyManager(proxy, retries=False) as manager:
            manager.request("GET", url)
    elif library == "urllib":
        urllib.request.build_opener(urllib.request.ProxyHandler(proxies)).open(url).close()
    elif library == "aiohttp" or form == "async":
        asyncio.run(fetch_async(library, form, proxy, url, trust_env))
    else:
        module = import_module(library)
        options: dict[str, Any] = {"proxy": proxy}
        if form == "mounts":
            options = {"mounts": {url.rstrip("/"): module.HTTPTransport(proxy=proxy, verify=False)}}
        elif form == "adapter":
            options = {"transport": getattr(waypost, library).Transport(proxy=proxy, verify=False)}
        elif form == "transport":
            transport = module.HTTPTransport(proxy=proxy, verify=False, trust_env=trust_env)
            options = {"transport": transport}
            trust_env = True
        with module.Client(verify=False, trust_env=trust_env, **options) as http:
            http.get(url)


async def fetch_async(library: str, form: str, proxy: str, url: str, trust_env: bool) -> None:
    if library == "aiohttp":
        middlewares = [waypost.aiohttp.balanced()] if form == "adapter" else []
        session = aiohttp.ClientSession(proxy=proxy, middlewares=middlewares, trust_env=trust_env)
        async with session:
            await (await session.get(url)).read()
    else:
        client_class = import_module(library).AsyncClient
        async with client_class(proxy=proxy, verify=False, trust_env=trust_env) as http:
            await http.get(url)


EVERY_PROXY = pytest.mark.parametrize(
    "way",
    [
        *("requests", "requests all", "requests session", "requests adapter"),
        *("requests adapter session", "urllib3", "urllib", "aiohttp", "aiohttp adapter"),
        *("httpx", "httpx async", "httpx mounts", "httpx adapter", "httpx transport"),
        *("httpx2", "httpx2 async", "httpx2 mounts", "httpx2 adapter"),
    ],
)


@EVERY_PROXY
async def test_only_a_chosen_proxy_gets_the_request(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch()
    async with orders() as service, replicas(count=1) as chosen, replicas(count=1) as inherited:
        monkeypatch.setenv("EGRESS_PROXY", url_of(chosen))
        monkeypatch.setenv("http_proxy", url_of(inherited))
        await asyncio.to_thread(fetch, way, url_of(chosen), URL)

        chosen.faults.append("403")
        with pytest.raises(Exception, match="403"):
            await asyncio.to_thread(fetch, way, url_of(chosen), "https://orders.waypost/")
        assert (len(chosen.requests), len(service.requests)) == (2, 0)

        await asyncio.to_thread(
            fetch, way, url_of(inherited), URL
        )  # An SDK passes it on like this.
        assert (len(inherited.requests), len(service.requests)) == (0, 1)


@EVERY_PROXY
async def test_proxy_that_cannot_come_from_the_environment_gets_the_request(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch()
    async with orders() as service, replicas(count=1) as proxy:
        monkeypatch.setenv("https_proxy", url_of(proxy))  # No library uses it for an http:// URL.
        await asyncio.to_thread(fetch, way, url_of(proxy), URL)
        assert (len(proxy.requests), len(service.requests)) == (1, 0)

        if not way.startswith("urllib"):  # These two have no such setting.
            monkeypatch.setenv("http_proxy", url_of(proxy))
            await asyncio.to_thread(fetch, way, url_of(proxy), URL, trust_env=False)
            assert (len(proxy.requests), len(service.requests)) == (2, 0)


GRPC_PROGRAM = """
import sys, grpc, waypost
waypost.instrument()
options = [("grpc.http_proxy", sys.argv[1])]
for open_channel in grpc.insecure_channel, waypost.grpc.channel:
    with open_channel("orders.waypost", options=options) as channel:
        try:
            channel.unary_unary("/t.T/Post")(b"", timeout=10)
        except grpc.RpcError as error:
            print(error.details())
"""


async def test_grpc_channel_uses_a_chosen_proxy() -> None:
    async with orders(count=1) as service, replicas(*["403"] * 50, count=1) as proxy:
        command = [sys.executable, "-c", GRPC_PROGRAM, url_of(proxy)]
        result = await asyncio.to_thread(run_process, command)

    assert result.out.count("response code 403") == 2, result
    assert not service.requests
