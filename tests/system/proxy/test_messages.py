"""Examples of the proxy's behavior on the wire. Each test acts as the caller and the instances."""

import gc
import socket
import time
from contextlib import ExitStack
from pathlib import Path
from select import select

import pytest

from tests.support.http_messages import (
    AMBIGUOUS,
    CHUNKED,
    LAST_CHUNK,
    OK,
    SWITCH,
    UPGRADE,
    chunk,
    length,
    request,
    response,
)
from tests.support.processes import pause_process, resume_process
from tests.support.waiting import TIMEOUT_S
from tests.system.proxy.wire import (
    Message,
    Peer,
    Service,
    listen,
    on_both_loops,
    proxy_process,
    static_registry,
)

pytestmark = on_both_loops

PACKAGES_OF_A_CALL = "waypost._apps.proxy", "waypost._base.net.http", "waypost._base.net.tunnel"


def names(message: Message) -> list[bytes]:
    return sorted(name.lower() for name, _ in message.headers + message.trailers)


def test_hop_by_hop_headers_are_removed(service: Service) -> None:
    lines = (
        b"Connection: keep-alive, X-One", b"connection: x-two,Content-Length", b"x-one: 1",
        b"X-Two: 2", b"Keep-Alive: timeout=5", b"Proxy-Connection: keep-alive",
        b"Proxy-Authorization: Basic YTpi", b"TE: gzip", b"Upgrade: echo", b"X-Three: 3", length(2),
    )  # fmt: skip
    caller, instance, arrived = service.forward(request(b"POST /", *lines) + b"hi")
    assert names(arrived) == [b"content-length", b"host", b"waypost-service", b"x-three"]
    instance.send(response(b"200 OK", *lines) + b"ok")
    assert names(caller.read_response()) == [b"content-length", b"x-three"]


def test_trailers_are_offered_and_cannot_replace_headers(service: Service) -> None:
    head = request(b"POST /", CHUNKED, b"TE: gzip, trailers")
    _, _, arrived = service.forward(head + b"0\r\nHost: other\r\nX-Sum: 1\r\n\r\n")
    assert (arrived.get(b"te"), arrived.trailers) == (b"trailers", [(b"X-Sum", b"1")])


def test_ambiguous_framing_is_never_forwarded(service: Service) -> None:
    heads = [request(b"POST /", *each, *offer) for each in AMBIGUOUS for offer in ((), UPGRADE)]
    for head in *heads, request(b"POST /", CHUNKED, version=b"1.0"):
        caller = service.call(head + LAST_CHUNK + request(b"GET /next"))
        assert caller.read_response().start == b"400 Bad Request", head
        assert caller.read_to_end() == b"", head
    assert service.forward(request(b"GET /first"))[2].start == b"GET /first"


def test_ambiguous_response_gets_502(service: Service) -> None:
    for head in *(response(b"200 OK", *each) for each in AMBIGUOUS), SWITCH, b"-ERR unknown\r\n":
        caller, instance, _ = service.forward(request(b"POST /"))
        instance.send(head + LAST_CHUNK)
        assert caller.read_response().start == b"502 Bad Gateway", head


def test_malformed_chunk_leaves_the_request_incomplete(service: Service) -> None:
    for malformed in b"z\r\n", b"1\r\nab\r\n", b"1\na\r\n", b"-1\r\n":
        caller, instance = service.call(request(b"POST /", CHUNKED)), service.accept()
        head = instance.read_head()
        caller.send(malformed + LAST_CHUNK)
        assert caller.read_response().start == b"400 Bad Request", malformed
        assert not instance.read_body(head).is_complete, malformed


def test_surplus_response_reaches_no_caller(service: Service) -> None:
    surplus = response(b"200 Surplus", length(0))
    for method, first, later in (
        (b"GET", OK + surplus, b""),
        (b"GET", OK + surplus[:1], b""),
        (b"GET", OK, surplus),
        (b"GET", response(b"204 OK") + surplus, b""),
        (b"GET", response(b"304 OK", length(len(surplus))) + surplus, b""),
        (b"HEAD", response(b"200 OK", length(len(surplus))) + surplus, b""),
    ):
        caller, instance, _ = service.forward(request(method + b" /"))
        instance.send(first)
        assert caller.read_response(method).start.endswith(b"OK"), first
        instance.send(later)
        assert instance.read_request() == Message(), first
        caller.send(request())
        (instance := service.accept()).read_request()
        instance.send(response(b"200 Own", length(0), b"Connection: close"))
        assert caller.read_response().start == b"200 Own", first


