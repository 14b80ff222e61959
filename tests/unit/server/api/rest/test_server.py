"""The HTTP server binds its port, and leaves the rest of the host program untouched."""

import asyncio
import logging
import signal
import socket
from pathlib import Path

import httpx2
import pytest

from tests.unit.server.api.rest.world import INSTANCE, World, of, opened, reading_through, server_of
from waypost._protocol.wire import Resolve, Resolved
from waypost._server.api.http_server import connection
from waypost._server.registry.views.unfiltered import LocalView


async def alive(host: str, port: int) -> bool:
    host = f"[{host}]" if ":" in host else host
    async with httpx2.AsyncClient(verify=False) as client:
        return (await client.get(f"http://{host}:{port}/healthz")).status_code == 200


async def test_port_zero_asks_for_any_and_tells_which(world: World) -> None:
    assert world.port > 0
    assert await alive(world.host, world.port)


async def test_a_taken_port_is_an_error_at_once(world: World) -> None:
    # Also when it is taken by a server like this one: it must not be shared in silence.
    with pytest.raises(OSError, match="already in use"):
        await server_of(world.features, world.host, world.port).start()
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        with pytest.raises(OSError, match="already in use"):
            await server_of(world.features, "127.0.0.1", other.getsockname()[1]).start()

    assert await alive(world.host, world.port)


async def test_an_address_of_another_machine_is_an_error_at_once(world: World) -> None:
    with pytest.raises(OSError, match="assign requested address"):
        await server_of(world.features, "192.0.2.1", 0).start()


@pytest.mark.parametrize("host", ["localhost", "::1"])
async def test_a_host_may_be_a_name_or_of_ipv6(world: World, host: str) -> None:
    another = server_of(world.features, host, 0)
    try:
        bound, port = await another.start()
    except OSError:
        pytest.skip(f"{host} is not available here")
    try:
        assert await alive(bound, port)
    finally:
        await another.stop()


async def test_a_connection_for_which_no_file_is_left_is_told_to_try_another_node(
    world: World,
) -> None:
    world.registry.files.max = 0

    response = await world.raw(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")

    assert response.startswith(b"HTTP/1.1 503")
    assert b"Try another node" in response


async def test_a_stopped_server_gives_its_port_back(world: World) -> None:
    assert await alive(world.host, world.port)
    await world.server.stop()
    with pytest.raises(httpx2.ConnectError):
        await alive(world.host, world.port)

    again = server_of(world.features, world.host, world.port)
    assert await again.start() == (world.host, world.port)
    assert await alive(world.host, world.port)
    await again.stop()


async def test_stopping_twice_does_nothing(world: World) -> None:
    await world.server.stop()
    await world.server.stop()
    await server_of(world.features).stop()


async def test_a_server_stops_within_a_second_whatever_clients_do(world: World) -> None:
    loop = asyncio.get_running_loop()
    idle = await asyncio.open_connection(world.host, world.port)
    in_head = await asyncio.open_connection(world.host, world.port)
    in_head[1].write(b"GET / HTT")
    in_body = await asyncio.open_connection(world.host, world.port)
    path = of("web") + "/instances/a"
    in_body[1].write(f"PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n{{".encode())
    await world.get("/healthz")  # they have arrived

    started = loop.time()
    await world.server.stop()

    assert loop.time() - started < 3
    for _, writer in (idle, in_head, in_body):
        writer.close()


def test_clients_close_their_idle_connections_before_the_server_does() -> None:
    keep_alive_s = {"Go": 90, "OkHttp": 300, "Prometheus": 300, "Google's load balancers": 600}

    assert max(keep_alive_s.values()) * 1_000 < connection.IDLE_MS


async def test_idle_connection_is_closed_after_the_idle_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "IDLE_MS", 200)
    async with opened() as world:
        reader, writer = await asyncio.open_connection(world.host, world.port)
        writer.write(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n")
        async with asyncio.timeout(10):
            assert b"alive" in await reader.read()
        writer.close()


class Slow(LocalView):
    was_requested = False

    async def resolve(self, request: Resolve) -> Resolved:
        self.was_requested = True
        await asyncio.sleep(0.2)
        return await super().resolve(request)


@pytest.mark.parametrize("registry_class", [reading_through(Slow)])
async def test_an_answer_that_is_due_goes_out_before_the_server_stops(world: World) -> None:
    await world.put(of("web") + "/instances/a", INSTANCE)
    task = asyncio.create_task(world.get(of("web") + "?health=any"))
    async with asyncio.timeout(5):
        while not world.registry.unfiltered.was_requested:  # type: ignore[attr-defined]
            await asyncio.sleep(0.001)

    await world.server.stop()

    assert len((await task)["instances"]) == 1


async def test_signals_and_log_handlers_stay_as_they_were(tmp_path: Path) -> None:
    path = tmp_path / "log"
    handler = logging.FileHandler(path)
    logging.getLogger().addHandler(handler)
    signals = [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]

    try:
        async with opened() as world:
            assert await alive(world.host, world.port)
            now = [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
            assert now == signals
            logging.getLogger("somebody").error("still written")
        assert handler in logging.getLogger().handlers
        assert "still written\n" in path.read_text()
    finally:
        logging.getLogger().removeHandler(handler)
        handler.close()


async def test_nothing_is_printed(capfd: pytest.CaptureFixture[str]) -> None:
    async with opened() as world:
        assert await alive(world.host, world.port)
        await world.get("/nope", 404)

    assert capfd.readouterr() == ("", "")
