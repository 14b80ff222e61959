"""An agent does not trust a client for its location alone."""

import asyncio
import contextlib
import http.client
import socket
from collections.abc import AsyncIterator
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.support.nodes import LocalServer
from tests.support.secured import allow
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._base.net import ip
from waypost._base.protocol.health_checks import ORIGIN_HEADER
from waypost._compat.agent import checks, clients
from waypost._server.registry.auth import connections

pytestmark = pytest.mark.slow

REMOTE = "127.0.0.9"
NETWORK = (ip_network(REMOTE),)
SECRET = "only for this machine"


@pytest.fixture(autouse=True)
def remote_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``REMOTE`` stand for another machine, and probe without a delay."""
    for module in clients, connections, connections:
        monkeypatch.setattr(module, "is_loopback", lambda h: h != REMOTE and ip.is_loopback(h))
    monkeypatch.setattr(checks, "SOON_S", 0)


async def from_remote(agent: RunningAgent, method: str, path: str, **more: Any) -> httpx2.Response:
    transport = httpx2.AsyncHTTPTransport(local_address=REMOTE, verify=False)
    async with httpx2.AsyncClient(transport=transport, base_url=agent.client.base_url) as client:
        return await client.request(method, path, **more)


@contextlib.asynccontextmanager
async def page(host: str, status: str = "200 OK") -> AsyncIterator[str]:
    """Serve ``SECRET``, and yield the URL."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(f"HTTP/1.1 {status}\r\n\r\n{SECRET}".encode())

    async with await asyncio.start_server(respond, host, 0) as listener:
        yield f"http://{host}:{listener.sockets[0].getsockname()[1]}/"


def service(*urls: str) -> dict[str, Any]:
    return {"Name": "web", "Checks": [{"HTTP": url, "Interval": "1m"} for url in urls]}


async def outcomes(server: LocalServer) -> list[str]:
    """Wait for the first result of each check, and return "read", "blocked" or its output."""

    def outputs() -> list[str]:
        return [each.output for each in server.node.catalog.checks.own(("web", "web@m1"))]

    await wait_until(lambda: outputs() and all(outputs()), "every check has a result")
    return [
        "read" if SECRET in each else "blocked" if "Address blocked" in each else each
        for each in outputs()
    ]


