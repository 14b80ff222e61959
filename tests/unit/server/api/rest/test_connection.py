"""Byte-level tests of HTTP connections, using requests as real clients send them."""

import asyncio
import re

import pytest

from tests.unit.server.api.rest.harness import INSTANCE, RestHarness, path_of
from waypost._server.api.http_server.responses import head_of
from waypost._server.api.rest.app import RestApi
from waypost._server.registry.freshness import Freshness
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Unavailable

pytestmark = pytest.mark.open_registry("These tests of HTTP itself read the health as JSON.")

ALIVE = b'{"status":"alive"}'


def head_and_body(response: bytes) -> tuple[list[bytes], bytes]:
    head, _, body = response.partition(b"\r\n\r\n")
    return head.split(b"\r\n"), body


async def test_header_names_use_canonical_capitalization(rest: RestHarness) -> None:
    response = await rest.raw(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")

    lines, body = head_and_body(response)
    assert lines[0] == b"HTTP/1.1 200 OK"
    assert {b"Content-Type: application/json", b"Content-Length: 18"} <= set(lines)
    assert body == ALIVE


async def test_pipelined_responses_keep_request_order(rest: RestHarness) -> None:
    await rest.register("web", "a")
    paths = ["/healthz", path_of("web"), path_of("web") + "?health=any", "/nope", "/healthz"] * 20
    requests = "".join(f"GET {path} HTTP/1.1\r\nhost: x\r\n\r\n" for path in paths)
    last = "GET /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"

    response = await rest.raw((requests + last).encode())

    statuses = [int(part[:3]) for part in response.split(b"HTTP/1.1 ")[1:]]
    assert statuses == [200, 200, 200, 404, 200] * 20 + [200]


@pytest.mark.slow
async def test_repeated_request_gets_current_data(rest: RestHarness) -> None:
    request = f"GET {path_of('web')} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(rest.host, rest.port)

    async def count() -> int:
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        assert length is not None
        return (await reader.readexactly(int(length[1]))).count(b'"port"')

    assert await count() == 0
    for number in range(4):
        await rest.register("web", f"{number}")
        assert [await count() for _ in range(3)] == [number + 1] * 3
    writer.close()


async def test_each_linearizable_read_waits_for_its_own_barrier(
    rest: RestHarness,
) -> None:
    await rest.register("web", "a")
    request = f"GET {path_of('web')}?consistency=linearizable HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(rest.host, rest.port)
    barriers: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()

    def barrier(_: Freshness) -> asyncio.Future[None]:
        barriers.put_nowait(future := asyncio.Future())
        return future

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Freshness, "barrier", barrier)
        for count in (1, 1, 3, 1):  # The request is parsed, then cached, then pipelined.
            writer.write(request * count)
            for _ in range(count):
                (await barriers.get()).set_result(None)
                await reader.readuntil(b"HTTP/1.1 200")
        writer.write(request)
        (await barriers.get()).set_exception(Unavailable("no majority"))
        await reader.readuntil(b"HTTP/1.1 503")
    writer.close()


@pytest.mark.slow
async def test_pipelined_requests_pause_until_the_client_reads(rest: RestHarness) -> None:
    for number in range(80):
        await rest.register("web", f"{number}", meta={f"{key}": "x" * 500 for key in range(8)})
    request = f"GET {path_of('web')} HTTP/1.1\r\nHost: x\r\n"
    reader, writer = await asyncio.open_connection(rest.host, rest.port)

    writer.write((f"{request}\r\n" * 99 + f"{request}Connection: close\r\n\r\n").encode())
    responses = await reader.readuntil(b"\r\n\r\n")
    metrics = (await rest.request("GET", "/metrics", 200)).text
    responses += await reader.read()
    writer.close()

    completed = re.search(r'requests_total{[^}]*"GET"[^}]*{service}".* (\d+)', metrics)
    assert completed is not None
    assert int(completed[1]) < 100
    assert responses.count(b"HTTP/1.1 200 OK") == 100


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_h2c_upgrade_is_ignored_and_body_is_read(rest: RestHarness, method: str) -> None:
    # Java's HTTP client sends these headers with its first requests.
    body = b'{"host": "127.0.0.1", "port": 9, "ttl": 0}' if method == "PUT" else b""
    path = path_of("web") + "/instances/a" if method == "PUT" else "/healthz"
    offer = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
    head = f"{method} {path} HTTP/1.1\r\nHost: x\r\n{offer}Content-Length: {len(body)}\r\n\r\n"
    then = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"

    response = await rest.raw(head.encode() + body + then)

    first, second = response.split(b"HTTP/1.1 ")[1:]
    assert first.startswith(b"201" if method == "PUT" else b"200")
    assert second.endswith(ALIVE)


async def test_chunked_body_is_read_after_100_continue(rest: RestHarness) -> None:
    reader, writer = await asyncio.open_connection(rest.host, rest.port)
    writer.write(
        f"PUT {path_of('web')}/instances/a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
        "Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n".encode()
    )
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    for part in (b'{"host": "127.1.0.1", ', b'"port": 1, "ttl": 0}'):
        writer.write(b"%x\r\n%b\r\n" % (len(part), part))
        await writer.drain()
    writer.write(b"0\r\n\r\n")
    assert (await reader.read()).startswith(b"HTTP/1.1 201")
    writer.close()


