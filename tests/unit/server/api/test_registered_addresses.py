"""No client can make a node connect to a third party by registering its address, in any API.

Each attack first runs against a registry that listens only on loopback. It succeeds there, because
local clients could connect to the target themselves. ``127.0.0.2`` acts as the third party, because
a local client's verified address is only ``127.0.0.1``.
"""

import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.support.check_targets import hangs, responds_with, target
from tests.support.native_peer import Peer
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import PutCheck, Register, RegisterChecked
from waypost.errors import Rejected
from waypost.model import Instance

EXPOSED = {"host": "0.0.0.0"}
THIRD_PARTY = "127.0.0.2"
PATH = "/api/v1/services/web/instances/web"

Attack = Callable[[LocalServer, str], Awaitable[object]]
"""Registers a check called ``c`` of the instance ``web/web``, which connects to ``host:port``."""


async def native(server: LocalServer) -> Peer:
    _, _, port = server.native_address.rpartition(":")
    peer = await Peer.connect(("127.0.0.1", int(port)), 0)
    peer.responds_to_pings = True
    await peer.hello()
    return peer


async def put_by_the_native_api(server: LocalServer, address: str) -> None:
    peer = await native(server)
    await peer.register("web", "web")
    forged = Check("c", kind="tcp", target=address, interval_ms=1_000, registered_from=THIRD_PARTY)
    await peer.write(PutCheck("web", "web", "", forged))
    peer.close()


async def registered_by_the_native_api(server: LocalServer, address: str) -> None:
    peer = await native(server)
    forged = Check("c", kind="tcp", target=address, interval_ms=1_000, registered_from=THIRD_PARTY)
    await peer.write(RegisterChecked(Register(Instance("web", "web", "127.1.0.1", 80)), (forged,)))
    peer.close()


async def put_over_http(server: LocalServer, address: str) -> None:
    await server.register("web", "web")
    check = {"kind": "http", "target": f"http://{address}/", "interval": 1}
    await server.request(f"{PATH}/checks/c", method="PUT", json=check)


async def registered_over_http(server: LocalServer, address: str) -> None:
    check = {"id": "c", "kind": "grpc", "target": address, "interval": 1}
    body = {"host": "127.1.0.1", "port": 80, "ttl": 0, "checks": [check]}
    await server.request(PATH, 201, method="PUT", json=body)


async def registered_in_a_batch(server: LocalServer, address: str) -> None:
    check = {"id": "c", "kind": "tcp", "target": address, "interval": 1}
    item = {"op": "register", "service": "web", "id": "web", "host": "127.1.0.1", "port": 80}
    body = {"items": [{**item, "ttl": 0, "checks": [check]}]}
    await server.request("/api/v1/batch", method="POST", json=body)


async def registered_as_with_consul(server: LocalServer, address: str) -> None:
    check = {"CheckID": "c", "TCP": address, "Interval": "1s"}
    body = {"Name": "web", "Port": 80, "Check": check}
    await server.request("/v1/agent/service/register", method="PUT", json=body)


async def put_as_with_consul(server: LocalServer, address: str) -> None:
    await server.request(
        "/v1/agent/service/register", method="PUT", json={"Name": "web", "Port": 80}
    )
    body = {"ID": "c", "Name": "c", "ServiceID": "web", "TCP": address, "Interval": "1s"}
    await server.request("/v1/agent/check/register", method="PUT", json=body)


ATTACKS = (
    put_by_the_native_api,
    registered_by_the_native_api,
    put_over_http,
    registered_over_http,
    registered_in_a_batch,
    pytest.param(registered_as_with_consul, marks=pytest.mark.needs("consul")),
    pytest.param(put_as_with_consul, marks=pytest.mark.needs("consul")),
)


async def output(server: LocalServer) -> str:
    """Wait for the first result of the check, and return its output."""

    def current() -> str:
        states = server.node.catalog.checks.own(("web", "web"))
        return states[0].output if states else ""

    return await wait_until(current, "the check has a result")


async def is_decided(server: LocalServer, listener: Any) -> bool:
    """Return True once a probe has reached the listener or has been blocked."""
    return bool(listener.request_count) or "may not connect" in await output(server)


