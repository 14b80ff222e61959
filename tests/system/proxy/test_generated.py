"""Generated messages arrive as they were sent, or fail visibly.

Concurrent callers share the proxy's connections to three instances. Both sides split their messages
at random bytes. Each message has the number of its case, and ``Case(number)`` generates it again.
"""

import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from select import select

import pytest

from tests.support.http_messages import CHUNKED, length, request, response
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.proxy.wire import (
    Headers,
    Message,
    Peer,
    listen,
    on_both_loops,
    proxy_process,
    static_registry,
)

CALLERS = 8
ROUND_CASES = 1_000
"""The number of cases after which the test checks the instances' records and the descriptors."""
KINDS = {
    "plain": 12,
    "early": 2,  # The instance responds, and then reads the body.
    "rejected": 1,  # The instance responds, and closes the connection without reading the body.
    "busy": 1,  # The first attempt gets a 503.
    "surplus": 1,  # A second response follows the first.
    "cut request": 1,
    "cut response": 2,
    "abandoned": 1,  # The caller leaves before the end of the response.
}
"""The kinds of cases, and their weights."""
METHODS = b"GET GET HEAD POST POST POST PUT PUT PATCH DELETE OPTIONS PROPFIND".split()
SEGMENTS = b"a", b"/", b"/../", b"/./", b"%2F", b"%c3%A9", b"%", b";v=1", b"?", b"&q=+", b":@", b"|"
STATUSES = *[b"200 OK"] * 4, b"201 ", b"204 None", b"304 Same", b"404 No such order", b"299 \xe9"
NAMES = b"Set-Cookie", b"set-cookie", b"Cookie", b"ACCEPT", b"X_y.z", b"Content-Length-Hint"
VALUES = b"", b"a", b"a, b", b'q="1:\t 2"', b"caf\xe9", b"chunked", b"x" * 2_000
SIZES = 0, 1, 2, 15, 16, 100, 100, 1_000, 1_000, 5_000, 65_536, 65_537, 300_000
PER_HOP = b"host", b"connection", b"transfer-encoding", b"waypost-service"
SURPLUS = response(b"200 Surplus", length(0))


