"""A greedy client is stopped at its limit, and other clients are unaffected."""

import asyncio
import contextlib
import struct

import httpx2
import pytest

from tests.support.extensions import marks_for
from tests.support.native_peer import refusal
from tests.support.nodes import LocalServer
from tests.support.secured import allow, bearer, connected
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Deregister, Register
from waypost._server.catalog import history
from waypost._server.registry.auth.limits import UNFINISHED_BYTES_MAX, Ledger, Limits, Usage
from waypost._server.registry.writes.admission import COMMANDS_WAITING_MAX
from waypost._server.transport.tls_listener import HandshakeQueue
from waypost.errors import Overloaded
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, REQUEST_BYTES_MAX

pytestmark = pytest.mark.slow

INSTANCE = {"host": "127.1.0.1", "port": 80, "ttl": 0}


async def put(server: LocalServer, token: str, path: str, **body: object) -> httpx2.Response:
    service, _, instance = path.partition("/")
    url = f"/api/v1/services/{service}/instances/{instance}"
    return await server.client.put(url, headers=bearer(token), json=INSTANCE | body)


EUREKA = {
    "app": "PAY",
    "hostName": "h",
    "ipAddr": "127.1.0.1",
    "port": 80,
    "dataCenterInfo": {"name": "MyOwn"},
}
REGISTRATIONS: dict[str, object] = {
    "PUT /api/v1/services/pay/instances/3": INSTANCE,
    "PUT /v1/agent/service/register": {"Name": "pay"},
    "POST /eureka/apps/PAY": {"instance": EUREKA},
}


@pytest.mark.parametrize(
    "line", [pytest.param(each, marks=marks_for(each)) for each in REGISTRATIONS]
)
@pytest.mark.parametrize("server_options", [{"limits": Limits(instances=2)}])
async def test_instance_limit_applies_to_every_api(server: LocalServer, line: str) -> None:
    pay, orders = await allow(server, "pay"), await allow(server, "orders")
    async with connected(server, pay) as peer:
        await peer.register("pay", "1")
        assert (await put(server, pay, "pay/2")).is_success

        refused = refusal(await peer.write(Register(Instance("pay", "3", "127.1.0.1", 80))))
        assert "--limit instances=N" in refused.message
        method, path = line.split()
        response = await server.client.request(
            method, path, headers=bearer(pay), json=REGISTRATIONS[line]
        )
        assert response.is_error
        assert "the limit is 2" in response.text

        assert (await put(server, orders, "orders/1")).is_success
        assert (await put(server, pay, "pay/2", weight=5)).is_success
        await peer.write(Deregister("pay", "1"))
        assert (await put(server, pay, "pay/3")).is_success


@pytest.mark.parametrize("server_options", [{"limits": Limits(bytes=100_000)}])
async def test_memory_stops_at_the_limit(server: LocalServer) -> None:
    pay = await allow(server, "pay", keys=("pay/",))
    meta = {str(n): "x" * 500 for n in range(60)}

    large = [(await put(server, pay, f"pay/{n}", meta=meta)).is_success for n in range(5)]
    body = {"key": "pay/a", "value": "x" * 30_000, "revision": 0}
    key = await server.client.post("/api/v1/keys", headers=bearer(pay), json=body)

    assert large == [True, True, True, False, False]
    assert "--limit bytes=N" in key.text


@pytest.mark.parametrize("server_options", [{"limits": Limits(checks=100)}])
async def test_probes_stop_at_the_limit(server: LocalServer) -> None:
    ddos = await allow(server, "ddos")
    checks = [{"id": f"c{n}", "kind": "tcp", "target": "127.0.0.1:9"} for n in range(40)]

    probed = [(await put(server, ddos, f"ddos/{n}", checks=checks)).is_success for n in range(4)]

    assert probed == [True, True, False, False]
    assert server.node.catalog.checks.count == 80


async def test_changing_large_instance_does_not_fill_the_history(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "BYTES_MAX", 1 << 20)
    async with connected(server, await allow(server, "pay")) as peer:
        for number in range(50):
            await peer.register("pay", "1", tags=(str(number).ljust(60_000, "x"),))

    assert len(server.node.catalog.history) == history.BYTES_MAX // 60_000


