"""Tests for the xDS streams that an agent relays."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import TOKEN, allow_briefly, cut, expire, through
from tests.compat.agent.unit.xds_client import client_of, refusal, resolve
from tests.compat.xds.unit.drains import LONG_MS, begin_drain
from tests.compat.xds.unit.grpc_client import ports
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, allow, subject
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.os.open_files import files_max
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._compat.agent import forwarding, lookups, xds_relay
from waypost._compat.agent.clients import ClientPolicy
from waypost._compat.agent.tunnels import NO_TOKEN
from waypost._compat.xds import front, tunnel
from waypost._compat.xds.listener import XdsListener
from waypost._compat.xds.resources import EDS, LDS, RDS
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost._server.transport.fd_limits import Files
from waypost.errors import Denied, Unauthenticated
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.needs("xds")]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    config = NodeConfig(data_dir=str(tmp_path / "node"), must_be_secured=True)
    async with running_server(config) as server:
        await register(server, "web", 1)
        await register(server, "db", 2)
        yield server


@pytest.fixture
async def agent(server: LocalServer, relay: Relay, tmp_path: Path) -> AsyncIterator[RunningAgent]:
    """Start an agent whose default token may resolve only "web"."""
    file = tmp_path / "default"
    file.write_text(await allow(server, "shop", resolve=("web",)))
    own = through(relay, server, await allow(server, "m1", agent=("m1",)))
    async with running(own, default_token_file=file, xds_port=0) as agent:
        yield agent


@pytest.fixture
def no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "STALE_AFTER_S", 0)


async def register(server: LocalServer, service: str, port: int) -> None:
    token = operator_token(server.node.operator_keys[0])
    with using_principal(principal_of(server.node, token, is_local=False)):
        await server.registry.register(Instance(service, "a", "127.0.0.1", port), ttl_ms=0)


def tunnels_of(server: LocalServer) -> int:
    (listener,) = (each for each in server._listeners if isinstance(each, XdsListener))
    return len(listener.server._tunnels)


async def test_stream_uses_its_own_token_or_the_default(
    server: LocalServer, agent: RunningAgent
) -> None:
    token = await allow(server, "db", resolve=("db",))

    assert await resolve(agent, "web") == {1}
    assert await resolve(agent, "db") == set()
    assert await resolve(agent, "web", token) == set()
    assert await resolve(agent, "db", token) == {2}
    await wait_until(lambda: not tunnels_of(server), "the node has ended the streams")


async def test_stream_gets_only_the_call_settings_that_it_may_see(
    server: LocalServer, agent: RunningAgent
) -> None:
    declared = DeclaredService(calls=CallSettings(server_name="shop.invalid"))
    token = operator_token(server.node.operator_keys[0])
    async with client_of(agent) as client:
        await client.request(RDS, "web")
        await client.request(RDS, "web", response_nonce=(await client.receive()).nonce)

        with using_principal(principal_of(server.node, token, is_local=False)):
            await server.registry.write([Apply("git", {"web": declared, "db": declared})])

        response = await client.receive()
        assert b"shop.invalid" in response.resources[0].value
        await client.request(RDS, "db", response_nonce=response.nonce)
        assert b"shop.invalid" not in (await client.receive()).resources[0].value


async def test_client_that_leaves_causes_no_traceback(
    server: LocalServer, agent: RunningAgent, caplog: pytest.LogCaptureFixture
) -> None:
    await resolve(agent, "web")
    await wait_until(lambda: not tunnels_of(server), "the node has ended the stream")
    await resolve(agent, "web")  # By now, the agent's first handler has ended too.

    assert [record.getMessage() for record in caplog.records if record.exc_info] == []


@pytest.mark.parametrize("header", ["x-forwarded-for", "x-forwarded-proto", "waypost-probe"])
async def test_relayed_stream_gets_neither_the_default_token_nor_local_grants(
    server: LocalServer, agent: RunningAgent, header: str
) -> None:
    await administer(server, "allow", "local", Grants(resolve=("*",)))

    assert (await refusal(agent, "", (header, "1"))).startswith("UNAUTHENTICATED")


def test_other_machines_get_no_default_token_and_may_send_none() -> None:
    policy = ClientPolicy(Hosts(), has_default_token=True, default_token_from=(), tokens_from=())

    assert policy.token_of_stream({}, "10.0.0.9", True) == NO_TOKEN
    with pytest.raises(Denied, match="--tokens-from"):
        policy.token_of_stream({"x-consul-token": "secret"}, "10.0.0.9", True)


async def test_stream_ends_when_the_default_token_is_replaced(
    server: LocalServer, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(xds_relay, "TOKEN_S", 0.01)
    async with client_of(agent) as client:
        await client.resolve("web")
        (tmp_path / "default").write_text(await allow(server, "other"))

        assert "default token has changed" in await client.status()
    assert await resolve(agent, "db") == {2}


async def test_unknown_method_is_unimplemented(agent: RunningAgent) -> None:
    for method in ("/envoy.service.secret.v3.Secrets/Stream", "/other.Service/Method"):
        async with client_of(agent, method=method) as client:
            assert (await client.status()).startswith("UNIMPLEMENTED")


@pytest.mark.usefixtures("no_hold")
async def test_node_without_xds_is_reported() -> None:
    async with (
        running_server(apis=("consul",)) as node,
        running(node.native_address, xds_port=0) as agent,
    ):
        assert "Start the nodes with '--with consul,xds'" in await refusal(agent)


@pytest.mark.usefixtures("no_hold", "no_wait")
async def test_reconnecting_client_waits_for_a_node_and_gets_no_cached_resources(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    async with client_of(agent) as client:
        await client.resolve("web")
        await cut(relay, agent)
        assert (await client.status()).startswith("UNAVAILABLE")
    await register(server, "web", 3)

    async with client_of(agent) as client:
        await client.request(EDS, "web", version_info="other.1")
        await client.call.initial_metadata()
        relay.switch(server.native_address)

        assert ports(await client.receive()) == {3}


@pytest.mark.usefixtures("no_wait")
async def test_new_client_gets_current_cached_resources_until_the_outage_ends(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await resolve(agent, "web")
    await wait_until(lambda: not tunnels_of(server), "the client has left")
    await register(server, "web", 3)
    cache, revision = agent.agent._lookups.cache, server.node.revision
    await wait_until(lambda: next(iter(cache)).revision >= revision, "the entry is refreshed")
    await cut(relay, agent)

    async with client_of(agent) as client:
        assert await client.resolve("web") == {3}
        relay.switch(server.native_address)
        assert "reached the registry again" in await client.status()


@pytest.mark.usefixtures("no_wait")
async def test_cache_serves_a_stream_that_the_node_never_accepts(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await resolve(agent, "web")
    monkeypatch.setattr(xds_relay, "OPEN_S", 0)
    monkeypatch.setattr(
        tunnel.TunneledCall, "send_initial_metadata", lambda *_: asyncio.Event().wait()
    )

    assert await resolve(agent, "web") == {1}


async def test_cache_serves_an_agent_that_a_new_registry_refuses(
    relay: Relay, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await resolve(agent, "web")
    await cut(relay, agent)
    monkeypatch.setattr(agent.agent.session.reporter, "_try_report", asyncio.Event().wait)
    agent.agent.session.reporter.refusal = Unauthenticated("The token is unknown.")

    assert await resolve(agent, "web") == {1}


@pytest.mark.usefixtures("no_wait")
async def test_cached_resources_belong_to_their_token(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await resolve(agent, "db", await allow(server, "db"))
    await resolve(agent, "db")
    await cut(relay, agent)

    assert await resolve(agent, "db") == set()


async def test_expired_token_reads_the_cache_and_a_revoked_one_does_not(
    server: LocalServer, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await allow_briefly(server, "brief", Grants(resolve=("*",)))
    await resolve(agent, "web", TOKEN)
    await expire(server)

    assert await resolve(agent, "web", TOKEN) == {1}
    monkeypatch.setattr(forwarding, "HOLD_S", 0)
    assert "expired" in await refusal(agent, TOKEN)
    await administer(server, "revoke", "brief")
    assert (await refusal(agent, TOKEN)).startswith("UNAUTHENTICATED")
    assert not agent.agent._lookups.cache


async def test_tenant_cannot_take_all_streams(server: LocalServer, agent: RunningAgent) -> None:
    agent.agent._tracker.capacities["xds"] = 4
    token = await subject(server, "a@hostile")
    async with client_of(agent, token) as client:
        await client.resolve("web")

        assert (await refusal(agent, token)).startswith("RESOURCE_EXHAUSTED")
        assert await resolve(agent, "web") == {1}


@pytest.mark.parametrize(("kind", "body"), [(tunnel.OPEN, b"\xc1"), (tunnel.MESSAGE, b"")])
async def test_node_closes_a_tunnel_without_a_valid_opening(
    server: LocalServer, agent: RunningAgent, kind: int, body: bytes
) -> None:
    assert agent.agent.session.connections.tunnels is not None
    async with agent.agent.session.connections.tunnels.xds_stream("", "") as stream:
        await tunnel.Tunnel(stream).write(kind, body)

        assert await stream[0].read() == b""
    await wait_until(lambda: not tunnels_of(server), "the node has ended the stream")


async def test_node_ends_the_stream_of_a_silent_agent(
    server: LocalServer, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(xds_relay, "TOKEN_S", tunnel.PING_S)
    async with client_of(agent) as client:
        await client.resolve("web")
        monkeypatch.setattr(tunnel, "PING_S", 0.01)
        await client.request(LDS, "web", response_nonce="0")

        assert (await client.status()).startswith("UNAVAILABLE")
    await wait_until(lambda: not tunnels_of(server), "the node has ended the stream")


@pytest.mark.parametrize("end", ["exit", "silence", "agent's stop"])
async def test_stream_that_ends_during_a_drain_fails_it_unless_the_client_exits(
    server: LocalServer, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    token = operator_token(server.node.operator_keys[0])
    async with client_of(agent) as client:
        await client.resolve("web")
        with using_principal(principal_of(server.node, token, is_local=False)):
            task = await begin_drain(server, LONG_MS if end == "exit" else 1_000)
        if end == "silence":
            monkeypatch.setattr(front, "SILENT_S", -1)
        elif end == "agent's stop":
            assert agent.agent._xds is not None
            await agent.agent._xds.stop()

    assert await task == (1, int(end != "exit"))


@pytest.mark.parametrize("has_exited", [True, False])
async def test_quiet_client_is_cut_off_unless_it_closes_first(has_exited: bool) -> None:
    inner: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    tracker = ConnectionTracker(Limits(), Files(), lambda: 0)
    loop, host = asyncio.get_running_loop(), front.INNER_HOST
    async with await asyncio.start_server(lambda _, w: inner.put_nowait(w), host, 0) as library:
        port = front.Front(tracker, library.sockets[0].getsockname()[1])
        async with await loop.create_server(port.make_protocol, host, 0) as outer:
            reader, own = await asyncio.open_connection(*outer.sockets[0].getsockname())
            accepted = await inner.get()
            client = port.client_of(f"ipv4:{host}:{accepted.get_extra_info('peername')[1]}")

            (own if has_exited else accepted).write_eof()
            await reader.read()
            own.close()
            accepted.close()
            await port.close()

    assert client.is_cut_off != has_exited


async def test_idle_connections_keep_no_xds_client_out(
    server: LocalServer, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._compat.xds.grpc_server._FILES_SHARE", files_max() // 16)
    token = await allow(server, "shop")
    own = await allow(server, "m1", agent=("m1",))
    async with running(through(relay, server, own), xds_port=0) as agent:
        address = split_host_port(agent.agent.addresses["xds"])
        async with client_of(agent, token) as client, contextlib.AsyncExitStack() as stack:
            await client.resolve("web")
            for _ in range(20):
                reader, writer = await asyncio.open_connection(*address)
                stack.callback(writer.close)
                with contextlib.suppress(OSError):
                    await reader.read(1)  # The server sends its settings, or closes.

            assert await resolve(agent, "web", token) == {1}
            await register(server, "web", 3)
            assert ports(await client.receive()) == {3}
