"""Long-lived connections follow their instance, and a drain counts them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import grpc
import pytest

import waypost
from tests.support.grpc_replicas import grpc_replicas
from tests.support.http_messages import SWITCH, UPGRADE, request
from tests.support.local_proxy import proxy_url
from tests.support.nodes import LocalServer
from tests.support.replicas import replicas
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Apply, ReportCheck
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.reports.traffic import Counts
from waypost._client.calls.route import Route

_STREAM = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n"
_OPENINGS = {
    "tcp": ("tcp://db", b"hello\r\n\r\n", b"hello"),
    "upgrade": ("db", request(b"GET /", *UPGRADE), SWITCH),
    "response": ("db", request(b"GET /"), _STREAM),
}
"""The upstream, the caller's first bytes and the instance's response."""


class Connection:
    """A connection through the proxy to the instance "a", beside which "b" is healthy."""

    def __init__(self, server: LocalServer, sweeps: list[LocalPort]) -> None:
        self._server, self._sweeps = server, sweeps
        self.is_waiting = False

    @asynccontextmanager
    async def open(self, kind: str, *, is_early: bool = False) -> AsyncIterator[None]:
        """Open the connection. An early one arrives before the service has any instance."""
        upstream, first, response = _OPENINGS[kind]

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
            await asyncio.gather(reader.read(), return_exceptions=True)
            writer.close()

        self.balancer = waypost.Balancer(str(self._server.native_address))
        async with await asyncio.start_server(serve, "127.0.0.1") as a, replicas(count=1) as b:
            self.other_port = b.ports[0]
            port = a.sockets[0].getsockname()[1]
            if not is_early:
                await self.register("a", port)
            async with proxy_url(self.balancer, upstream) as url:
                self._reader, self.writer = await asyncio.open_connection(
                    "127.0.0.1", urlsplit(url).port
                )
                self.writer.write(first)
                if is_early:
                    await wait_until(lambda: self.is_waiting, "the call waits for the registry")
                    await self.wait_for_sweep()
                    await self.register("a", port)
                assert await self._reader.read(1000)
                await self.register("b", self.other_port)
                try:
                    yield
                finally:
                    self.writer.close()

    async def register(self, instance_id: str, port: int) -> None:
        await self._server.register("db", instance_id, host="127.0.0.1", port=port)

    async def is_open(self) -> bool:
        """Wait until the proxy has acted on the registry's latest state."""
        await self._server.node.observers.watches.drains.all_seen(
            "db", self._server.node.revision, 1
        )
        await self.wait_for_sweep()
        return not (self._reader.exception() or self._reader.at_eof())

    async def wait_for_sweep(self) -> None:
        self._sweeps.clear()
        await wait_until(lambda: len(self._sweeps) > 1, "the proxy has looked twice")
        self.port = self._sweeps[0]


@pytest.fixture
def connection(server: LocalServer, monkeypatch: pytest.MonkeyPatch) -> Connection:
    sweeps, sweep = list[LocalPort](), LocalPort.sweep
    monkeypatch.setattr("waypost._apps.proxy.server.SWEEP_S", 0.02)
    monkeypatch.setattr(LocalPort, "sweep", lambda port: (sweep(port), sweeps.append(port)))
    return Connection(server, sweeps)