class Case:
    """A request, its response, and the record of the requests that the instances have read."""

    def __init__(self, number: int) -> None:
        self.number, self.rng = number, random.Random(number)
        (self.kind,) = self.rng.choices(list(KINDS), list(KINDS.values()))
        self.is_early = self.kind in ("early", "rejected")
        self.leaves = self.kind in ("cut request", "abandoned")
        self.end = self.rng.choice((Peer.close, Peer.reset))
        self._generate_request(self.rng)
        self._generate_response(self.rng)
        self.arrivals: list[Message] = []
        self.has_reply = threading.Event()
        self.has_continued = self.must_arrive = False

    def __repr__(self) -> str:
        return f"Case({self.number}), {self.kind}"

    def _generate_request(self, rng: random.Random) -> None:
        self.method, self.is_http_10 = rng.choice(METHODS), rng.random() < 0.15
        target = b"/" + b"".join(rng.choices(SEGMENTS, k=rng.randrange(6)))
        self.request = message = self._message(b"%s %s" % (self.method, target))
        framing = "length" if self.is_http_10 else rng.choice(("length", "chunks"))
        has_body = rng.random() < (0.9 if self.method.startswith(b"P") else 0.2)
        own, body = self._add_body(message, framing, rng.choice(SIZES)) if has_body else ([], b"")
        expects = bool(body) and not self.is_http_10 and rng.random() < 0.2
        message.headers += [(b"Expect", b"100-continue")] * expects
        self.waits = expects and not self.leaves and rng.random() < 0.7
        option = rng.choice((b"", b"", b"", b"keep-alive", b"keep-alive", b"close"))
        own += [b"Connection: " + option] * bool(option)
        self.may_close = self.is_http_10 or option == b"close"
        version = b"1.0" if self.is_http_10 else b"1.1"
        head = request(message.start, *own, *lines(message.headers), version=version)
        data = self._cut(head, body) if self.kind == "cut request" else head + body
        self.request_parts = split(rng, head if self.waits else data)
        self.held_parts = split(rng, body) if self.waits else []

    def _generate_response(self, rng: random.Random) -> None:
        interim = rng.choices(
            (b"102 Processing", b"103 Early Hints"), k=rng.choice((0, 0, 0, 1, 2))
        )
        self.interim = [self._message(each) for each in interim]
        self.response = message = self._message(rng.choice(STATUSES))
        can_close = not self.is_early and self.kind != "surplus"
        framing = rng.choice(["length", "chunks"] * 3 + ["close"] * can_close)
        # A reset discards the unsent part of a large response, also without a proxy.
        size = 100 if self.kind == "rejected" else rng.choice(SIZES)
        status = message.start[:3]
        own, body = ([], b"") if status == b"204" else self._add_body(message, framing, size)
        if self.method == b"HEAD" or status == b"304":
            body, message.body, message.trailers = b"", b"", []
        self.closes = framing == "close" or self.kind == "rejected"
        self.closes |= can_close and rng.random() < 0.1
        version = rng.choice((b"1.0", b"1.1")) if self.closes and not own else b"1.1"
        own += [b"Connection: close"] * (self.closes and version == b"1.1")
        head = b"".join(response(each.start, *lines(each.headers)) for each in self.interim)
        head += response(message.start, *lines(message.headers), *own, version=version)
        data = self._cut(head, body) if self.kind == "cut response" else head + body
        self.response_parts = split(rng, data)
        if framing == "close":  # A normal close would complete a cut body.
            self.end = Peer.reset
        if self.kind == "surplus":  # No client can detect a surplus that starts later.
            first, *rest = split(rng, SURPLUS)
            self.response_parts[-1:] = self.response_parts[-1] + first, *rest

    def _message(self, start: bytes) -> Message:
        return Message(start, [(b"Case", b"%d" % self.number), *self._headers()], is_complete=True)

    def _headers(self) -> Headers:
        rng = self.rng
        return [(rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.randrange(5))]

    def _add_body(self, message: Message, framing: str, size: int) -> tuple[list[bytes], bytes]:
        """Give a message a body. Return its hop-by-hop header lines and its encoding."""
        rng = self.rng
        message.body = (rng.choice((b"", b"\r\n", b"0\r\n\r\n")) + rng.randbytes(size))[:size]
        if framing == "length":
            message.headers.append((b"Content-Length", b"%d" % size))
        if framing != "chunks":
            return [], message.body
        message.trailers = rng.choice(([], self._headers()))
        form = rng.choice((b"%x", b"%04X", b"%x;name=value")) + b"\r\n%s\r\n"
        chunks = b"".join(form % (len(each), each) for each in split(rng, message.body))
        return [CHUNKED], chunks + b"\r\n".join((b"0", *lines(message.trailers), b"\r\n"))

    def _cut(self, head: bytes, body: bytes) -> bytes:
        return (head + body)[: position(self.rng, len(head + body))]


def lines(headers: Headers) -> list[bytes]:
    return [b"%s: %s" % each for each in headers]


def position(rng: random.Random, size: int) -> int:
    """Return an index. Indexes near the ends are more likely, because the framing is there."""
    return rng.choice((rng.randrange(size), rng.randrange(200), -rng.randint(1, 8))) % size


def split(rng: random.Random, data: bytes) -> list[bytes]:
    places = [position(rng, len(data)) for _ in range(rng.choice((0, 1, 3, 8))) if data]
    return [data[start:end] for start, end in pairwise(sorted({0, *places, len(data)}))]


def send_parts(peer: Peer, parts: list[bytes]) -> None:
    for index, part in enumerate(parts):
        if index:  # The pause lets the proxy read the parts separately.
            time.sleep(0.0005)
        peer.send(part)


