"""Callers and instances on plain sockets, which read the proxy's output with h11.

The sockets block, because asyncio's streams discard the data that precedes a reset.
"""

import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from select import select
from typing import Self

import h11
import psutil
import pytest

from tests.support.http_messages import SWITCH, UPGRADE, request
from tests.support.processes import Cli
from tests.support.tcp import reset_on_close
from tests.support.waiting import TIMEOUT_S
from waypost import Balancer
from waypost._apps.proxy.outbound.upstreams import open_fixed
from waypost._apps.proxy.server import Proxy
from waypost._base.net.host_port import split_host_port

Headers = list[tuple[bytes, bytes]]
_SCHEMES = "http", "tcp", "other"

on_both_loops = pytest.mark.parametrize("loop", ["uvloop", "asyncio"])


@dataclass
class Message:
    start: bytes = b""
    """The first line without the version, or nothing if the connection ended before the head."""
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    trailers: Headers = field(default_factory=list)
    is_complete: bool = False

    def get(self, name: bytes) -> bytes:
        return b",".join(value for key, value in self.headers if key.lower() == name)


class Peer:
    """The test's end of a connection to or from the proxy."""

    _parser: h11.Connection

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket, self.send, self._unread = connection, connection.sendall, b""

    @classmethod
    def to(cls, address: str) -> Self:
        return cls(socket.create_connection(split_host_port(address), TIMEOUT_S))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    def reset(self) -> None:
        reset_on_close(self.socket)
        self.close()

    def half_close(self) -> None:
        self.socket.shutdown(socket.SHUT_WR)

    def receive(self) -> bytes:
        """Return the next bytes that are not part of a parsed message."""
        data, self._unread = self._unread, b""
        return data or self.socket.recv(1 << 18)

    def read_to_end(self) -> bytes:
        return b"".join(iter(self.receive, b""))

    def read_request(self) -> Message:
        return self.read_body(self.read_head())

    def read_response(self, method: bytes = b"GET") -> Message:
        """Read an interim or a final response."""
        head = self.read_head(method)
        return head if head.is_complete else self.read_body(head)

    def read_head(self, method: bytes = b"") -> Message:
        """Read the head of a request, or that of the response to a method."""
        self._parser = h11.Connection(h11.CLIENT if method else h11.SERVER)
        if method:  # h11 accepts the status 101 only after an offer.
            offer = [("Host", "localhost"), ("Upgrade", "echo")]
            self._parser.send(h11.Request(method=method, target="/", headers=offer))
        if (head := self._next_event()) is None:
            return Message()
        if isinstance(head, h11.Request):
            return Message(b"%s %s" % (head.method, head.target), head.headers.raw_items())
        start = b"%d %s" % (head.status_code, head.reason)
        return Message(start, head.headers.raw_items(), is_complete=head.status_code < 200)

    def read_body(self, message: Message) -> Message:
        message.body += b"".join(self.stream(message))
        return message

    def stream(self, message: Message) -> Iterator[bytes]:
        """Yield the parts of the body that follows a head."""
        while message.start and not message.is_complete and (event := self._next_event()):
            if isinstance(event, h11.Data):
                yield event.data
            else:
                message.trailers, message.is_complete = event.headers.raw_items(), True

    def _next_event(self) -> h11.Event | None:
        """Return None if the connection ends too early. Raise an error for malformed input."""
        parser = self._parser
        try:
            while (event := parser.next_event()) is h11.NEED_DATA:
                parser.receive_data(self.receive())
        except ConnectionError:
            return None
        except h11.RemoteProtocolError:
            if parser.trailing_data[1]:
                return None
            raise
        if isinstance(event, h11.EndOfMessage | h11.InformationalResponse):
            self._unread = parser.trailing_data[0]
        return None if isinstance(event, h11.ConnectionClosed) else event


def listen() -> socket.socket:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.settimeout(TIMEOUT_S)
    return listener


def static_registry(listeners: Iterable[socket.socket]) -> str:
    return "static:orders=" + ",".join(f"127.0.0.1:{each.getsockname()[1]}" for each in listeners)


@contextmanager
def proxy_process(
    directory: Path, loop: str, registry: str, *arguments: str
) -> Iterator[tuple[str, psutil.Process]]:
    """Run ``waypost proxy`` with the usual soft limit of 1,024 files, and yield its address.

    The proxy must log nothing except for the calls that it could not forward.
    """
    choice = "import uvloop" if loop == "uvloop" else "import sys; sys.modules['uvloop'] = None"
    program = f"{choice}; import runpy; runpy.run_module('waypost', run_name='__main__')"
    python = sys.executable, "-W", "always::ResourceWarning", "-c", program
    command = "sh", "-c", 'ulimit -Sn 1024 && exec "$@"', "sh", *python
    with Cli(directory).start("proxy", *arguments, server=registry, command=command) as process:
        try:
            yield process.wait_for_event("listening")["address"], psutil.Process(process.pid)
            assert process.stop().code == 0
        finally:
            unexpected = [each for each in process.err.splitlines() if "Cannot forward" not in each]
            assert not unexpected, "\n".join(unexpected)


class Service:
    """Instances behind a proxy that has a port for each of ``_SCHEMES``."""

    def __init__(self, stack: ExitStack, instances: int = 1, **settings: float) -> None:
        self._stack = stack
        self._listeners = [stack.enter_context(listen()) for _ in range(instances)]
        self._upstreams = {each: open_fixed(f"{each}://orders:0") for each in _SCHEMES}
        balancer = Balancer(static_registry(self._listeners), **settings)
        proxy = stack.enter_context(Proxy(list(self._upstreams.values()), balancer))
        for _ in range(2):  # The second call skips the wait for open requests.
            stack.callback(proxy.stop)

    def call(self, data: bytes, scheme: str = "http") -> Peer:
        caller = self._stack.enter_context(Peer.to(self._upstreams[scheme].address))
        caller.send(data)
        return caller

    def accept(self) -> Peer:
        (listener,), _, _ = select(self._listeners, [], [], TIMEOUT_S)
        return self._stack.enter_context(Peer(listener.accept()[0]))

    def forward(self, data: bytes) -> tuple[Peer, Peer, Message]:
        """Send a request. Return the caller, the instance and the request that has arrived."""
        caller, instance = self.call(data), self.accept()
        return caller, instance, instance.read_request()

    def tunnel(self, kind: str) -> tuple[Peer, Peer]:
        if kind == "tcp":
            caller, instance = self.call(b"hello", "tcp"), self.accept()
            assert instance.receive() == b"hello"
        else:
            caller, instance, _ = self.forward(request(b"GET /", *UPGRADE))
            instance.send(SWITCH)
            assert caller.read_response().get(b"upgrade") == b"echo"
        return caller, instance
