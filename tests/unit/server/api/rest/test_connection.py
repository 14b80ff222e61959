"""Byte-level tests of HTTP connections, using requests as real clients send them."""

import asyncio
import re

import pytest

from tests.unit.server.api.rest.world import INSTANCE, World, of
from waypost._server.api.http_server.responses import head_of
from waypost._server.api.rest.app import RestApi
from waypost._server.registry.freshness import Freshness
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Unavailable

ALIVE = b'{"status":"alive"}'


def head_and_body(response: bytes) -> tuple[list[bytes], bytes]:
    head, _, body = response.partition(b"\r\n\r\n")
    return head.split(b"\r\n"), body


async def test_names_of_headers_are_written_as_scripts_look_for_them(world: World) -> None:
    response = await world.raw(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")

    lines, body = head_and_body(response)
    assert lines[0] == b"HTTP/1.1 200 OK"
    assert {b"Content-Type: application/json", b"Content-Length: 18"} <= set(lines)
    assert body == ALIVE


async def test_requests_that_come_together_are_answered_in_their_order(world: World) -> None:
    await world.register("web", "a")
    paths = ["/healthz", of("web"), of("web") + "?health=any", "/nope", "/healthz"] * 20
    requests = "".join(f"GET {path} HTTP/1.1\r\nhost: x\r\n\r\n" for path in paths)
    last = "GET /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"

    response = await world.raw((requests + last).encode())

    statuses = [int(part[:3]) for part in response.split(b"HTTP/1.1 ")[1:]]
    assert statuses == [200, 200, 200, 404, 200] * 20 + [200]


async def test_a_request_that_is_repeated_has_the_answer_of_this_moment(world: World) -> None:
    request = f"GET {of('web')} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(world.host, world.port)

    async def count() -> int:
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        assert length is not None
        return (await reader.readexactly(int(length[1]))).count(b'"port"')

    async with asyncio.timeout(10):
        assert await count() == 0
        for number in range(4):
            await world.register("web", f"{number}")
            assert [await count() for _ in range(3)] == [number + 1] * 3
    writer.close()


async def test_each_linearizable_read_has_a_barrier_of_its_own_and_gets_its_error(
    world: World,
) -> None:
    await world.register("web", "a")
    request = f"GET {of('web')}?consistency=linearizable HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(world.host, world.port)
    barriers: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()

    def barrier(_: Freshness) -> asyncio.Future[None]:
        barriers.put_nowait(future := asyncio.Future())
        return future

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Freshness, "barrier", barrier)
        async with asyncio.timeout(10):
            for at_once in (1, 1, 3, 1):  # parsed, known by its bytes, pipelined
                writer.write(request * at_once)
                for _ in range(at_once):
                    (await barriers.get()).set_result(None)
                    await reader.readuntil(b"HTTP/1.1 200")
            writer.write(request)
            (await barriers.get()).set_exception(Unavailable("no majority"))
            await reader.readuntil(b"HTTP/1.1 503")
    writer.close()


async def test_pipelined_requests_pause_until_the_client_reads(world: World) -> None:
    for one in range(80):
        await world.register("web", f"{one}", meta={f"{key}": "x" * 500 for key in range(8)})
    request = f"GET {of('web')} HTTP/1.1\r\nHost: x\r\n"
    reader, writer = await asyncio.open_connection(world.host, world.port)

    writer.write((f"{request}\r\n" * 99 + f"{request}Connection: close\r\n\r\n").encode())
    async with asyncio.timeout(30):
        responses = await reader.readuntil(b"\r\n\r\n")
        metrics = (await world.request("GET", "/metrics", 200)).text
        responses += await reader.read()
    writer.close()

    completed = re.search(r'requests_total{[^}]*{service}"[^}]*"GET".* (\d+)', metrics)
    assert completed is not None
    assert int(completed[1]) < 100
    assert responses.count(b"HTTP/1.1 200 OK") == 100


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_an_offer_to_speak_http_2_is_passed_over_and_the_body_is_read(
    world: World, method: str
) -> None:
    # As Java's client offers it with its first requests.
    body = b'{"host": "127.0.0.1", "port": 9, "ttl": 0}' if method == "PUT" else b""
    path = of("web") + "/instances/a" if method == "PUT" else "/healthz"
    offer = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
    head = f"{method} {path} HTTP/1.1\r\nHost: x\r\n{offer}Content-Length: {len(body)}\r\n\r\n"
    then = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"

    response = await world.raw(head.encode() + body + then)

    first, second = response.split(b"HTTP/1.1 ")[1:]
    assert first.startswith(b"201" if method == "PUT" else b"200")
    assert second.endswith(ALIVE)


async def test_a_body_is_asked_for_and_may_come_in_chunks(world: World) -> None:
    reader, writer = await asyncio.open_connection(world.host, world.port)
    writer.write(
        f"PUT {of('web')}/instances/a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
        "Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n".encode()
    )
    async with asyncio.timeout(10):
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        for part in (b'{"host": "127.1.0.1", ', b'"port": 1, "ttl": 0}'):
            writer.write(b"%x\r\n%b\r\n" % (len(part), part))
            await writer.drain()
        writer.write(b"0\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 201")
    writer.close()


async def test_oversized_body_gets_413(
    world: World,
) -> None:
    head = f"PUT {of('web')}/instances/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1500000\r\n\r\n"

    response = await world.raw(head.encode() + b"x" * 1_500_000)

    assert response.startswith(b"HTTP/1.1 413")