async def test_oversized_body_gets_413(
    rest: RestHarness,
) -> None:
    head = (
        f"PUT {path_of('web')}/instances/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1500000\r\n\r\n"
    )

    response = await rest.raw(head.encode() + b"x" * 1_500_000)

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
async def test_ambiguous_request_framing_is_rejected(rest: RestHarness, request_: bytes) -> None:
    response = await rest.raw(request_)

    assert response.startswith(b"HTTP/1.1 40")
    assert response.count(b"HTTP/1.1 4") == 1


async def test_http_1_0_closes_unless_keep_alive_is_requested(rest: RestHarness) -> None:
    await rest.put(path_of("web") + "/instances/a", INSTANCE)
    plain = await rest.raw(f"GET {path_of('web')} HTTP/1.0\r\n\r\n".encode())
    keep_alive = await rest.raw(
        b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\n\r\nGET /healthz HTTP/1.0\r\n\r\n"
    )

    assert b"Connection: close" in plain
    assert keep_alive.count(ALIVE) == 2


async def test_unknown_method_does_not_repeat_the_request_before_it(rest: RestHarness) -> None:
    response = await rest.raw(b"GET /healthz HTTP/1.1\r\n\r\nFROB /healthz HTTP/1.1\r\n\r\n")

    assert response.count(ALIVE) == 1


@pytest.mark.parametrize(
    ("header", "then"),
    [("", "not HTTP"), ("Connection: close\r\n", "GET /healthz HTTP/1.1\r\n\r\n")],
)
async def test_write_gets_its_response_if_invalid_input_follows(
    rest: RestHarness, header: str, then: str
) -> None:
    body = '{"host": "127.0.0.1", "port": 9, "ttl": 0}'
    head = (
        f"PUT {path_of('web')}/instances/a HTTP/1.1\r\n{header}Content-Length: {len(body)}\r\n\r\n"
    )

    response = await rest.raw((head + body + then).encode())

    assert response.startswith(b"HTTP/1.1 201")
    assert ALIVE not in response


async def test_upgrade_requests_do_not_count_as_one_large_head(rest: RestHarness) -> None:
    request = b"GET /healthz HTTP/1.1\r\nconnection:upgrade\r\nupgrade:a\r\n\r\n"

    response = await rest.raw(request * 100 + b"GET /healthz HTTP/1.0\r\n\r\n")

    assert response.count(ALIVE) == 101


async def test_unknown_method_does_not_apply_to_the_next_request(rest: RestHarness) -> None:
    reader, writer = await asyncio.open_connection(rest.host, rest.port)
    tail = b" /healthz HTTP/1.1\r\nconnection: upgrade\r\n"

    # Without its offer to upgrade, the second request is parsed like the first, cached one.
    for request in (b"PATCH" + tail, b"FROB" + tail + b"upgrade: h2c\r\n"):
        writer.write(request + b"\r\n")
        await reader.readuntil(b"HTTP/1.1 405")
    writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert (await reader.read()).endswith(ALIVE)
    writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_half_closed", [False, True])
async def test_pipelined_requests_wait_for_a_time_slice(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch, *, is_half_closed: bool
) -> None:
    had_time: list[bool] = []

    def use_up_slice(*_: object) -> None:
        had_time.append(scheduler().has_time())
        while scheduler().has_time():
            pass

    monkeypatch.setattr(RestApi, "observe", use_up_slice)
    reader, writer = await asyncio.open_connection(rest.host, rest.port)

    writer.write(b"GET /nope HTTP/1.1\r\n\r\n" * 19 + b"GET /nope HTTP/1.0\r\n\r\n")
    if is_half_closed:
        writer.write_eof()
    assert (await reader.read()).count(b"HTTP/1.1 404") == 20
    writer.close()

    assert had_time.count(True) > 10  # A slice can also end by itself during a request.


async def test_client_that_is_still_sending_can_read_its_refusal(rest: RestHarness) -> None:
    reader, writer = await asyncio.open_connection(rest.host, rest.port)
    writer.write(
        f"PUT {path_of('web')}/instances/a HTTP/1.1\r\nExpect: 100-continue\r\n"
        "Transfer-Encoding: chunked\r\n\r\n".encode()
    )
    await reader.readuntil(b"100 Continue\r\n\r\n")
    writer.write(b"not a chunk size" * 60_000)

    assert (await reader.read()).startswith(b"HTTP/1.1 400")
    await writer.drain()
    writer.close()
    await writer.wait_closed()


async def test_expect_header_is_case_insensitive(rest: RestHarness) -> None:
    reader, writer = await asyncio.open_connection(rest.host, rest.port)

    # Java's HTTP client capitalizes "Continue".
    head = f"PUT {path_of('web')}/instances/a HTTP/1.1\r\nExpect: 100-Continue\r\nContent-Length: 2"
    writer.write(f"{head}\r\n\r\n".encode())

    assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"
    writer.close()


async def test_failed_cached_read_is_logged_and_served_uncached(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise KeyError

    monkeypatch.setattr(RestApi, "at_once", fail)

    assert (await rest.raw(b"GET /healthz HTTP/1.0\r\n\r\n")).endswith(ALIVE)
    assert "KeyError" in caplog.text
    caplog.clear()