def check(case: Case, received: Message, sent: Message) -> None:
    """Assert that a message is the one that was sent, or is visibly only its beginning."""
    if not received.is_complete:
        sent = Message(sent.start, sent.headers, sent.body[: len(received.body)])
    headers = [each for each in received.headers if each[0].lower() not in PER_HOP]
    assert replace(received, headers=headers) == sent, case


def serve(peer: Peer, cases: dict[int, Case]) -> None:
    """Respond to the requests on one connection from the proxy."""
    with peer, suppress(ConnectionError):
        while (message := peer.read_head()).start:
            case = cases[int(message.get(b"case"))]
            case.arrivals.append(message)
            is_first = len(case.arrivals) == 1
            is_busy = case.kind == "busy" and is_first
            if not case.is_early:
                if message.get(b"expect"):
                    peer.send(response(b"100 Continue"))
                if not (is_busy and case.number % 2) and not peer.read_body(message).is_complete:
                    return
            if is_busy:
                busy = response(b"503 Busy", b"Case: %d" % case.number, length(4))
                send_parts(peer, split(case.rng, busy + b"busy" * (case.method != b"HEAD")))
            else:
                send_parts(peer, case.response_parts)
                if case.kind == "cut response":
                    case.end(peer)
                if case.kind == "cut response" or case.closes:
                    return
            if not peer.read_body(message).is_complete:
                return


@contextmanager
def serving(listeners: list[socket.socket], cases: list[Case]) -> Iterator[list[Peer]]:
    """Run the instances, and yield their connections. On exit, close those."""
    by_number, stopping = {each.number: each for each in cases}, threading.Event()
    peers: list[Peer] = []
    handlers: list[Future[None]] = []

    def accept() -> None:
        while (ready := select(listeners, [], [], 0.05)[0]) or not stopping.is_set():
            for each in ready:
                peers.append(peer := Peer(each.accept()[0]))
                handlers.append(threads.submit(serve, peer, by_number))

    with ThreadPoolExecutor(len(cases)) as threads:
        accepting = threads.submit(accept)
        try:
            yield peers
        finally:
            stopping.set()
            accepting.result()
            for peer in peers:
                with suppress(OSError):
                    peer.half_close()
            for handler in handlers:
                handler.result()


def send_requests(peer: Peer, pipeline: list[Case]) -> None:
    parts: list[bytes] = []
    for case in pipeline:  # A request starts in the packet that ends the previous request.
        parts[-1:] = b"".join(parts[-1:] + case.request_parts[:1]), *case.request_parts[1:]
    with suppress(ConnectionError):
        send_parts(peer, parts)
        if (last := pipeline[-1]).waits and last.has_reply.wait(TIMEOUT_S) and last.has_continued:
            send_parts(peer, last.held_parts)


def receive(peer: Peer, case: Case) -> bool:
    """Read and check a response. Return True if the connection can carry another request."""
    interim = []
    while (message := peer.read_response(case.method)).start.startswith(b"1"):
        if message.start == b"100 Continue":
            assert case.request.get(b"expect"), case
            case.has_continued = True
            case.has_reply.set()
        else:
            interim.append(message)
    sent = replace(case.response, trailers=[]) if case.is_http_10 else case.response
    is_open = message.is_complete and message.get(b"connection") != b"close"
    if case.kind == "cut response":
        assert all(each in case.interim for each in interim), case
        if message.is_complete:
            assert message.get(b"proxy-status") == b"waypost; error=connection_terminated", case
        elif message.start:
            check(case, message, sent)
        return is_open
    assert message.is_complete, case
    if message.start == b"503 Busy":
        assert (case.kind, int(message.get(b"case"))) == ("busy", case.number), case
        return is_open
    check(case, message, sent)
    assert interim == ([] if case.is_http_10 else case.interim), case
    assert is_open or case.may_close or case.is_early, case
    case.must_arrive = case.kind != "rejected" and (case.has_continued or not case.waits)
    return is_open


