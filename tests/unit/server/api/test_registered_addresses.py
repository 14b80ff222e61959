"""No client can make a node connect to a third party by registering its address, in any API.

Each attack first runs against a registry that listens only on loopback. It succeeds there, because
local clients could connect to the target themselves. ``127.0.0.2`` acts as the third party, because
a local client's verified address is only ``127.0.0.1``.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable

import pytest

from tests.support.native_peer import Peer
from tests.support.waiting import TIMEOUT_S
from tests.unit.server.api.mounted import Mounted, mounted
from tests.unit.server.api.rest.world import until
from tests.unit.server.features.checks.servers import hangs, responds_with, target
from waypost._protocol import wire
from waypost._protocol.commands import PutCheck, Register, RegisterChecked
from waypost._protocol.health_checks import Check
from waypost.errors import Rejected
from waypost.model import Instance

EXPOSED = {"host": "0.0.0.0"}
THIRD_PARTY = "127.0.0.2"
PATH = "/api/v1/services/web/instances/web"

Attack = Callable[[Mounted, str], Awaitable[object]]
"""Registers a check called ``c`` of the instance ``web/web``, which connects to ``host:port``."""


async def native(server: Mounted) -> Peer:
    _, _, port = server.server.native_address.rpartition(":")
    peer = await Peer.connect(("127.0.0.1", int(port)), 0)
    peer.is_polite = True
    await peer.hello()
    return peer


async def put_by_the_native_api(server: Mounted, address: str) -> None:
    peer = await native(server)
    await peer.register("web", "web")
    forged = Check("c", kind="tcp", target=address, interval_ms=1_000, registered_from=THIRD_PARTY)
    await peer.write(PutCheck("web", "web", "", forged))
    peer.close()


async def registered_by_the_native_api(server: Mounted, address: str) -> None:
    peer = await native(server)
    forged = Check("c", kind="tcp", target=address, interval_ms=1_000, registered_from=THIRD_PARTY)
    await peer.write(RegisterChecked(Register(Instance("web", "web", "127.1.0.1", 80)), (forged,)))
    peer.close()


async def put_over_http(server: Mounted, address: str) -> None:
    await server.register("web", "web")
    check = {"kind": "http", "target": f"http://{address}/", "interval": 1}
    await server.request(f"{PATH}/checks/c", method="PUT", json=check)


async def registered_over_http(server: Mounted, address: str) -> None:
    check = {"id": "c", "kind": "grpc", "target": address, "interval": 1}
    body = {"host": "127.1.0.1", "port": 80, "ttl": 0, "checks": [check]}
    await server.request(PATH, 201, method="PUT", json=body)


async def registered_in_a_batch(server: Mounted, address: str) -> None:
    check = {"id": "c", "kind": "tcp", "target": address, "interval": 1}
    item = {"op": "register", "service": "web", "id": "web", "host": "127.1.0.1", "port": 80}
    body = {"items": [{**item, "ttl": 0, "checks": [check]}]}
    await server.request("/api/v1/batch", method="POST", json=body)


async def registered_as_with_consul(server: Mounted, address: str) -> None:
    check = {"CheckID": "c", "TCP": address, "Interval": "1s"}
    body = {"Name": "web", "Port": 80, "Check": check}
    await server.request("/v1/agent/service/register", method="PUT", json=body)


async def put_as_with_consul(server: Mounted, address: str) -> None:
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
    registered_as_with_consul,
    put_as_with_consul,
)


async def output(server: Mounted) -> str:
    """What the check says once there is a first result."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            states = server.registry.unfiltered.catalog.checks.own(("web", "web"))
            if states and states[0].output:
                return states[0].output
            await asyncio.sleep(0.02)


