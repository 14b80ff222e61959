"""Without a fingerprint, a token goes only to loopback."""

import asyncio
from collections.abc import Sequence
from unittest import mock

import pytest

from waypost._base.net.host_names import server_names
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.access.identities import sha256_of, token_of
from waypost._base.protocol.native.agent_wire import AgentTunnel
from waypost._client.link import node_tls
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._compat.agent.tunnels import NotSent, Request, Tunnels, _Tunnel
from waypost.errors import Unavailable

NODE = Address("node.test", 8300)
REMOTE = "192.0.2.1"


@pytest.fixture
def dialed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the addresses that a client would connect to, and refuse them."""
    dialed = list[str]()

    async def connect(_: asyncio.Protocol, addresses: Sequence[str], __: int) -> None:
        dialed.extend(addresses)
        raise ConnectionRefusedError

    monkeypatch.setattr(node_tls, "connect_to_any", connect)
    monkeypatch.setattr(node_tls, "_is_own_address", lambda address: address != REMOTE)
    return dialed


def resolve_to(monkeypatch: pytest.MonkeyPatch, addresses: list[str]) -> None:
    async def resolve(*_: object) -> list[str]:
        return addresses

    monkeypatch.setattr(type(server_names()), "resolve", resolve)


@pytest.mark.parametrize(
    ("token", "resolved", "expected"),
    [
        ("secret", [REMOTE], []),
        ("secret", [REMOTE, "127.0.1.1", "::1"], ["127.0.1.1", "::1"]),
        ("ab" * 36, [REMOTE], []),  # An operator token
        ("ab" * 36, ["192.0.2.2"], ["192.0.2.2"]),  # The same for this machine
        ("secret", ["192.0.2.2"], []),
        ("", [REMOTE], [REMOTE]),
    ],
)
async def test_client_sends_a_plaintext_token_only_to_loopback(
    monkeypatch: pytest.MonkeyPatch,
    dialed: list[str],
    token: str,
    resolved: list[str],
    expected: list[str],
) -> None:
    resolve_to(monkeypatch, resolved)
    # The string names loopback, as it does for a client that has learned the other members there.
    registry = ConnectionString(addresses=(Address("127.0.0.1", 8300),), token=token)
    with pytest.raises(Unavailable) as raised:
        await open_connection(NODE, 1, ClientOrigin(registry))
    assert (dialed, "#FINGERPRINT" in str(raised.value)) == (expected, not expected)


@pytest.mark.parametrize(
    ("own", "default", "expected"), [("secret", "", []), ("", "of-consul", [REMOTE])]
)
async def test_agent_opens_no_plaintext_tunnel_for_its_own_token(
    monkeypatch: pytest.MonkeyPatch, dialed: list[str], own: str, default: str, expected: list[str]
) -> None:
    resolve_to(monkeypatch, [REMOTE])
    hello = AgentTunnel(
        name="m", address="", token=own, api="consul", default_hash=sha256_of(default)
    )
    with pytest.raises(NotSent) as raised:
        await Tunnels(NODE, "", lambda: hello)._open()
    assert (dialed, "#FINGERPRINT" in str(raised.value)) == (expected, not expected)


async def test_agent_passes_no_token_into_a_plaintext_tunnel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolve_to(monkeypatch, [REMOTE])
    monkeypatch.setattr(node_tls, "connect_to_any", mock.AsyncMock())
    exchange = mock.AsyncMock()
    monkeypatch.setattr(_Tunnel, "exchange", exchange)
    hello = AgentTunnel(name="m", address="", token="", api="consul", default_hash=sha256_of(""))
    tunnels = Tunnels(NODE, "", lambda: hello)
    token = token_of(bytes(32))

    response = await tunnels.send(Request("GET", b"/v1/catalog/services"), token, "")
    assert b"#FINGERPRINT" in response.body
    with pytest.raises(NotSent, match="#FINGERPRINT"):
        async with tunnels.xds_stream("", token):
            pass
    assert token not in str(exchange.call_args_list)