def take_pipeline(cases: list[Case]) -> list[Case]:
    """Remove and return the cases that a caller sends without waiting for a response."""
    pipeline = [last := cases.pop()]
    while cases and last.rng.random() < 0.4 and not (last.may_close or last.waits or last.leaves):
        if cases[-1].kind == "cut response":  # Its reset could discard the previous response.
            break
        pipeline.append(last := cases.pop())
    return pipeline


def call(address: str, cases: list[Case]) -> None:
    """Send cases over one connection, until that connection ends."""
    with Peer.to(address) as peer, ThreadPoolExecutor(1) as sender:
        is_open = True
        while cases and is_open:
            pipeline = take_pipeline(cases)
            sending, last = sender.submit(send_requests, peer, pipeline.copy()), pipeline[-1]
            try:
                while pipeline and is_open and not pipeline[0].leaves:
                    is_open = receive(peer, pipeline.pop(0))
            finally:
                last.has_reply.set()
            sending.result()
            if is_open and last.leaves:
                if last.kind == "abandoned" and last.number % 2:
                    peer.receive()
                last.end(peer)
                return
            for case in pipeline:  # The proxy must not have forwarded these requests.
                case.has_reply.clear()
                cases.append(case)


def call_all(address: str, cases: list[Case]) -> None:
    while cases:
        call(address, cases)


def check_arrivals(case: Case) -> None:
    for each in case.arrivals:
        check(case, each, case.request)
        assert not (each.is_complete and case.kind == "cut request"), case
    if case.method in (b"POST", b"PATCH") or case.kind not in ("busy", "cut response"):
        assert len(case.arrivals) <= 1, case
    assert not case.must_arrive or case.arrivals[-1].is_complete, case


@on_both_loops
@pytest.mark.parametrize("seconds", [0, pytest.param(180, marks=pytest.mark.prove)])
def test_messages_arrive_unchanged_or_fail_visibly(tmp_path: Path, loop: str, seconds: int) -> None:
    """The short variant runs one round of fixed cases, and the long variant tries new cases."""
    first, counts = random.SystemRandom().getrandbits(48) if seconds else 0, Counter[str]()
    ends_s = time.monotonic() + seconds
    with ExitStack() as stack:
        listeners = [stack.enter_context(listen()) for _ in range(3)]
        running = proxy_process(tmp_path, loop, static_registry(listeners), "orders:0")
        address, proxy = stack.enter_context(running)
        port = int(address.rpartition(":")[2])
        with Peer.to(address) as peer:  # The proxy opens some descriptors as it starts to serve.
            peer.send(request(b"GET /", b"Connection: close"))
            with Peer(select(listeners, [], [], TIMEOUT_S)[0][0].accept()[0]) as instance:
                instance.read_request()
                descriptors = proxy.num_fds() - 2
                instance.send(response())
            peer.read_to_end()
        while not counts or time.monotonic() < ends_s:
            cases = [Case(first + counts["cases"] + each) for each in range(ROUND_CASES)]
            with serving(listeners, cases) as peers, ThreadPoolExecutor(CALLERS) as threads:
                shares = [cases[each::CALLERS] for each in range(CALLERS)]
                list(threads.map(call_all, [address] * CALLERS, shares))
                # An upload can outlast its response, and an abandoned request its caller.
                poll_until(lambda: sum(e.laddr.port == port for e in proxy.net_connections()) == 1)
            for case in cases:
                check_arrivals(case)
            poll_until(lambda: proxy.num_fds() <= descriptors, proxy.net_connections)
            counts.update((each.kind for each in cases), cases=len(cases))
            counts["retried 503"] += sum(e.kind == "busy" and e.must_arrive for e in cases)
            counts["reused"] += sum(len(each.arrivals) for each in cases) - len(peers)
    print(dict(counts))
    assert counts["retried 503"]
    assert counts["reused"] > counts["cases"] / 10