def test_h2c_offer_is_removed_and_its_body_arrives(service: Service) -> None:
    offer = b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAEAAEAA"
    for framing, body in (length(2), b"hi"), (CHUNKED, chunk(b"hi") + LAST_CHUNK):
        _, _, arrived = service.forward(request(b"POST /a", *offer, framing) + body)
        assert (arrived.start, arrived.body, arrived.is_complete) == (b"POST /a", b"hi", True)
        assert not {b"connection", b"upgrade", b"http2-settings"} & {*names(arrived)}


def test_unknown_method_is_forwarded(service: Service) -> None:
    caller, instance, _ = service.forward(request())
    for start in b"BAN /a", b"PUT /b", b"GETALL /c", b"get /d", b"DESCRIBE /e", b"FLUSH /f":
        instance.send(OK)
        assert caller.read_response().body == b"ok"
        caller.send(request(start, length(2)) + b"hi")
        arrived = instance.read_request()
        assert (arrived.start, arrived.body) == (start, b"hi")


def test_accepted_upgrade_delivers_early_data(service: Service) -> None:
    caller, instance, arrived = service.forward(request(b"GET /", *UPGRADE) + b"early")
    assert (arrived.get(b"connection"), arrived.get(b"upgrade")) == (b"Upgrade", b"echo")
    instance.send(SWITCH + b"greeting")
    assert caller.read_response().start == b"101 Switching Protocols"
    assert (caller.receive(), instance.receive()) == (b"greeting", b"early")


def test_data_after_a_declined_upgrade_is_parsed_as_http(service: Service) -> None:
    early = request(b"GET /next", b"Keep-Alive: 5") + b"\x00"
    caller, instance, _ = service.forward(request(b"GET /", *UPGRADE) + early)
    instance.send(response(b"404 Not Found", length(0)))
    arrived = instance.read_request()
    assert (arrived.start, names(arrived)) == (b"GET /next", [b"host", b"waypost-service"])
    instance.send(OK)
    assert [caller.read_response().start[:3] for _ in range(3)] == [b"404", b"200", b"400"]


@pytest.mark.parametrize("count", [1, 3])
def test_half_closed_caller_gets_its_responses(service: Service, count: int) -> None:
    caller = service.call(b"")
    # The flag puts the half-close into the same packet, because a later one means that the caller
    # has left.
    caller.send(request() * count, getattr(socket, "MSG_MORE", 0))
    caller.half_close()
    instance = service.accept()
    for _ in range(count):
        assert instance.read_request().is_complete
        instance.send(OK)
    assert caller.read_to_end().count(b"\r\n\r\nok") == count


@pytest.mark.parametrize("sent", [b"", OK[:-1]], ids=["before head", "in body"])
def test_caller_that_leaves_cancels_its_request(service: Service, sent: bytes) -> None:
    for leave in Peer.close, Peer.reset:
        caller, instance, _ = service.forward(request())
        if sent:
            instance.send(sent)
            caller.read_head(b"GET")
        leave(caller)
        assert instance.read_request() == Message()


@pytest.mark.parametrize("kind", ["tcp", "upgrade"])
def test_tunnel_forwards_a_half_close(service: Service, kind: str) -> None:
    for first, second in service.tunnel(kind), reversed(service.tunnel(kind)):
        for sender, receiver in (first, second), (second, first):
            sender.send(b"last")
            sender.half_close()
            assert receiver.read_to_end() == b"last"


@pytest.mark.parametrize("kind", ["tcp", "upgrade"])
def test_tunnel_forwards_a_reset(service: Service, kind: str) -> None:
    for sender, receiver in service.tunnel(kind), reversed(service.tunnel(kind)):
        sender.reset()
        with pytest.raises(ConnectionResetError):
            receiver.read_to_end()