@pytest.mark.parametrize("kind", _OPENINGS)
async def test_replaced_instance_loses_its_connections_without_an_error(
    server: LocalServer, connection: Connection, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = Counts()
    server.features.traffic.on_counts.append(lambda _, __, rows, *___: counts.add(rows[0].counts))
    async with connection.open(kind):
        assert await connection.is_open()
        await connection.register("a", connection.other_port)
        if kind == "response":
            assert await connection.is_open()
            monkeypatch.setattr("waypost._apps.proxy.outbound.resets.LONG_LIVED_S", 0)
        assert not await connection.is_open()
        await wait_until(lambda: counts.requests == 1, "the connection is reported")
    assert not counts.errors


async def test_setting_keeps_the_connections(server: LocalServer, connection: Connection) -> None:
    async with connection.open("tcp"):
        declared = DeclaredService(calls=CallSettings(keep_connections=True))
        request = ConfigurationRequest("apply", Apply("test", {"db": declared}))
        await server.features.apply.handle(request)
        await connection.register("a", connection.other_port)
        assert await connection.is_open()


async def test_setting_holds_for_a_connection_that_awaited_the_first_instance(
    server: LocalServer, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def catch_up_slowly(route: Route, _: object) -> None:
        connection.is_waiting = True
        await wait_until(lambda: route.service.records, "the instance reaches the proxy")

    monkeypatch.setattr(Route, "pause", catch_up_slowly)
    declared = DeclaredService(calls=CallSettings(keep_connections=True))
    request = ConfigurationRequest("apply", Apply("test", {"db": declared}))
    await server.features.apply.handle(request)

    async with connection.open("tcp", is_early=True):
        await connection.register("a", connection.other_port)
        assert await connection.is_open()
        assert connection.port.connections.keeps_connections


@pytest.mark.parametrize(
    ("fault", "stays"), [("503", False), ("hangs", True), ("closes", True), ("refuses", True)]
)
async def test_only_an_answered_check_resets(
    server: LocalServer, connection: Connection, fault: str, stays: bool
) -> None:
    async with connection.open("tcp"), replicas(*[fault] * 1000, count=1, dead=1) as checked:
        target = f"http://127.0.0.1:{checked.ports[fault == 'refuses']}/"
        check = Check("http", kind="http", target=target, interval_ms=1000, timeout_ms=200)
        await server.features.checks.put("db", "a", check, status="passing")
        catalog = server.node.catalog
        await wait_until(lambda: catalog.find("db", "a").health == "critical", "the check fails")
        assert await connection.is_open() is stays


async def test_failure_counts_until_the_check_passes(server: LocalServer) -> None:
    await server.register("db", "a", host="127.0.0.1")
    await server.features.checks.put("db", "a", Check("own", kind="manual"))
    seen = []
    for status, is_answered in (
        ("critical", False),
        ("critical", True),
        ("critical", False),
        ("passing", True),
    ):
        await server.registry.write(
            [ReportCheck("db", "a", "", "own", status, is_answered=is_answered)]
        )
        seen.append(server.node.catalog.find("db", "a").has_failed_check)
    assert seen == [False, True, True, False]


async def test_ejected_instance_is_no_replacement(
    connection: Connection, server: LocalServer
) -> None:
    async with connection.open("response"):
        assert await connection.is_open()
        service = (await connection.balancer._router.find_async("db.waypost")).service
        service.pool.find("b").ejection.returns_ns = 2**63
        instance = service.pool.find("a").instance
        await server.features.checks.put("db", "a", Check("own", ttl_ms=60_000))
        await server.features.checks.report("db", "a", "own", "critical", "no")
        assert await connection.is_open()
        assert not connection.port._resetter._why_reset(service, instance)
        service.pool.find("b").ejection.returns_ns = 0
        assert connection.port._resetter._why_reset(service, instance)


@pytest.mark.parametrize("kind", _OPENINGS)
@pytest.mark.parametrize(
    "signals",
    [("silence", "removal"), ("removal", "silence"), ("silence", "arrival")],
    ids=" and ".join,
)
async def test_reset_of_a_dead_machine_needs_two_signals(
    server: LocalServer,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    signals: tuple[str, str],
) -> None:
    async with connection.open(kind):
        assert await connection.is_open()
        connection.port._resetter._arrivals.clear()  # The instance "b" has just arrived.
        for signal in signals:
            assert await connection.is_open()
            if signal == "silence":
                monkeypatch.setattr("waypost._apps.proxy.outbound.resets.is_unacknowledged", bool)
            elif signal == "arrival":
                await connection.register("c", connection.other_port)
            else:
                await server.client.delete("/api/v1/services/db/instances/a")
        assert not await connection.is_open()


@pytest.mark.parametrize("tags", [["primary"], []])
async def test_host_with_a_tag_is_no_service_of_its_own(
    server: LocalServer, tags: list[str]
) -> None:
    async def calls_only_db() -> bool:
        graph = (await server.client.get("/api/v1/graph")).json()
        return [each["service"] for each in graph["dependencies"]] == ["db"]

    async with replicas(count=1) as group:
        await server.register("db", "a", host="127.0.0.1", port=group.ports[0], tags=tags)
        balancer = waypost.Balancer(str(server.native_address))
        async with proxy_url(balancer, "tcp://primary.db.service.waypost"):
            await wait_until(calls_only_db, "the proxy is a consumer of db alone")


async def test_static_instance_needs_no_tag(connection: Connection) -> None:
    async with (
        replicas(count=2) as group,
        proxy_url(group.balancer(), "tcp://primary.orders.service.waypost") as url,
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        await wait_until(lambda: group.accepted, "the proxy has connected")
        await connection.wait_for_sweep()
        writer.write(request(b"GET /"))
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        writer.close()


async def test_stream_of_a_replaced_instance_ends_with_the_reason(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._apps.proxy.outbound.resets.LONG_LIVED_S", 0)
    async with grpc_replicas() as group:
        await server.register("orders", "a", host="127.0.0.1", port=group.ports[0])
        async with (
            proxy_url(waypost.Balancer(str(server.native_address))) as url,
            grpc.aio.insecure_channel(url.removeprefix("http://")) as channel,
        ):
            stream = channel.stream_stream("/t.T/Many")(timeout=TIMEOUT_S)
            await stream.write(b"a")
            assert await stream.read() == b"a"
            await server.register("orders", "a", host="127.0.0.1", port=group.ports[1])
            assert await stream.code() is grpc.StatusCode.UNAVAILABLE
            assert "replaced at another address" in await stream.details()


@pytest.mark.parametrize("kind", _OPENINGS)
async def test_each_drain_counts_the_open_connections(
    server: LocalServer, connection: Connection, kind: str
) -> None:
    async with connection.open(kind), waypost.connect(str(server.native_address)) as registry:
        assert (await registry.drain("db", "a")).connections == 1
        assert await connection.is_open()
        assert (await registry.drain("db", "a")).connections == 1
        assert (await registry.drain("db", "b")).connections == 0
        connection.writer.close()

        async def is_drained() -> bool:
            return not (await registry.drain("db", "a")).connections

        await wait_until(is_drained, "the connection has ended")
