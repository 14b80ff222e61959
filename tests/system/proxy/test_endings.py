"""Calls that one side ends early, and whether they count against the instance."""

import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from select import select

import pytest

from tests.support.http_messages import CHUNKED, chunk, length, request, response
from tests.support.replicas import certified
from tests.support.waiting import poll_until
from tests.system.proxy.wire import (
    Peer,
    Service,
    listen,
    on_both_loops,
    proxy_process,
    static_registry,
)
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._client.calls.instance_pools import UNUSED_S
from waypost._client.consumer.traffic import ServiceTraffic

pytestmark = on_both_loops


@pytest.fixture
def statuses(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the statuses of the attempts that have ended, with "" for no failure."""
    seen: list[str] = []
    monkeypatch.setattr(ServiceTraffic, "count", lambda *arguments: seen.append(arguments[4]))
    return seen


def fill(peer: Peer) -> None:
    """Send until the proxy has stopped reading."""
    peer.socket.settimeout(PATIENCE_S)
    with pytest.raises(TimeoutError):
        for _ in range(10_000):
            peer.send(bytes(1 << 16))


def test_leaving_during_a_stuck_upload_is_a_timeout(service: Service, statuses: list[str]) -> None:
    caller, _ = service.call(request(b"POST /", length(1 << 30))), service.accept()
    fill(caller)
    caller.reset()
    assert poll_until(statuses.copy, "the attempt has ended") == ["timeout"]


def test_instance_may_give_up_on_a_silent_caller(service: Service, statuses: list[str]) -> None:
    caller, instance = service.call(request(b"POST /", length(2))), service.accept()
    instance.read_head()
    time.sleep(2 * PATIENCE_S)
    instance.close()
    assert (caller.read_response().start, statuses) == (b"502 Bad Gateway", [""])


@pytest.mark.parametrize(
    ("kind", "status"), [(b"application/json", "canceled"), (b"text/event-stream", "")]
)
def test_silent_body_is_a_failure_unless_it_is_an_event_stream(
    service: Service, statuses: list[str], kind: bytes, status: str
) -> None:
    began_s = time.monotonic()
    caller, instance, _ = service.forward(request())
    instance.send(response(b"200 OK", CHUNKED, b"Content-Type: " + kind) + chunk(b"{"))
    caller.receive()
    time.sleep(time.monotonic() - began_s + 0.3)  # The silence must be most of the call.
    caller.close()
    assert poll_until(statuses.copy, "the attempt has ended") == [status]


def test_connection_is_not_reused_after_a_rejected_body(service: Service) -> None:
    caller, instance, _ = service.forward(request(b"POST /", length(2)) + b"{}")
    instance.send(response(b"404 Not Found", length(0)))
    caller.read_response()
    assert select([instance.socket], [], [], UNUSED_S / 2)[0]


@pytest.mark.parametrize("is_closed_properly", [True, False])
def test_tls_response_reaches_a_slow_caller(
    tmp_path: Path, loop: str, is_closed_properly: bool
) -> None:
    """The TLS transport of uvloop 0.24 drops the data that precedes a close while it is paused."""
    ca, certificate = certified("orders.waypost", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate)
    tls.maximum_version, size = ssl.TLSVersion.TLSv1_2, 8 << 20

    def serve() -> None:
        with Peer(tls.wrap_socket(listener.accept()[0], server_side=True)) as instance:
            instance.read_request()
            instance.send(response() + bytes(size))
            if is_closed_properly:
                instance.socket.unwrap()

    arguments = "https://orders:0", "--upstream-ca", str(ca)
    with (
        listen() as listener,
        proxy_process(tmp_path, loop, static_registry([listener]), *arguments) as (address, _),
        ThreadPoolExecutor() as threads,
        Peer.to(address) as caller,
    ):
        threads.submit(serve)
        caller.send(request())
        received, message = 0, caller.read_head(b"GET")
        for part in caller.stream(message):
            received += len(part)
            time.sleep(0.005)

    assert (received, message.is_complete) == (size, is_closed_properly)


def test_caller_that_waits_for_a_greeting_causes_a_hint(
    service: Service, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("WARNING", "waypost")  # An earlier test in this process may have raised it.
    service.call(b"")
    poll_until(lambda: "tcp://" in caplog.text, "the log has the hint")