@pytest.mark.parametrize("scheme", ["http", "tcp"])
def test_reset_that_arrives_with_data_is_not_a_normal_end(
    stack: ExitStack, tmp_path: Path, loop: str, scheme: str
) -> None:
    """uvloop 0.21 reports such a reset as the end of the input."""
    listener = stack.enter_context(listen())
    running = proxy_process(tmp_path, loop, static_registry([listener]), f"{scheme}://orders:0")
    address, proxy = stack.enter_context(running)
    (caller := stack.enter_context(Peer.to(address))).send(request())
    (instance := Peer(listener.accept()[0])).read_request()
    pause_process(proxy.pid)
    instance.send(response() + b"part")
    instance.reset()
    resume_process(proxy.pid)
    assert not caller.read_response().is_complete


@pytest.mark.parametrize("is_retry", [False, True])
def test_request_avoids_idle_connections_that_close_at_the_same_time(
    stack: ExitStack, tmp_path: Path, loop: str, is_retry: bool
) -> None:
    listener = stack.enter_context(listen())
    running = proxy_process(tmp_path, loop, static_registry([listener]), "orders:0")
    address, proxy = stack.enter_context(running)
    callers, instances = [stack.enter_context(Peer.to(address)) for _ in range(2)], []
    for caller in callers:
        caller.send(request())
        instances.append(instance := stack.enter_context(Peer(listener.accept()[0])))
        instance.read_request()
    for caller, instance in zip(callers, instances, strict=True):
        instance.send(OK)
        caller.read_response()
    if is_retry:
        callers[0].send(request())
        instances[1].read_request()
    pause_process(proxy.pid)  # The proxy gets the next events together, in this order.
    if not is_retry:
        callers[0].send(request(b"POST /"))
    instances[1].close()
    instances[0].close()
    resume_process(proxy.pid)

    assert listener in select([listener, callers[0].socket], [], [], TIMEOUT_S)[0]
    (instance := stack.enter_context(Peer(listener.accept()[0]))).read_request()
    instance.send(OK)
    assert callers[0].read_response().body == b"ok"


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
def test_broken_response_never_looks_complete(service: Service, version: bytes) -> None:
    for lines, body, end in (
        ([length(5)], b"part", Peer.close),
        ([CHUNKED], chunk(b"part"), Peer.close),
        ([CHUNKED], b"z\r\n" + LAST_CHUNK, Peer.close),
        ([], b"part", Peer.reset),
    ):
        caller, instance, _ = service.forward(request(version=version))
        instance.send(response(b"200 OK", *lines))
        assert (head := caller.read_head(b"GET")).start == b"200 OK"
        instance.send(body)
        end(instance)
        assert not caller.read_body(head).is_complete, (lines, body)


def test_pipelined_request_does_not_cut_the_last_response(service: Service) -> None:
    caller, instance, _ = service.forward(
        request(b"GET /", b"Connection: keep-alive", version=b"1.0")
    )
    body = bytes(200_000)  # A part of the body stays in the proxy's socket.
    instance.send(response() + body)
    instance.half_close()
    instance.read_request()
    service.forward(request())  # The proxy has finished the response before it forwards this.
    caller.send(request())
    assert len(caller.read_response().body) == len(body)


def test_interim_response_does_not_end_the_connection(service: Service) -> None:
    for interim in response(b"100 Go", version=b"1.0"), response(b"103 Go", b"Connection: close"):
        caller, instance, _ = service.forward(request(b"POST /"))
        instance.send(interim + response(b"204 Done", b"Connection: close"))
        assert [caller.read_response().start[4:] for _ in range(2)] == [b"Go", b"Done"]


def test_413_during_an_upload_reaches_the_caller(service: Service) -> None:
    for end in Peer.close, Peer.half_close:
        caller, instance = service.call(request(b"POST /", length(1 << 30))), service.accept()
        instance.read_head()
        while select([], [caller.socket], [], 0.05)[1]:  # Fill the buffers.
            caller.socket.send(bytes(1 << 20))
        instance.send(response(b"413 Too Large", length(2), b"Connection: close") + b"no")
        end(instance)
        caller.send(bytes(8 << 20))  # Many clients read only after they have sent the body.
        received = caller.read_response()
        assert (received.start, received.body) == (b"413 Too Large", b"no")
        assert caller.read_to_end() == b""