@pytest.mark.parametrize("server_options", [{"limits": Limits(connections=2, watches=1)}])
async def test_connections_and_watches_count_per_identity(server: LocalServer) -> None:
    pay, orders = await allow(server, "pay"), await allow(server, "orders")
    async with connected(server, pay) as one, connected(server, pay) as two:
        with pytest.raises(Overloaded, match="--limit connections=N"):
            async with connected(server, pay):
                pass
        assert "--limit connections=N" in (await put(server, pay, "pay/1")).text
        assert (await put(server, orders, "orders/1")).is_success

        await one.receive(wire.SNAPSHOT, one.request(wire.WATCH, wire.Watch("orders")))
        assert "watches" in (await two.fault(two.request(wire.WATCH, wire.Watch("orders")))).message
    await wait_until(
        lambda: not server.node.clients.connections, "the node has closed the connections"
    )
    async with connected(server, pay) as again:
        await again.receive(wire.SNAPSHOT, again.request(wire.WATCH, wire.Watch("orders")))


@pytest.mark.parametrize("server_options", [{"limits": Limits(connections=2)}])
async def test_idle_anonymous_connections_count_per_address(server: LocalServer) -> None:
    host, port = server.http_address.split(":")
    idle = [
        await asyncio.open_connection(host, int(port), local_addr=("127.0.0.9", 0))
        for _ in range(3)
    ]

    assert await idle[0][0].read() == b""
    for reader, writer in idle[1:]:
        writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        assert b" 200 " in await reader.readline()
    assert (await put(server, await allow(server, "orders"), "orders/1")).is_success
    for _reader, writer in idle:
        writer.close()


async def test_unfinished_frames_stop_at_the_limit(server: LocalServer) -> None:
    pay, size = await allow(server, "pay"), REQUEST_BYTES_MAX
    async with contextlib.AsyncExitStack() as stack:
        count = UNFINISHED_BYTES_MAX // size + 1
        peers = [await stack.enter_async_context(connected(server, pay)) for _ in range(count)]
        for peer in peers:
            peer.raw(struct.pack(">IBI", size, wire.WRITE, 9), bytes(size - 100))

        faults = [asyncio.create_task(peer.fault(0)) for peer in peers]
        done, others = await asyncio.wait(faults, return_when=asyncio.FIRST_COMPLETED)
        for task in others:
            task.cancel()
        assert "unfinished" in done.pop().result().message
        assert (await put(server, await allow(server, "orders"), "orders/1")).is_success


@pytest.mark.parametrize("server_options", [{"limits": Limits(writes=1)}])
async def test_rate_limited_writer_gets_retry_after(server: LocalServer) -> None:
    pay, many = await allow(server, "pay"), [Register(Instance("pay", "1", "127.1.0.1", 80))] * 100
    async with connected(server, pay) as peer:
        await peer.write(*many)

        assert (await peer.fault(peer.request(wire.WRITE, many))).retry_after > 10
    assert int((await put(server, pay, "pay/1")).headers["retry-after"]) > 10
    assert (await put(server, await allow(server, "orders"), "orders/1")).is_success


def test_write_rate_is_the_limit_for_every_write_size() -> None:
    for size in (1, 7, 250):
        now_ns, taken = [0], 0
        usage = Usage("pay", Limits(writes=100), Ledger(lambda now_ns=now_ns: now_ns[0]))
        for now_ns[0] in range(0, 10**10, 5 * 10**6):
            with contextlib.suppress(Overloaded):
                usage.writes.begin(size, 1)
                usage.writes.end(size, 1)
                taken += size
        assert 1_000 <= taken <= 1_100


def test_default_rate_admits_a_fast_sequential_client() -> None:
    usage = Usage("pay", Limits(), Ledger(lambda: 0))
    for _ in range(1_000):  # 100,000 registrations with leases in the same second
        usage.writes.begin(200, 20_000)
        usage.writes.end(200, 20_000)


def test_flood_leaves_room_in_the_queue_for_others() -> None:
    usage, pending = Usage("pay", Limits(), Ledger(lambda: 0)), 0
    with contextlib.suppress(Overloaded):
        while True:
            usage.writes.begin(COMMANDS_PER_WRITE_MAX, 1)
            pending += COMMANDS_PER_WRITE_MAX

    assert pending <= COMMANDS_WAITING_MAX // 8


async def test_handshake_flood_does_not_delay_another_network() -> None:
    queue = HandshakeQueue()
    flood = [asyncio.create_task(queue.wait("10.6.6.6")) for _ in range(1_000)]
    await asyncio.sleep(0)

    await queue.wait("10.0.0.1")

    assert sum(task.done() for task in flood) <= 10
    await asyncio.gather(*flood)
