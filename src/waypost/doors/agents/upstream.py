"""HTTP/1.1 connections to replicas, which can tell whether a lost request had been received.

A process that is killed leaves requests unread in its sockets, and a client cannot tell those from
the ones that it had begun to work on.  So a request that must not run twice is sent with ``Expect:
100-continue`` (RFC 9110, 10.1.1), and its body follows only once the replica asks for it.  No
client library for asyncio tells how far that has come, so this uses h11 directly.
"""

import asyncio
import socket
from typing import Final

import h11

from waypost.health_checks import Check
from waypost.probes.probe import TlsContexts, where
from waypost.transport.dialer import Dialer

CONNECT_S: Final = 2.0
CONTINUE_S: Final = 1.0
"""How long to wait for a server of which it is not known whether it ever asks for a body."""
IDLE_S: Final = 1.5
"""Shorter than servers keep a connection: gunicorn 2 s, uvicorn and Node 5 s."""
_READ_BYTES: Final = 65_536
_REMEMBERED_MAX: Final = 16_384
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_USER_TIMEOUT": 20_000}
"""A call may take any time, so only the kernel notices a machine that is lost during it."""

Place = tuple[str, str, bool, str]
"""All that decides where a connection leads, and whether it may be opened."""


class UpstreamConnection:
    """One connection.  Its methods raise ``OSError`` when it is lost."""

    def __init__(
        self, place: Place, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.place = place
        self.is_reused = False
        self.has_sent = False
        """Whether the replica may have the whole of the present request."""
        self.continues: bool | None = None
        """Whether the replica asks for bodies; None if that is not known."""
        self._reader, self._writer = reader, writer
        self._http = h11.Connection(h11.CLIENT)

    async def request(
        self, method: str, target: str, headers: dict[str, str], body: bytes, *, asks_first: bool
    ) -> tuple[int, dict[str, str]]:
        """Send a request, and return the status and the headers of its answer."""
        fields = [(name.encode(), value.encode("latin-1")) for name, value in headers.items()]
        if body or method == "POST":
            fields.append((b"content-length", b"%d" % len(body)))
        asks_first = asks_first and bool(body) and self.continues is not False
        if asks_first:
            fields.append((b"expect", b"100-continue"))
        head = self._http.send(h11.Request(method=method, target=target, headers=fields))
        event = None
        if asks_first:
            self._write(head)
            head, event = b"", await self._wait_for_continue()
        if not isinstance(event, h11.Response):
            self._write(
                head + self._http.send(h11.Data(body)) + self._http.send(h11.EndOfMessage())
            )
            self.has_sent = True
        while not isinstance(event, h11.Response):
            event = await self._next()
        return event.status_code, {k.decode(): v.decode("latin-1") for k, v in event.headers}

    async def _wait_for_continue(self) -> object:
        try:
            async with asyncio.timeout(None if self.continues else CONTINUE_S):
                event = await self._next()
        except TimeoutError:
            self.continues = False  # until it does ask, however late
            return None
        if isinstance(event, h11.Response) and event.status_code == 417:
            self.continues = False
        return event

    async def read(self) -> bytes:
        """The next part of the answer's body; empty at its end."""
        event = await self._next()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    def begin_again(self) -> bool:
        """Get ready for another request, and tell whether there can be one."""
        if {self._http.our_state, self._http.their_state} != {h11.DONE}:
            return False
        self._http.start_next_cycle()
        self.is_reused, self.has_sent = True, False
        return not self._http.trailing_data[0]

    def close(self) -> None:
        self._reader.set_exception(ConnectionAbortedError("it is no longer listed"))
        self._writer.transport.abort()

    def _write(self, data: bytes) -> None:
        if self._reader.at_eof() or self._writer.is_closing():
            raise ConnectionResetError
        self._writer.write(data)

    async def _next(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(await self._reader.read(_READ_BYTES))
        except h11.RemoteProtocolError as error:
            raise ConnectionResetError from error
        if isinstance(event, h11.InformationalResponse) and event.status_code == 100:
            self.continues = True
        return event


class UpstreamPool:
    """Opens connections under the rules for health checks, and keeps them for the next call."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._contexts = TlsContexts()
        self._idle: dict[Place, dict[UpstreamConnection, asyncio.TimerHandle]] = {}
        self._continues: dict[Place, bool] = {}
        self._is_closed = False

    async def take(self, check: Check, *, is_new: bool = False) -> UpstreamConnection:
        """A connection to the target of a check.  Raises ``OSError`` or ``NotDialled``."""
        place = check.target, check.registered_from, check.tls_skip_verify, check.tls_server_name
        if place in self._idle and not is_new:
            connection = next(reversed(self._idle[place]))
            self._remove(connection)
        else:
            connection = UpstreamConnection(place, *await self._open(check))
        connection.continues = self._continues.get(place)
        return connection

    def give_back(self, connection: UpstreamConnection) -> None:
        """Keep it if its answer was read to the end, or else close it."""
        if len(self._continues) >= _REMEMBERED_MAX:
            self._continues.clear()
        if connection.continues is not None:
            self._continues[connection.place] = connection.continues
        if self._is_closed or not connection.begin_again():
            connection.close()
            return
        timer = asyncio.get_running_loop().call_later(IDLE_S, self._drop, connection)
        self._idle.setdefault(connection.place, {})[connection] = timer

    def close(self) -> None:
        self._is_closed = True
        for connection in [each for idle in self._idle.values() for each in idle]:
            self._drop(connection)

    async def _open(self, check: Check) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, port, is_tls = where(check)
        context = await self._contexts.of(check) if is_tls else None
        name = (check.tls_server_name or host) if is_tls else None
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await self._dialer.dial(
                host,
                check.registered_from,
                lambda to: asyncio.open_connection(to, port, ssl=context, server_hostname=name),
            )
        if not writer.is_closing():
            opened = writer.get_extra_info("socket")
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                if hasattr(socket, option):
                    opened.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        return reader, writer

    def _remove(self, connection: UpstreamConnection) -> None:
        self._idle[connection.place].pop(connection).cancel()
        if not self._idle[connection.place]:
            del self._idle[connection.place]

    def _drop(self, connection: UpstreamConnection) -> None:
        self._remove(connection)
        connection.close()