async def probes(attack: Attack, at: str, **options: object) -> tuple[int, str]:
    """Make an attack; return how many connections the target got, and what the check says."""
    conduct = responds_with(b"HTTP/1.1 200 OK\r\n\r\n")
    async with (
        target(conduct, socket.create_server((at, 0))) as there,
        mounted(**options) as registry,
    ):
        await attack(registry, f"{at}:{there.port}")
        while not there.request_count and "may not connect" not in await output(registry):
            await asyncio.sleep(0.02)
        return there.request_count, await output(registry)


@pytest.mark.parametrize("attack", ATTACKS)
async def test_a_check_leads_to_no_third_party(attack: Attack) -> None:
    request, _ = await probes(attack, THIRD_PARTY)
    assert request

    request, output = await probes(attack, THIRD_PARTY, **EXPOSED)
    assert not request
    assert "start the nodes with --check-allow 127.0.0.2" in output

    request, _ = await probes(attack, THIRD_PARTY, check_allow=[THIRD_PARTY], **EXPOSED)
    assert request


@pytest.mark.parametrize("attack", ATTACKS)
async def test_a_check_of_the_machine_that_registered_it_is_made(attack: Attack) -> None:
    request, _ = await probes(attack, "127.0.0.1", **EXPOSED)

    assert request


async def test_a_redirect_leads_to_no_third_party() -> None:
    async def main(**options: object) -> tuple[int, str]:
        async with target(hangs, socket.create_server((THIRD_PARTY, 0))) as third:
            place = f"http://{THIRD_PARTY}:{third.port}/"
            moved = responds_with(f"HTTP/1.1 302 Found\r\nLocation: {place}\r\n\r\n".encode())
            async with target(moved) as there, mounted(**options) as registry:
                await put_over_http(registry, f"127.0.0.1:{there.port}")
                while not third.request_count and "may not connect" not in await output(registry):
                    await asyncio.sleep(0.02)
                assert there.request_count
                return third.request_count, await output(registry)

    request, _ = await main()
    assert request
    request, text = await main(**EXPOSED)
    assert not request
    assert THIRD_PARTY in text


async def test_a_request_through_a_proxy_does_not_count_as_one_from_this_machine() -> None:
    async def relayed(there: Mounted, address: str) -> None:
        there.client.headers["X-Forwarded-For"] = "10.0.0.7"
        await registered_over_http(there, address)

    request, output = await probes(relayed, "127.0.0.1", **EXPOSED)

    assert not request
    assert "may not connect" in output


async def verified(at: str, **options: object) -> tuple[int, str]:
    """Have a node verify the address of an instance, which may be closed.

    Returns how many connections the target got, and what the answer says of a closed port.
    """
    async with (
        target(hangs, socket.create_server((at, 0))) as there,
        mounted(**options) as registry,
    ):
        peer = await native(registry)
        output = "nothing"
        for port in (there.port, 1):
            instance = Instance("web", str(port), at, port)
            await peer.write(Register(instance))
            frame_id = peer.request(wire.VERIFY, wire.Verify("web", instance.id))
            try:
                found = wire.decode_verified(await peer.receive(wire.VERIFIED, frame_id))
                output = found.why
                assert found.reachable == (port == there.port)
            except Rejected as error:
                output = error.message
        peer.close()
        body = {"host": at, "port": there.port, "ttl": 0}
        response = (await registry.request(PATH, 201, method="PUT", json=body)).json()
        assert response["warnings"] == []
        if "connection refused" in output:  # The address is allowed, so the node tests it.
            await until(lambda: there.request_count == 2)
        return there.request_count, output


async def test_a_client_cannot_scan_the_network_with_verify() -> None:
    request, output = await verified(THIRD_PARTY)
    assert (request, "connection refused" in output) == (2, True)

    request, output = await verified(THIRD_PARTY, **EXPOSED)
    assert (request, "may not connect" in output) == (0, True)

    request, output = await verified("127.0.0.1", **EXPOSED)
    assert (request, "connection refused" in output) == (2, True)


async def test_check_allow_binds_verify_too() -> None:
    request, output = await verified(THIRD_PARTY, check_allow=["127.0.0.1"])

    assert (request, "may not connect" in output) == (0, True)
