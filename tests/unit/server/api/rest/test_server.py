"""The HTTP server binds its port, and leaves the rest of the host program untouched."""

import asyncio
import logging
import signal
import socket
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.nodes import running_server
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.server.api.rest.harness import INSTANCE, RestHarness, path_of
from waypost._base.protocol.native.wire import Resolve, Resolved
from waypost._server.api.http_server import connection, server, validation
from waypost._server.registry.views.unfiltered import LocalView

pytestmark = pytest.mark.open_registry("These tests of HTTP itself read the health as JSON.")


def server_of(rest: RestHarness, host: str = "127.0.0.1", port: int = 0) -> server.HttpServer:
    """Return another HTTP server for the same node, without starting it."""
    return server.HttpServer(rest.http.dispatcher, rest.registry.files, host, port)


async def alive(host: str, port: int) -> bool:
    host = f"[{host}]" if ":" in host else host
    async with httpx2.AsyncClient(verify=False, timeout=TIMEOUT_S) as client:
        return (await client.get(f"http://{host}:{port}/healthz")).status_code == 200


async def test_port_zero_binds_a_free_port(rest: RestHarness) -> None:
    assert rest.port > 0
    assert await alive(rest.host, rest.port)


async def test_port_in_use_raises(rest: RestHarness) -> None:
    # Two Waypost servers must not share a port either, as they could with SO_REUSEPORT.
    with pytest.raises(OSError, match="already in use"):
        await server_of(rest, rest.host, rest.port).start()
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        with pytest.raises(OSError, match="already in use"):
            await server_of(rest, "127.0.0.1", other.getsockname()[1]).start()

    assert await alive(rest.host, rest.port)


async def test_foreign_address_raises(rest: RestHarness) -> None:
    with pytest.raises(OSError, match="assign requested address"):
        await server_of(rest, "192.0.2.1", 0).start()


@pytest.mark.parametrize("host", ["localhost", "::1"])
async def test_host_may_be_a_name_or_an_ipv6_address(rest: RestHarness, host: str) -> None:
    another = server_of(rest, host, 0)
    try:
        bound, port = await another.start()
    except OSError:
        pytest.skip(f"{host} is not available here")
    try:
        assert await alive(bound, port)
    finally:
        await another.stop()


async def test_connection_over_the_file_limit_gets_503(
    rest: RestHarness,
) -> None:
    rest.registry.files.max = 0

    response = await rest.raw(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")

    assert response.startswith(b"HTTP/1.1 503")
    assert b"Try another node" in response


@pytest.fixture
def reserved_port(server_options: dict[str, Any]) -> None:
    """Use a port that no other test can take while the server is stopped."""
    server_options["http_port"] = free_port()


@pytest.mark.usefixtures("reserved_port")
async def test_stop_releases_the_port(rest: RestHarness) -> None:
    assert await alive(rest.host, rest.port)
    await rest.http.stop()
    with pytest.raises(httpx2.ConnectError):
        await alive(rest.host, rest.port)

    again = server_of(rest, rest.host, rest.port)
    assert await again.start() == (rest.host, rest.port)
    assert await alive(rest.host, rest.port)
    await again.stop()


async def test_second_stop_has_no_effect(rest: RestHarness) -> None:
    await rest.http.stop()
    await rest.http.stop()
    await server_of(rest).stop()


async def test_stop_closes_idle_and_unfinished_requests(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "BODY_TIMEOUT_S", 3_600)
    idle = await asyncio.open_connection(rest.host, rest.port)
    in_head = await asyncio.open_connection(rest.host, rest.port)
    in_head[1].write(b"GET / HTT")
    in_body = await asyncio.open_connection(rest.host, rest.port)
    path = path_of("web") + "/instances/a"
    in_body[1].write(f"PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n{{".encode())
    await rest.get("/healthz")  # After this round trip, the server has read the other requests.

    await rest.http.stop()

    await wait_until(lambda: not rest.http.connections.open, "all connections are closed")
    for _, writer in (idle, in_head, in_body):
        writer.close()


def test_idle_timeout_exceeds_those_of_common_clients() -> None:
    keep_alive_s = {"Go": 90, "OkHttp": 300, "Prometheus": 300, "Google's load balancers": 600}

    assert max(keep_alive_s.values()) * 1_000 < connection.IDLE_MS


async def test_idle_connection_is_closed_after_the_idle_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "IDLE_MS", 200)
    async with running_server() as running:
        reader, writer = await asyncio.open_connection(*running.host_and_port("http"))
        writer.write(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n")
        assert b"alive" in await reader.read()
        writer.close()


async def test_stop_waits_for_a_response_in_progress(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve, was_requested = LocalView.resolve, asyncio.Event()

    async def resolve_during_stop(view: LocalView, request: Resolve) -> Resolved:
        was_requested.set()
        await wait_until(lambda: rest.http.connections.is_closing, "the server is stopping")
        return await resolve(view, request)

    monkeypatch.setattr(LocalView, "resolve", resolve_during_stop)
    monkeypatch.setattr(server, "STOP_S", 3_600)
    await rest.put(path_of("web") + "/instances/a", INSTANCE)
    task = asyncio.create_task(rest.get(path_of("web") + "?health=any"))
    await was_requested.wait()

    await rest.http.stop()

    assert len((await task)["instances"]) == 1


async def test_signal_and_log_handlers_are_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "log"
    handler = logging.FileHandler(path)
    logging.getLogger().addHandler(handler)
    signals = [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]

    try:
        async with running_server() as running:
            assert await alive(*running.host_and_port("http"))
            now = [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
            assert now == signals
            logging.getLogger("host_program").error("still written")
        assert handler in logging.getLogger().handlers
        assert "still written\n" in path.read_text()
    finally:
        logging.getLogger().removeHandler(handler)
        handler.close()


async def test_server_prints_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    async with running_server() as running:
        assert await alive(*running.host_and_port("http"))
        await running.request("/nope", 404)

    assert capfd.readouterr() == ("", "")