def sent_tokens(agent: RunningAgent, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that receives the token of each forwarded request."""
    session, tokens = agent.agent.session, list[str]()
    send = session.send
    monkeypatch.setattr(
        session, "send", lambda request, *more: tokens.append(request.token) or send(request, *more)
    )
    return tokens


async def test_default_token_needs_a_fixed_host(server: LocalServer, tmp_path: Path) -> None:
    token_file = tmp_path / "default"
    token_file.write_text(await allow(server, "web"))
    options = {"default_token_file": token_file, "public_names": ("agent.example.com",)}
    async with running(server.native_address, **options) as agent:

        async def status(host: str, **headers: str) -> int:
            response = await agent.client.get("catalog/services", headers={"host": host} | headers)
            return response.status_code

        for host in "LOCALHOST:8500", "127.0.0.1", "[::1]:8500", "m1", "agent.example.com":
            assert await status(host) == 200, host
        for host in "a.service.consul", "a.service.waypost.", "a.b.svc", "a.local", "a", "m1,a":
            assert await status(host) == 403, host
            assert await status(host, authorization=token_file.read_text()) == 200, host


@pytest.mark.parametrize(
    ("option", "token"), [("tokens_from", "anonymous"), ("default_token_from", "")]
)
async def test_default_token_needs_a_trusted_sender(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, option: str, token: str
) -> None:
    # The client has the address that the agent listens on, which is no reason to trust it.
    async with running(server.native_address, host=REMOTE, **{option: NETWORK}) as agent:
        tokens = sent_tokens(agent, monkeypatch)
        await from_remote(agent, "PUT", "kv/key")

    assert tokens == [token]


@pytest.mark.parametrize("path", ["/v1/./acl/logout", "/v1/x/../agent/leave", "//v1/acl/logout"])
async def test_rules_apply_to_the_path_that_the_node_serves(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    def status(method: str, target: str) -> int:
        # httpx would remove the dots.
        with contextlib.closing(http.client.HTTPConnection(agent.agent.addresses["http"])) as raw:
            raw.request(method, target)
            return raw.getresponse().status

    async with running(server.native_address) as agent:
        tokens = sent_tokens(agent, monkeypatch)
        await asyncio.to_thread(status, "GET", path)
        assert tokens == ["anonymous"]

        assert await asyncio.to_thread(status, "GET", "/v1/../api/v1/services") == 404
        assert await asyncio.to_thread(status, "GET", "/v1/health/service/../../agent/self") == 200
        assert [each.subject for each in agent.agent._lookups.cache] == [b"/v1/agent/self"]


@pytest.mark.parametrize("option", ["check_allow", "tokens_from", "default_token_from"])
async def test_plaintext_token_needs_a_configured_network(server: LocalServer, option: str) -> None:
    async with running(server.native_address, **{option: NETWORK}) as agent:
        responses = [
            await from_remote(agent, "GET", "catalog/services", headers={"x-consul-token": "t"}),
            await from_remote(agent, "GET", "catalog/services", auth=("", "t")),
            await from_remote(agent, "GET", "catalog/services?token=t"),
            await from_remote(agent, "POST", "acl/login", json={"BearerToken": "t"}),
        ]
        assert (await from_remote(agent, "GET", "catalog/services")).status_code == 200

    assert {"--tokens-from" in each.text for each in responses} == {option == "check_allow"}


async def test_remote_client_can_check_only_its_own_address(server: LocalServer) -> None:
    async with (
        page("127.0.0.1") as private,
        page(REMOTE) as own,
        page(REMOTE, f"302 Found\r\nLocation: {private}") as redirect,
        page("127.0.0.8") as allowed,
        running(
            server.native_address,
            default_token_from=NETWORK,
            check_allow=(ip_network("127.0.0.8"),),
        ) as agent,
    ):
        aliases = [private.replace("127.0.0.1", each) for each in ("localhost", "0.0.0.0")]
        body = service(own, allowed, private, redirect, *aliases)
        address = private.split("/")[2]
        body["Checks"] += [{kind: address, "Interval": "1m"} for kind in ("TCP", "GRPC")]
        forged = {ORIGIN_HEADER: "*"}
        await from_remote(agent, "PUT", "agent/service/register", json=body, headers=forged)

        assert await outcomes(server) == ["read"] * 2 + ["blocked"] * 6


async def test_proxied_client_can_check_nothing(server: LocalServer) -> None:
    async with page("127.0.0.1") as private, running(server.native_address) as agent:
        headers = {"x-forwarded-for": "127.0.0.1"}
        await agent.client.put("agent/service/register", json=service(private), headers=headers)

        assert await outcomes(server) == ["blocked"]


async def test_remote_client_cannot_redefine_a_local_check(server: LocalServer) -> None:
    async with page("127.0.0.1") as private, running(server.native_address) as agent:
        await agent.put("agent/service/register", service(private))
        assert await outcomes(server) == ["read"]
        (state,) = server.node.catalog.checks.own(("web", "web@m1"))

        body = {"Name": state.check.id, "ServiceID": "web", "HTTP": f"{private}x", "Interval": "1s"}
        await from_remote(agent, "PUT", "agent/check/register", json=body)

        async def is_blocked() -> bool:
            return await outcomes(server) == ["blocked"]

        await wait_until(is_blocked, "the new definition is blocked")


@pytest.mark.usefixtures("no_hold")
async def test_replayed_check_keeps_its_origin(
    server: LocalServer, relay: Relay, tmp_path: Path
) -> None:
    async with page("127.0.0.1") as private, page(REMOTE) as own:
        async with running(relay.address, data_dir=tmp_path) as agent:
            relay.cut()
            await agent.wait_for_sync(is_in_sync=False)
            await from_remote(agent, "PUT", "agent/service/register", json=service(own, private))

        async with running(server.native_address, data_dir=tmp_path):
            assert await outcomes(server) == ["read", "blocked"]


async def test_local_check_is_not_led_to_loopback(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    lookup = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, *more, **options: lookup(
            "127.0.0.1" if host == "tenant.invalid" else host, *more, **options
        ),
    )
    async with (
        page("127.0.0.1") as private,
        page(REMOTE, f"302 Found\r\nLocation: {private}") as redirect,
        running(server.native_address) as agent,
    ):
        named = private.replace("127.0.0.1", "tenant.invalid")
        await agent.put("agent/service/register", service(private, redirect, named))

        assert await outcomes(server) == ["read", "blocked", "blocked"]
