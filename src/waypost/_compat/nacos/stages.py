"""Process the data of all Nacos gRPC connections in batches, one stage at a time.

The stages are parsing, handling and sending. Running one stage for many connections in a row keeps
that stage's code in the CPU cache, whereas a system call after every request would evict the code.
Under load, batching saves about a third of the CPU time.
"""

import asyncio
from collections import deque
from functools import partial
from typing import Final, Protocol

from waypost._server.runtime.scheduler import Priority, scheduler

_BATCH_SIZE: Final = 64
"""The number of socket reads to process before the responses are sent.

With a larger batch, the first request in the batch would wait longer for its response.
"""
CHUNK_BYTES: Final = 16 << 10
"""The number of bytes to parse in one step. They hold about a hundred small requests."""


class Connection(Protocol):
    """The stages of one connection. They never raise: an error closes only that connection."""

    def parse(self, data: bytes) -> None:
        """Turn received bytes into HTTP/2 events."""

    def handle_events(self) -> None:
        """Handle the events that have been parsed."""

    def serialize(self) -> bytes: ...

    def write(self, data: bytes) -> None:
        """Write bytes to the socket."""


class Stages:
    """Queues the connections' input and output, and runs the stages.

    Input is queued by *account*, which stands for the client's identity or address. The scheduler
    lets the accounts take turns, so that one client cannot delay the others.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._scheduler = scheduler()
        self._received: dict[str, deque[tuple[Connection, bytes]]] = {}
        """The chunks that wait to be parsed, by account."""
        self._sending: dict[Connection, None] = {}
        """The connections that may have output. The dict serves as an ordered set."""

    def receive(self, connection: Connection, account: str, data: bytes) -> None:
        """Queue a chunk of at most ``CHUNK_BYTES`` to be parsed and handled."""
        if account not in self._received:
            self._received[account] = deque()
            self._defer(account)
        self._received[account].append((connection, data))

    def _defer(self, account: str) -> None:
        self._scheduler.defer(partial(self._handle_some, account), Priority.URGENT, account)

    def send(self, connection: Connection) -> None:
        """Make sure that a connection's pending output is sent soon."""
        if not self._sending:
            self._loop.call_soon(self._send_all)
        self._sending[connection] = None

    def _handle_some(self, account: str) -> None:
        """Process an account's chunks in batches, until none remain or the time slice is over."""
        received = self._received[account]
        while received:
            batch = list[tuple[Connection, bytes]]()
            size = 0
            while received and len(batch) < _BATCH_SIZE and size < CHUNK_BYTES:
                connection, data = received.popleft()
                batch.append((connection, data))
                size += len(data)

            for connection, data in batch:
                connection.parse(data)
            for connection, _ in batch:
                connection.handle_events()
            self._send_all()

            if received and not self._scheduler.has_time():
                self._defer(account)
                return
        del self._received[account]

    def _send_all(self) -> None:
        sending = self._sending
        self._sending = {}
        outputs = [(connection, connection.serialize()) for connection in sending]
        for connection, data in outputs:
            connection.write(data)
