"""How the inbound proxy tells TLS from plaintext, and which callers it reports."""

import asyncio
import logging
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.proxy_pair import ProxyPair, proxy_pair, receive
from tests.support.secured import connection_string_for
from tests.support.waiting import wait_until
from waypost._apps.proxy.inbound import caller as inbound_caller
from waypost._apps.proxy.inbound.caller import OpenRequests, needs_more
from waypost._apps.proxy.outbound import dialer
from waypost._base.net.tls import TlsTransport, is_tls_hello
from waypost._base.net.tunnel import TunnelEnd
from waypost._base.protocol.access.mutual_tls import HTTP1
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._client.admin import request_configuration

pytestmark = pytest.mark.slow

SCRAPE = b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n"
HTTP2_SETTINGS = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ProxyPair]:
    for module in inbound_caller, dialer:
        monkeypatch.setattr(module, "SILENCE_S", 0.05)
    async with proxy_pair(tmp_path) as pair:
        yield pair


async def call_with_tls(pair: ProxyPair, sock: socket.socket) -> None:
    """Begin TLS as a Python library does, and check that a request reaches the program."""
    mutual = pair.to.mutual_tls
    tls = TlsTransport(mutual.certificate.context(HTTP1), mutual.server_name, is_mutual=True)
    await asyncio.get_running_loop().create_connection(lambda: tls, sock=sock.dup())
    await tls.handshake
    tls.start(end := TunnelEnd(pair.connections))
    end.write(b"request")
    assert await receive(await pair.accept()) == b"request"
    assert pair.callers == {"web"}


def test_real_hello_is_recognized_from_any_prefix() -> None:
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, False, "a").do_handshake()
    hello = outgoing.read()

    assert all(is_tls_hello(hello[:n]) != needs_more(hello[:n]) for n in range(len(hello)))


@pytest.mark.parametrize("length", [0x116, 0x316, 0x10316])
async def test_message_of_mongodb_is_not_taken_for_tls(pair: ProxyPair, length: int) -> None:
    """PyMongo 4's greeting begins with its length, which depends on the application's name."""
    header = struct.pack("<iiii", length, 0x101, 0, 2004)

    pair.connect_in_plaintext().send(header)

    assert await receive(await pair.accept()) == header


@pytest.mark.parametrize("greeting", [b"", HTTP2_SETTINGS])
async def test_late_hello_begins_tls(pair: ProxyPair, greeting: bytes) -> None:
    sock, early = pair.connect_in_plaintext(), await pair.accept()
    early.send(greeting)
    await wait_until(
        lambda: greeting in [getattr(e, "input", 0) for e in pair.entrance.connections]
    )

    await call_with_tls(pair, sock)

    assert await receive(early) == b""


async def test_late_hello_survives_the_start_of_the_enforcement(pair: ProxyPair) -> None:
    sock, _ = pair.connect_in_plaintext(), await pair.accept()

    await pair.enforce()

    await call_with_tls(pair, sock)


async def test_silence_does_not_outlast_the_start_of_the_enforcement(pair: ProxyPair) -> None:
    sock, early = pair.connect_in_plaintext(), await pair.accept()

    await pair.enforce()
    early.send(b"secret")

    assert (await receive(sock)).startswith(b"403 ")


async def test_proxy_connects_again_if_a_greeting_precedes_its_hello(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, begin = list[tuple[TlsTransport, asyncio.BaseTransport]](), TlsTransport.connection_made
    with monkeypatch.context() as patch:
        patch.setattr(TlsTransport, "connection_made", lambda *both: held.append(both))
        patch.setattr(TlsTransport, "buffer_updated", lambda *_: None)
        connecting = asyncio.create_task(pair.connect())
        early = await pair.accept()
    ((tls, tcp),) = held
    assert isinstance(tcp, asyncio.Transport)
    tcp.pause_reading()
    early.send(b"220 ready\r\n")
    await wait_until(lambda: any(getattr(e, "peer", None) for e in pair.entrance.connections))

    begin(tls, tcp)
    tcp.resume_reading()

    (await pair.accept()).send(b"220 ready\r\n")
    assert await receive(await connecting) == b"220 ready\r\n"
    assert pair.callers == {"web"}


@pytest.mark.parametrize("then", ["speaks", "closes", "listens"])
async def test_caller_that_waits_for_a_greeting_is_served_and_reported(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    sock, program = pair.connect_in_plaintext(), await pair.accept()
    if then == "listens":
        monkeypatch.setattr(inbound_caller, "LATE_S", 0)

    program.send(b"hello")

    assert await receive(sock) == b"hello"
    if then == "speaks":
        sock.send(b"login")
        assert await receive(program) == b"login"
    elif then == "closes":
        sock.close()
    await wait_until(lambda: pair.callers == {"127.0.0.1"}, timeout_s=5)


async def test_plaintext_behind_an_open_path_is_reported(pair: ProxyPair) -> None:
    (sock := pair.connect_in_plaintext()).send(SCRAPE)
    assert await receive(program := await pair.accept()) == SCRAPE

    for request, callers in (SCRAPE, set()), (b"POST / HTTP/1.1\r\n\r\n", {"127.0.0.1"}):
        sock.send(request)
        assert await receive(program) == request
        assert pair.callers == callers


@pytest.mark.parametrize(
    ("data", "is_open"),
    [
        (SCRAPE * 3, True),
        (SCRAPE + b"GET /orders HTTP/1.1\r\n", False),
        (SCRAPE + b"a body", False),
        (b"GET /metrics HTTP/1.1\r\nHost: a\n\nPOST / HTTP/1.1\r\n\r\n", False),
        (SCRAPE[:-2] + b"a: b\r\n" * 500 + b"\r\n" + SCRAPE, True),
    ],
    ids=["scrapes", "other path", "body", "bare line feeds", "long head"],
)
@pytest.mark.parametrize("size", [1, 1 << 20])
def test_only_requests_for_open_paths_count_as_open(data: bytes, is_open: bool, size: int) -> None:
    requests = OpenRequests({b"/metrics"})

    chunks = (data[start : start + size] for start in range(0, len(data), size))

    assert all(map(requests.feed_and_check, chunks)) == is_open


async def test_failure_to_reach_the_program_is_logged(
    pair: ProxyPair, caplog: pytest.LogCaptureFixture
) -> None:
    port = pair.program.getsockname()[1]
    pair.program.close()

    with pytest.raises(ConnectionRefusedError):
        await pair.connect()

    assert f"Cannot reach the program at 127.0.0.1:{port} (connection refused)" in caplog.text


async def test_change_of_the_enforcement_is_logged(
    pair: ProxyPair, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "waypost")

    await pair.enforce()

    await wait_until(lambda: "Mutual TLS for db is enforced." in caplog.text)


async def test_keep_connections_makes_the_inbound_proxy_patient(pair: ProxyPair) -> None:
    wanted = Apply("git", {"db": DeclaredService(calls=CallSettings(keep_connections=True))})

    request = ConfigurationRequest("apply", wanted)
    await request_configuration(connection_string_for(pair.server), request)

    await wait_until(lambda: pair.entrance.connections.keeps_connections)
