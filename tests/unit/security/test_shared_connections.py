"""A request does not affect the other users of its connection or of its proxy's address."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple, cast
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, connected
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._server.api.http_server.app import ChunkedResponse
from waypost._server.api.http_server.open_connections import CHANGED_MAX, Closable, HttpConnections
from waypost._server.api.http_server.request import HttpClient, Request, RequestHead
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth import limits
from waypost._server.registry.auth.limits import Limits
from waypost._server.runtime.chunking import CHUNK_BYTES

pytestmark = pytest.mark.slow


class Response(NamedTuple):
    status: int
    head: bytes
    body: bytes


class Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, start: str, token: str = "", body: bytes = b"", *, more: str = "") -> None:
        """Send a request. ``more`` has further headers, and may promise a longer body."""
        more += f"x-consul-token: {token}\r\n" if token else ""
        more += "" if "content-length" in more else f"content-length: {len(body)}\r\n"
        self.writer.write(f"{start} HTTP/1.1\r\nhost: localhost\r\n{more}\r\n".encode() + body)

    async def receive(self) -> Response:
        head = await self.reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        body = await self.reader.readexactly(int(length[1]) if length else 0)
        return Response(int(head[9:12]), head, body)

    async def request(
        self, start: str, token: str = "", body: bytes = b"", *, more: str = ""
    ) -> Response:
        self.send(start, token, body, more=more)
        return await self.receive()


Connect = Callable[[], Awaitable[Connection]]


@pytest.fixture
async def connect(server: LocalServer) -> AsyncIterator[Connect]:
    opened: list[Connection] = []

    async def connect() -> Connection:
        opened.append(Connection(*await asyncio.open_connection(*server.host_and_port("http"))))
        return opened[-1]

    yield connect
    for connection in opened:
        connection.writer.transport.abort()


async def register(server: LocalServer, name: str) -> None:
    """Register an instance of "orders", which ends the blocking queries."""
    async with connected(server, operator_token(server.node.operator_keys[0])) as peer:
        await peer.register("orders", name)


async def blocked(server: LocalServer, connection: Connection, token: str) -> None:
    """Start a blocking query, and wait until it blocks."""
    await register(server, "1")
    watches = server.node.observers.watches
    connection.send(f"GET /v1/health/service/orders?index={server.node.revision}", token)
    await wait_until(lambda: len(watches), "the query is blocked")


@pytest.mark.needs("consul")
@pytest.mark.parametrize("server_options", [{"limits": Limits(connections=1)}])
async def test_connection_counts_for_a_tenant_only_during_its_request(
    server: LocalServer, connect: Connect
) -> None:
    pay, orders = await allow(server, "pay"), await allow(server, "orders")
    first, get = await connect(), "GET /v1/catalog/services"
    await blocked(server, first, pay)
    second = await connect()

    statuses = [(await second.request(get, each)).status for each in (orders, pay, orders)]
    await register(server, "2")
    await first.receive()

    assert statuses == [200, 429, 200]
    assert (await first.request(get, orders)).status == 200
    assert (await second.request(get, pay)).status == 200


@pytest.mark.parametrize(
    ("start", "more"),
    [
        pytest.param(
            "POST /v1/acl/login", "content-length: 8000\r\n", marks=pytest.mark.needs("consul")
        ),
        pytest.param(
            "POST /nacos/v1/auth/login",
            "content-length: 8000\r\n",
            marks=pytest.mark.needs("nacos"),
        ),
        ("POST /api/v1/session", "content-length: 8000\r\nx-waypost-console: 1\r\n"),
    ],
)
async def test_unauthenticated_body_does_not_count_for_the_previous_user(
    server: LocalServer, connect: Connect, monkeypatch: pytest.MonkeyPatch, start: str, more: str
) -> None:
    monkeypatch.setattr(limits, "UNFINISHED_BYTES_MAX", 1_000)
    connection = await connect()
    await connection.request("GET /api/v1/services", await allow(server, "pay"))

    refusal = await connection.request(start, body=bytes(7_999), more=more)

    assert refusal.status == 429
    assert b"pay" not in refusal.body


@pytest.mark.needs("nacos")
async def test_slow_anonymous_bodies_give_way_to_a_new_request(
    server: LocalServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UNFINISHED_BYTES_MAX", 40_000)  # An address may hold half.
    slow, tenant = await connect(), await connect()
    slow.send("POST /nacos/v1/auth/login", body=bytes(22_000), more="content-length: 22001\r\n")
    present = server.registry.connection_tracker.present
    await wait_until(
        lambda: any(size > 18_000 for each in present for _, size in each._held_bytes.values()),
        "the slow body has arrived",
    )

    token, cookie = await allow(server, "pay"), f"cookie: {'x' * 9_000}\r\n"

    assert (await tenant.request("GET /api/v1/services", token, more=cookie)).status == 200
    assert (await slow.receive()).status == 429


@pytest.mark.needs("consul")
@pytest.mark.parametrize("server_options", [{"limits": Limits(connections=2)}])
async def test_anonymous_clients_at_their_limit_do_not_lock_out_their_address(
    server: LocalServer, connect: Connect
) -> None:
    await administer(server, "allow", "anyone", Grants(resolve=("*",)))
    await blocked(server, await connect(), "")
    while True:  # Fill the address's limit with requests whose bodies never arrive.
        more = "content-length: 1\r\nexpect: 100-continue\r\n"
        if (await (await connect()).request("PUT /v1/txn", more=more)).status != 100:
            break
    connection, token = await connect(), await allow(server, "pay")

    assert (await connection.request("GET /v1/catalog/services")).status == 429
    assert (await connection.request("POST /v1/acl/login", body=b"{}")).status == 403
    assert (await connection.request("GET /v1/catalog/services", token)).status == 200


async def test_idle_connections_of_the_largest_address_give_way(
    server: LocalServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, modest = await allow(server, "pay"), await connect()
    await modest.request("GET /healthz")
    monkeypatch.setattr("waypost._server.api.http_server.open_connections.CONNECTIONS_MAX", 4)
    flood: list[Connection] = []
    for _ in range(4):
        address = server.host_and_port("http")
        flood.append(
            Connection(*await asyncio.open_connection(*address, local_addr=("127.0.0.9", 0)))
        )
        assert (await flood[-1].request("GET /api/v1/services", token)).status == 200

    assert await flood[0].reader.read() == b""
    assert (await modest.request("GET /healthz")).status == 200
    for connection in flood:
        connection.writer.close()


@pytest.mark.needs("consul")
async def test_revoked_query_gets_a_response_and_leaves_the_connection_open(
    server: LocalServer, connect: Connect
) -> None:
    pay, orders, connection = await allow(server, "pay"), await allow(server, "o"), await connect()
    await blocked(server, connection, pay)

    await administer(server, "revoke", "pay")

    assert (await connection.receive()).status == 403
    assert (await connection.request("GET /v1/catalog/services", orders)).status == 200


async def test_revoked_upload_gets_a_response(server: LocalServer, connect: Connect) -> None:
    pay, connection = await allow(server, "pay", keys=("*",)), await connect()
    more = "content-length: 1\r\nexpect: 100-continue\r\n"
    assert (await connection.request("POST /api/v1/keys", pay, more=more)).status == 100

    await administer(server, "revoke", "pay")

    response = await connection.receive()
    assert (response.status, b"Connection: close" in response.head) == (503, True)


@pytest.mark.parametrize(
    ("body", "more"),
    [
        (bytes(20_000), ""),
        (b"", "content-length: 1\r\n"),
        (b"", "content-length: 1\r\nexpect: 100-continue\r\n"),
    ],
    ids=["large", "late", "100-continue"],
)
async def test_response_to_an_unread_body_announces_the_close(
    connect: Connect, body: bytes, more: str
) -> None:
    connection = await connect()

    response = await connection.request("POST /api/v1/keys", body=body, more=more)

    assert (response.status, b"Connection: close" in response.head) == (401, True)
    assert await connection.reader.read() == b""


async def test_request_ends_with_the_last_byte_of_its_response() -> None:
    connection = Mock(is_stopping=False)
    connection.output.drained = AsyncMock()
    head = RequestHead("GET", "/", b"/", b"", {})
    request = Request.of(connection, HttpClient(address="", info=Mock()), head)

    await ChunkedResponse([bytes(CHUNK_BYTES)] * 2, b"text/plain").send(request)

    calls = [call[0] for call in connection.method_calls]
    assert calls == ["output.write", "output.write", "output.drained", "output.write", "completed"]


async def test_basic_credentials_that_are_not_ascii_are_refused(connect: Connect) -> None:
    more = "authorization: Basic \xe9\r\n"

    assert (await (await connect()).request("GET /api/v1/services", more=more)).status == 401


@pytest.mark.needs("consul")
async def test_response_during_shutdown_announces_the_close(
    server: LocalServer, connect: Connect
) -> None:
    connection = await connect()
    await blocked(server, connection, await allow(server, "pay"))

    await server.stop()

    assert b"Connection: close" in (await connection.receive()).head


@pytest.mark.needs("consul")
@pytest.mark.parametrize(
    "path",
    [
        "agent/health/service/id/%01%1b%7f%0d%0a",
        "catalog//services?" + "a" * 6_000,
    ],
    ids=["control characters", "long redirect"],
)
async def test_response_head_is_small_and_printable(
    server: LocalServer, connect: Connect, path: str
) -> None:

    response = await (await connect()).request(f"GET /v1/{path}", await allow(server, "pay"))

    assert re.fullmatch(rb"([ -~]+\r\n)+\r\n", response.head)
    assert len(response.head) < 2_000
    assert response.status in (200, 400, 404)


async def test_new_connection_does_not_examine_all_active_ones() -> None:
    examined: list[object] = []

    class Active:
        active_at_s = 0.0

        @property
        def idle_group(self) -> None:
            examined.append(self)

    connections = HttpConnections(MagicMock(**{"connection_tracker.is_enforced": False}), Mock())
    for _ in range(3 * CHANGED_MAX + 1):
        connection = cast("Closable", Active())
        connections.open[connection] = None
        connections.note_change(connection)
        await asyncio.sleep(0)
    examined.clear()

    assert connections.make_room()
    assert len(examined) < CHANGED_MAX