@pytest.mark.parametrize("framing", ["length", "chunks"])
@pytest.mark.parametrize(("size", "status"), [(65_536, b"200 OK"), (65_537, b"503 Busy")])
def test_only_a_body_up_to_64_kib_is_retried(
    stack: ExitStack, framing: str, size: int, status: bytes
) -> None:
    service, body = Service(stack, instances=2), b"x" * size
    line, data = (
        (length(size), body) if framing == "length" else (CHUNKED, chunk(body) + LAST_CHUNK)
    )
    caller, instance, _ = service.forward(request(b"PUT /", line) + data)
    instance.send(response(b"503 Busy", length(0)))
    if status == b"200 OK":
        instance = service.accept()
        assert instance.read_request().body == body
        instance.send(OK)
    assert caller.read_response().start == status


def test_attempt_timeout_starts_after_a_slow_upload(stack: ExitStack) -> None:
    service = Service(stack, attempt_timeout=0.3)
    caller, instance = service.call(request(b"POST /", length(2)) + b"h"), service.accept()
    time.sleep(0.5)
    sent_s = time.monotonic()
    caller.send(b"i")
    assert instance.read_request().body == b"hi"
    assert caller.read_response().start == b"504 Gateway Timeout"
    assert time.monotonic() - sent_s >= 0.3


def test_attempt_timeout_ends_an_upload_that_is_not_read(stack: ExitStack) -> None:
    caller = Service(stack, attempt_timeout=0.2).call(request(b"POST /", length(1 << 30)))
    caller.send(bytes(64 << 20))
    assert caller.read_response().start == b"504 Gateway Timeout"


@pytest.mark.parametrize(
    ("sent", "reply"),
    [
        pytest.param(request(), response(b"200 OK", CHUNKED) + LAST_CHUNK, id="success"),
        pytest.param(request(b"POST /"), response(b"503 Busy", length(0)), id="503"),
        pytest.param(request(b"POST /"), b"", id="no response"),
        pytest.param(request(b"GET /retry"), OK, id="retry"),
        pytest.param(request(), OK[:-1], id="broken response"),
        pytest.param(request(), None, id="caller leaves"),
        pytest.param(request() + b"\x00", OK, id="malformed request"),
        pytest.param(request(b"BAN /"), OK, id="unknown method"),
        pytest.param(request(b"GET /", *UPGRADE), SWITCH, id="upgrade"),
        pytest.param(request(b"GET /tcp"), OK, id="tcp"),
    ],
)
def test_calls_leave_no_reference_cycles(
    stack: ExitStack, sent: bytes, reply: bytes | None
) -> None:
    """A cycle would keep its buffers until the next collection, which also pauses all calls."""
    service = Service(stack)
    gc.collect()
    stack.callback(gc.garbage.clear)
    stack.callback(gc.set_debug, 0)
    gc.set_debug(gc.DEBUG_SAVEALL)
    for _ in range(5):
        with service.call(sent, "tcp" if b"/tcp" in sent else "http") as caller:
            if b"/retry" in sent:
                with service.accept() as failing:
                    failing.read_request()
            (instance := service.accept()).read_request()
            if reply is None:
                caller.reset()
            else:
                instance.send(reply)
                instance.half_close()
                caller.read_response()
        assert instance.read_request() == Message()
    gc.collect()
    # The transports of the standard loop and the clients of earlier tests have their own cycles.
    kinds = [type(each) for each in gc.garbage]
    assert not {each for each in kinds if each.__module__.startswith(PACKAGES_OF_A_CALL)}


def test_target_with_raw_utf_8_is_forwarded(service: Service) -> None:
    """curl 7.88 does not encode a query."""
    service.call(request(start := "GET /?q=café".encode()))
    assert service.accept().receive().startswith(start + b" HTTP/1.1\r\n")