def test_client_input_cannot_inject_a_header() -> None:
    head = head_of(404, [(b"x-consul-reason", b"no a\r\nSet-Cookie: b\0")])

    assert b"X-Consul-Reason: no a  Set-Cookie: b " in head.split(b"\r\n")


@pytest.mark.parametrize(
    "request_",
    [
        b"GET / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\ntransfer-encoding: chunked\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\ncontent-length: 4\r\n\r\nabcd",
        b"GET / HTTP/1.1\r\nhost : x\r\n\r\n",
        b"CONNECT example.org:80 HTTP/1.1\r\nhost: x\r\n\r\n",
    ],
)
async def test_a_request_that_two_servers_could_read_differently_is_refused(
    world: World, request_: bytes
) -> None:
    response = await world.raw(request_)

    assert response.startswith(b"HTTP/1.1 40")
    assert response.count(b"HTTP/1.1 4") == 1


async def test_http_1_0_is_answered_and_kept_open_if_asked_for(world: World) -> None:
    await world.put(of("web") + "/instances/a", INSTANCE)
    plain = await world.raw(f"GET {of('web')} HTTP/1.0\r\n\r\n".encode())
    keep_alive = await world.raw(
        b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\n\r\nGET /healthz HTTP/1.0\r\n\r\n"
    )

    assert b"Connection: close" in plain
    assert keep_alive.count(ALIVE) == 2


async def test_unknown_method_does_not_repeat_the_request_before_it(world: World) -> None:
    response = await world.raw(b"GET /healthz HTTP/1.1\r\n\r\nFROB /healthz HTTP/1.1\r\n\r\n")

    assert response.count(ALIVE) == 1


@pytest.mark.parametrize(
    ("header", "then"),
    [("", "not HTTP"), ("Connection: close\r\n", "GET /healthz HTTP/1.1\r\n\r\n")],
)
async def test_write_gets_its_response_if_invalid_input_follows(
    world: World, header: str, then: str
) -> None:
    body = '{"host": "127.0.0.1", "port": 9, "ttl": 0}'
    head = f"PUT {of('web')}/instances/a HTTP/1.1\r\n{header}Content-Length: {len(body)}\r\n\r\n"

    response = await world.raw((head + body + then).encode())

    assert response.startswith(b"HTTP/1.1 201")
    assert ALIVE not in response


async def test_pipelined_offers_to_upgrade_do_not_count_as_one_large_head(world: World) -> None:
    request = b"GET /healthz HTTP/1.1\r\nconnection:upgrade\r\nupgrade:a\r\n\r\n"

    response = await world.raw(request * 100 + b"GET /healthz HTTP/1.0\r\n\r\n")

    assert response.count(ALIVE) == 101


async def test_unknown_method_does_not_apply_to_the_next_request(world: World) -> None:
    reader, writer = await asyncio.open_connection(world.host, world.port)
    rest = b" /healthz HTTP/1.1\r\nconnection: upgrade\r\n"

    async with asyncio.timeout(10):
        # Without its offer to upgrade, the second request is parsed like the first, cached one.
        for request in (b"PATCH" + rest, b"FROB" + rest + b"upgrade: h2c\r\n"):
            writer.write(request + b"\r\n")
            await reader.readuntil(b"HTTP/1.1 405")
        writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert (await reader.read()).endswith(ALIVE)
    writer.close()


@pytest.mark.parametrize("is_half_closed", [False, True])
async def test_pipelined_requests_wait_for_a_time_slice(
    world: World, monkeypatch: pytest.MonkeyPatch, *, is_half_closed: bool
) -> None:
    had_time: list[bool] = []

    def use_up_slice(*_: object) -> None:
        had_time.append(scheduler().has_time())
        while scheduler().has_time():
            pass

    monkeypatch.setattr(RestApi, "observe", use_up_slice)
    reader, writer = await asyncio.open_connection(world.host, world.port)

    writer.write(b"GET /nope HTTP/1.1\r\n\r\n" * 19 + b"GET /nope HTTP/1.0\r\n\r\n")
    if is_half_closed:
        writer.write_eof()
    async with asyncio.timeout(10):
        assert (await reader.read()).count(b"HTTP/1.1 404") == 20
    writer.close()

    assert had_time.count(True) > 10  # A slice can also end by itself during a request.


async def test_client_that_is_still_sending_can_read_its_refusal(world: World) -> None:
    reader, writer = await asyncio.open_connection(world.host, world.port)
    writer.write(
        f"PUT {of('web')}/instances/a HTTP/1.1\r\nExpect: 100-continue\r\n"
        "Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    async with asyncio.timeout(10):
        await reader.readuntil(b"100 Continue\r\n\r\n")
        writer.write(b"not a chunk size" * 60_000)

        assert (await reader.read()).startswith(b"HTTP/1.1 400")
        await writer.drain()
    writer.close()
    await writer.wait_closed()


async def test_expectation_of_java_client_is_met(world: World) -> None:
    reader, writer = await asyncio.open_connection(world.host, world.port)

    head = f"PUT {of('web')}/instances/a HTTP/1.1\r\nExpect: 100-Continue\r\nContent-Length: 2"
    writer.write(f"{head}\r\n\r\n".encode())

    async with asyncio.timeout(30):
        assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"
    writer.close()


async def test_failure_of_a_cached_read_is_logged_and_not_blamed_on_the_client(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise KeyError

    monkeypatch.setattr(RestApi, "at_once", fail)

    assert (await world.raw(b"GET /healthz HTTP/1.0\r\n\r\n")).endswith(ALIVE)
    assert "KeyError" in caplog.text
    caplog.clear()
