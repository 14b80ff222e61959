"""An HTTP/2 peer in memory, for one of the package's own connections."""

import asyncio
from typing import Any

import ngh2

from tests.support.streams import MemoryTransport
from waypost._base.net.http.h2_connection import Http2Connection
from waypost._base.net.http.stream import Header


def request_fields(*headers: Header, method: bytes = b"POST") -> list[Header]:
    start = (b":method", method), (b":scheme", b"http"), (b":path", b"/shop.Orders/Get")
    return [*start, (b":authority", b"localhost"), *headers]


class Http2Peer:
    """The other side of a connection. It grants no window unless the test acknowledges data."""

    def __init__(
        self, ours: Http2Connection, settings: dict[Any, int] | None = None, window: int = 1 << 30
    ) -> None:
        role = ngh2.Role.CLIENT if ours.http2.role is ngh2.Role.SERVER else ngh2.Role.SERVER
        limits = ngh2.Configuration(auto_window_update=False, max_send_header_block_length=8 << 20)
        self.ours, self.http2 = ours, ngh2.Connection(role, limits)
        self.wire = MemoryTransport(ours)
        self.events: list[ngh2.Event] = []
        self._is_lost = False
        self.http2.initiate_connection(settings)
        self.http2.set_local_window_size(window)

    def step(self) -> None:
        """Pass the waiting frames in both directions."""
        if data := self.http2.data_to_send():
            self.ours.data_received(data)
        if self.wire.output and self.http2.want_read:
            data, self.wire.output = self.wire.output, b""
            self.http2.receive_data(data)
        self.events += self.http2.events()
        if self.wire.is_closed and not self._is_lost:
            self._is_lost = True
            self.ours.connection_lost(None)

    def received[E: ngh2.Event](self, kind: type[E]) -> list[E]:
        return [each for each in self.events if isinstance(each, kind)]

    def body(self, stream_id: int) -> bytes:
        parts = self.received(ngh2.DataReceived)
        return b"".join(each.data for each in parts if each.stream_id == stream_id)

    def fields(self, stream_id: int) -> dict[bytes, bytes]:
        """Return the headers and the trailers of a stream."""
        blocks: list[Any] = [each for each in self.events if hasattr(each, "headers")]
        return dict(f for each in blocks if each.stream_id == stream_id for f in each.headers)


async def exchange(*peers: Http2Peer) -> None:
    """Pass frames for as many iterations of the event loop as the longest test needs."""
    for _ in range(40):
        for each in peers:
            each.step()
        await asyncio.sleep(0)
