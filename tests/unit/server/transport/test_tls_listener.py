"""Tests for the connections that wait for their TLS handshake."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Hashable, Iterator

import pytest

from waypost._server.transport import tls_listener
from waypost._server.transport.tls_listener import HandshakeQueue, TlsListener, listen

CLIENT_HELLO = b"\x16\x03\x01\x00\x01\x01"


class StuckQueue(HandshakeQueue):
    """A queue that never admits a connection."""

    def __init__(self) -> None:
        super().__init__()
        self.arrived = asyncio.Semaphore(0)
        self.dropped = 0

    def admit(self) -> bool:
        return False

    async def wait(self, lane: Hashable, has_left: Callable[[], bool] = lambda: False) -> None:
        self.arrived.release()
        try:
            await asyncio.Event().wait()
        finally:
            self.dropped += 1


@contextlib.contextmanager
def listening(queue: StuckQueue) -> Iterator[Callable[[bytes], socket.socket]]:
    """Yield a function that connects to a new listener and sends some data."""
    listener = TlsListener(listen("127.0.0.1", 0), queue, lambda: None, asyncio.Protocol)
    with contextlib.closing(listener), contextlib.ExitStack() as stack:

        def connect(data: bytes) -> socket.socket:
            client = stack.enter_context(socket.create_connection(listener.address))
            client.sendall(data)
            client.setblocking(False)
            return client

        yield connect


async def test_queued_client_outlasts_a_silent_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_listener, "BEGIN_S", 0.05)
    with listening(queue := StuckQueue()) as connect:
        connect(CLIENT_HELLO)
        await queue.arrived.acquire()

        assert await asyncio.get_running_loop().sock_recv(connect(b""), 1) == b""
        assert queue.dropped == 0


@pytest.mark.parametrize(("reserve_share", "dropped"), [(8, 0), (2, 3)], ids=["plenty", "scarce"])
async def test_queue_is_short_only_while_descriptors_are_scarce(
    monkeypatch: pytest.MonkeyPatch, reserve_share: int, dropped: int
) -> None:
    monkeypatch.setattr(tls_listener, "files_max", lambda: 800)
    monkeypatch.setattr(tls_listener, "RESERVE_SHARE", reserve_share)
    with listening(queue := StuckQueue()) as connect:
        for _ in range(103):
            connect(CLIENT_HELLO)
            await queue.arrived.acquire()

        assert queue.dropped == dropped
