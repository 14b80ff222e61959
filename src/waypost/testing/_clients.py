"""Waits for the clients of a test registry, so that a test does not depend on real time."""

import asyncio
from collections.abc import Container, Iterator
from typing import Final

from waypost._server.api.native.connection import NativeConnection
from waypost._server.api.native.server import NativeServer

RESPONSE_TIMEOUT_S: Final = 0.5
"""How long a client may take to respond, in real time, before it is considered hung.

Local clients respond within milliseconds, so this leaves a wide margin for a busy machine.
"""
_BUSY_POLLS: Final = 50
"""The number of event loop iterations to busy-poll for a client's response.

Most clients respond within this many iterations. After that, there is a sleep between polls.
"""


class ResponsiveClients:
    """The connected clients, except those that the test has cut off and those that are hung.

    A client counts as hung once it has not answered a ping in time, and until ``forget_hung``.
    """

    def __init__(self, native: NativeServer, cut_off: Container[NativeConnection]) -> None:
        """Follow the clients of a server. The caller keeps ``cut_off`` up to date."""
        self._native = native
        self._cut_off = cut_off
        self._hung: set[NativeConnection] = set()
        self._latest_ping = 0
        """The number of the latest ping, which clients echo."""

    def forget_hung(self) -> None:
        """Give the hung clients another chance, at the start of a new operation."""
        self._hung.clear()

    async def ping_all(self) -> None:
        """Ping every client and wait for the responses. Mark clients that time out as hung."""
        self._latest_ping += 1
        ping = self._latest_ping
        pinged: set[NativeConnection] = set()
        polls = 0
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RESPONSE_TIMEOUT_S

        while silent := self._without_echo(ping):
            if loop.time() > deadline:
                self._hung.update(silent)
                return

            for connection in silent:
                if connection not in pinged and connection.handler.is_handshake_done:
                    pinged.add(connection)
                    connection.ping(ping)
            await _pause(polls)
            polls += 1

    async def wait_until_applied(self) -> None:
        """Wait until every client has confirmed the changes sent to its watches, or time is up."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RESPONSE_TIMEOUT_S
        polls = 0
        while self._poll_unconfirmed():
            if loop.time() > deadline:
                return
            await _pause(polls)
            polls += 1

    def _without_echo(self, ping: int) -> list[NativeConnection]:
        return [client for client in self._connections() if client.echoed < ping]

    def _poll_unconfirmed(self) -> list[NativeConnection]:
        """Poll every client, and return those that have yet to confirm a change."""
        return [client for client in self._connections() if not client.handler.poll_confirmations()]

    def _connections(self) -> Iterator[NativeConnection]:
        for connection in self._native.connections:
            if connection not in self._cut_off and connection not in self._hung:
                yield connection


async def _pause(polls_so_far: int) -> None:
    """Let the event loop run between two polls."""
    await asyncio.sleep(0 if polls_so_far < _BUSY_POLLS else 0.001)