async def probes(attack: Attack, at: str, **options: object) -> tuple[int, str]:
    """Run an attack. Return the number of connections to the target, and the check's output."""
    respond = responds_with(b"HTTP/1.1 200 OK\r\n\r\n")
    async with (
        target(respond, socket.create_server((at, 0))) as listener,
        running_server(**options) as registry,
    ):
        await attack(registry, f"{at}:{listener.port}")
        await wait_until(lambda: is_decided(registry, listener), "the target is probed or blocked")
        return listener.request_count, await output(registry)


@pytest.mark.parametrize("attack", ATTACKS)
async def test_check_cannot_reach_a_third_party(attack: Attack) -> None:
    connections, _ = await probes(attack, THIRD_PARTY)
    assert connections

    connections, output = await probes(attack, THIRD_PARTY, **EXPOSED)
    assert not connections
    assert "start the nodes with --check-allow 127.0.0.2" in output

    connections, _ = await probes(attack, THIRD_PARTY, check_allow=[THIRD_PARTY], **EXPOSED)
    assert connections


@pytest.mark.parametrize("attack", ATTACKS)
async def test_check_can_reach_the_machine_that_registered_it(attack: Attack) -> None:
    connections, _ = await probes(attack, "127.0.0.1", **EXPOSED)

    assert connections


async def test_redirect_cannot_reach_a_third_party() -> None:
    async def main(**options: object) -> tuple[int, str]:
        async with target(hangs, socket.create_server((THIRD_PARTY, 0))) as third:
            location = f"http://{THIRD_PARTY}:{third.port}/"
            moved = responds_with(f"HTTP/1.1 302 Found\r\nLocation: {location}\r\n\r\n".encode())
            async with target(moved) as listener, running_server(**options) as registry:
                await put_over_http(registry, f"127.0.0.1:{listener.port}")
                await wait_until(lambda: is_decided(registry, third), "the redirect is handled")
                assert listener.request_count
                return third.request_count, await output(registry)

    connections, _ = await main()
    assert connections
    connections, text = await main(**EXPOSED)
    assert not connections
    assert THIRD_PARTY in text


async def test_proxied_request_does_not_count_as_local() -> None:
    async def relayed(server: LocalServer, address: str) -> None:
        server.client.headers["X-Forwarded-For"] = "10.0.0.7"
        await registered_over_http(server, address)

    connections, output = await probes(relayed, "127.0.0.1", **EXPOSED)

    assert not connections
    assert "may not connect" in output


async def verified(at: str, **options: object) -> tuple[int, str]:
    """Verify an open and a closed port at an address.

    Return the number of connections to the open port, and the message for the closed port.
    """
    async with (
        target(hangs, socket.create_server((at, 0))) as listener,
        running_server(**options) as registry,
    ):
        peer = await native(registry)
        output = "nothing"
        for port in (listener.port, 1):
            instance = Instance("web", str(port), at, port)
            await peer.write(Register(instance))
            frame_id = peer.request(wire.VERIFY, provider_wire.Verify("web", instance.id))
            try:
                result = provider_wire.decode_verified(await peer.receive(wire.VERIFIED, frame_id))
                output = result.why
                assert result.reachable == (port == listener.port)
            except Rejected as error:
                output = error.message
        peer.close()
        body = {"host": at, "port": listener.port, "ttl": 0}
        response = (await registry.request(PATH, 201, method="PUT", json=body)).json()
        assert response["warnings"] == []
        if "connection refused" in output:  # The address is allowed, so the node tests it.
            await wait_until(lambda: listener.request_count == 2, "the node has tested the address")
        return listener.request_count, output


async def test_verify_cannot_scan_the_network() -> None:
    connections, output = await verified(THIRD_PARTY)
    assert (connections, "connection refused" in output) == (2, True)

    connections, output = await verified(THIRD_PARTY, **EXPOSED)
    assert (connections, "may not connect" in output) == (0, True)

    connections, output = await verified("127.0.0.1", **EXPOSED)
    assert (connections, "connection refused" in output) == (2, True)


async def test_check_allow_also_limits_verify() -> None:
    connections, output = await verified(THIRD_PARTY, check_allow=["127.0.0.1"])

    assert (connections, "may not connect" in output) == (0, True)
