"""One connection: a client by TCP, whose queries are answered as their answers come (RFC 7766).

Closed after ``IDLE_S`` of silence.  A client that does not read its answers is not read either,
and one that comes when ``CONNECTIONS_MAX`` are there, or no file is left for it, is sent away.
"""

import asyncio
import struct
from collections.abc import Callable
from typing import Any, Final, cast

from waypost._server.api.dns.message import HEADER
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.transport.fd_limits import Files

IDLE_S: Final = 30.0
CONNECTIONS_MAX: Final = 1_000
BATCH: Final = 64
_LENGTH: Final = struct.Struct("!H")


class DnsConnection(asyncio.Protocol):
    """One client by TCP."""

    def __init__(
        self,
        all_of_them: "set[DnsConnection]",
        answer: "Callable[[DnsConnection, bytes], None]",
        counts: DnsMetrics,
        files: Files,
    ) -> None:
        self._all = all_of_them
        self._files = files
        self._answer = answer
        self._counts = counts
        self._buffer = bytearray()
        self._is_discarding = False
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle
        self.peer: tuple[Any, ...] = ()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.peer = transport.get_extra_info("peername")
        if len(self._all) >= CONNECTIONS_MAX:
            self._transport.abort()
        elif not self._files.admit("dns"):
            self._transport.close()
        self._all.add(self)
        self._await_more()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._timer.cancel()
        self._all.discard(self)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._answer_all()

    def pause_writing(self) -> None:
        """The client does not read its answers: its queries wait."""
        self._is_discarding = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_discarding = False
        self._answer_all()

    def _answer_all(self) -> None:
        """Answer complete queries, a batch at a time, as long as the client reads the answers."""
        if self._transport.is_closing():
            return
        data = self._buffer
        at = count = 0
        while (
            count < BATCH and not self._is_discarding and (query := _query_at(data, at)) is not None
        ):
            if len(query) < HEADER.size:
                self._counts.ignored += 1
                self.abort()
                return
            at += _LENGTH.size + len(query)
            count += 1
            self._answer(self, query)
        del data[:at]
        if count:
            self._timer.cancel()
            self._await_more()
        if self._is_discarding or self._transport.is_closing():
            return
        if count == BATCH:
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._answer_all)
        else:
            self._transport.resume_reading()

    def send(self, reply: bytes) -> None:
        """Answer one of its queries."""
        if not self._transport.is_closing():
            self._counts.by_tcp.count(reply)
            self._transport.write(_LENGTH.pack(len(reply)) + reply)

    def abort(self) -> None:
        self._transport.abort()

    def _await_more(self) -> None:
        # A client that neither asks nor reads costs no more than this.
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self.abort)


def _query_at(data: bytearray, at: int) -> bytes | None:
    """The query at that place, or None if it is not complete."""
    if len(data) - at < _LENGTH.size:
        return None
    (length,) = _LENGTH.unpack_from(data, at)
    begin = at + _LENGTH.size
    return bytes(data[begin : begin + length]) if len(data) >= begin + length else None
