"""An agent's tunnels give each request its own response, whatever happened to the previous one."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import encode_frame
from waypost._compat.agent.tunnels import RECEIVED_BYTES_MAX, NotSent, Request, _Tunnel
from waypost._server.listeners import HttpListener
from waypost._server.tenants import SharedLimit, account_at
from waypost.errors import Overloaded, TimedOut

pytestmark = pytest.mark.slow

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"


async def exchange(tunnel: _Tunnel, response: bytes) -> None:
    asyncio.get_running_loop().call_soon(tunnel.data_received, response)
    is_http = response.startswith(b"HTTP")
    await (tunnel.send(Request("GET", b"/"), "") if is_http else tunnel.exchange(b""))


async def open_tunnel(received: SharedLimit | None = None, account: str = "") -> _Tunnel:
    tunnel = _Tunnel(received or SharedLimit(1))
    tunnel.account, transport = account, Mock(is_closing=Mock(return_value=False))
    transport.abort = lambda: asyncio.get_running_loop().call_soon(tunnel.connection_lost, None)
    tunnel.connection_made(transport)
    await exchange(tunnel, encode_frame(wire.PIECE, 1, wire.encode(b"")))
    return tunnel


async def test_only_the_expected_frame_opens_a_tunnel() -> None:
    tunnel = _Tunnel(SharedLimit(1))
    tunnel.connection_made(Mock(is_closing=Mock(return_value=False)))

    with pytest.raises(NotSent):
        await exchange(tunnel, encode_frame(wire.GOING, 0))


async def test_malformed_response_fails_its_request() -> None:
    tunnel = await open_tunnel()

    with pytest.raises(TimedOut):
        await exchange(tunnel, b"not HTTP")


async def test_surplus_response_does_not_reach_the_next_request() -> None:
    tunnel = await open_tunnel()

    await exchange(tunnel, OK + OK[:20])

    await wait_until(lambda: not tunnel.is_open, "the tunnel is closed")
    with pytest.raises(NotSent):
        await tunnel.exchange(b"")


async def test_responses_of_one_tenant_stop_at_its_limit() -> None:
    received, large = SharedLimit(per_tenant=10), OK.replace(b": 0", b": 20") + bytes(20)
    first, second, web = [await open_tunnel(received, each) for each in ("other", "other", "web")]

    await exchange(first, large)
    with pytest.raises(Overloaded):
        await exchange(second, large)
    await exchange(web, large)

    first.release()
    assert (received.held("other"), received.held("web")) == (0, 20)


async def test_dropped_response_fails_a_read_at_once_and_leaves_a_write_unknown(
    server: LocalServer,
) -> None:
    async with running(server.native_address) as agent:
        await agent.put("kv/a", 1)
        tunnels = agent.agent.session.connections.tunnels
        assert tunnels is not None
        assert not tunnels._received.total
        tunnels._received.add(account_at("127.0.0.1"), RECEIVED_BYTES_MAX)

        assert "large responses" in (await agent.get("kv/a", 429)).text
        assert (await agent.client.put("kv/a")).status_code >= 500


async def test_write_follows_a_request_whose_body_was_not_read(tmp_path: Path) -> None:
    async with running_server(secured_config(tmp_path)) as server:
        own, web = await allow(server, "m1", agent=("m1",)), await allow(server, "web", keys=("a",))
        async with running(connection_string_for(server, own)) as agent:
            await agent.put("kv/a", "x" * 20_000, 403)
            await agent.put("kv/a", 1, token=web)


@pytest.mark.parametrize("why", ["_check_idle", "evict"])
async def test_write_that_crosses_the_close_of_its_tunnel_is_repeated(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    async with running(server.native_address) as agent:
        await agent.put("kv/a", 1)
        (connection,) = server.listener(HttpListener).server.connections.open
        connection.active_at_s -= 3_600

        # The node closes the tunnel just before it would have read the request.
        monkeypatch.setattr(connection._reader, "parse", lambda _: getattr(connection, why)())

        await agent.put("kv/a", 2)


async def test_blocking_query_gets_a_temporary_error_when_the_agent_stops(
    server: LocalServer,
) -> None:
    await server.register("orders", "1")
    async with running(server.native_address) as agent:
        path = f"health/service/orders?index={server.node.revision}"
        query = asyncio.create_task(agent.get(path, 500))
        await wait_until(lambda: len(server.node.observers.watches), "the query is blocked")

        await agent.agent._http.stop()

        assert (await query).headers["connection"] == "close"
