"""A process of Waypost clients: ``clients.py CONNECTION_STRING FIRST COUNT STEP``.

The measured build runs this file as a script, so the file imports nothing from the benchmarks.
"""

import asyncio
import contextlib
import gc
import logging
import os
import socket
import sys
import time
import traceback
from typing import Any
from unittest import mock

import uvloop

import waypost
from waypost._base.os.client_thread import client_loop_of
from waypost._client.core import open_core
from waypost._client.link import channel
from waypost._client.link.connection import NodeConnection, open_connection
from waypost._client.registry import core_of
from waypost._client.settings.options import connect_options

STARTING_MAX = 20
"""The number of clients that connect at the same time."""
TIMEOUT_S = 60.0
"""The time limit for a request. The clients and the nodes compete for the same cores."""
LAG_S_MAX = 0.1
"""The duration of a loop iteration above which no client starts, so that none misses a ping."""
BUSY_WAIT_S = 1.0
"""The wait after such an iteration. It is short, because a waiting client's lease runs on."""
INSTANCES_PER_SERVICE = 10
SHOWN_MAX = 20
"""The number of removals whose reason is printed."""


async def _wait_for_spare_time() -> None:
    """Wait until the event loop keeps up with the clients that are already connected."""
    while True:
        began = time.monotonic()
        await asyncio.sleep(0)
        if time.monotonic() - began < LAG_S_MAX:
            return
        await asyncio.sleep(BUSY_WAIT_S)


_handshakes = asyncio.Semaphore(STARTING_MAX)


async def _open_in_turn(*arguments: Any) -> NodeConnection:
    """Open a connection, but let the connected clients of this process go first.

    Real clients have their own processes. Here, a thousand simultaneous handshakes would stall the
    event loop for so long that the other clients would miss their heartbeats.
    """
    async with _handshakes:
        await _wait_for_spare_time()
        return await open_connection(*arguments)


class Fleet:
    """The clients with the given numbers. Each public method is a command."""

    def __init__(self, address: str, numbers: range) -> None:
        self._address, self._numbers = address, numbers
        self._stack = contextlib.AsyncExitStack()
        self._watches: list[waypost.Watch] = []
        self._writer: waypost.Registry | None = None
        self._port = 9  # Nothing listens on the discard port.
        self._changes = self._removed = 0
        self._detects_pauses = True
        self._counting: asyncio.Task[None]

    async def _client(self) -> waypost.Registry:
        connecting = waypost.connect(self._address, cache_dir=None, timeout=TIMEOUT_S)
        client = await self._stack.enter_async_context(connecting)
        if not self._detects_pauses:
            core_of(client).pauses.close()
        return client

    async def _register(self, client: waypost.Registry, service: str, n: int, ttl: int) -> None:
        await client.register(
            service,
            id=f"i-{n}",
            host="127.0.0.1",
            port=self._port,
            ttl=ttl,
            tags=["a", "b"],
            meta={"v": "1"},
        )

    async def listen(self) -> None:
        """Give the instances an open port, which shows a node that a slow provider is alive."""
        listener = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)

        def accept() -> None:
            listener.accept()[0].close()

        asyncio.get_running_loop().add_reader(listener, accept)
        self._port = listener.getsockname()[1]

    async def connect(self) -> None:
        """Start the clients. Each registers an instance, and watches a service that all share."""
        numbers = iter(self._numbers)

        async def start_some() -> None:
            for number in numbers:
                await _wait_for_spare_time()
                client = await self._client()
                self._watches.append(watch := client.watch("orders"))
                await self._register(client, f"s{number // INSTANCES_PER_SERVICE}", number, 10)
                await watch.ready()

        await asyncio.gather(*(start_some() for _ in range(STARTING_MAX)))

    async def change(self) -> None:
        """Add an instance to the shared service, and wait until every client has the change."""
        self._writer = self._writer or await self._client()
        self._changes += 1
        await self._register(self._writer, "orders", self._changes, 0)
        for watch in self._watches:
            await anext(watch)

    async def pace(self) -> None:
        """Let the clients reconnect in turns, and keep them from detecting pauses.

        Each client would take one slow iteration of the shared event loop for a pause of its own
        process. Their checks would then slow down the loop even more.
        """
        self._detects_pauses = False
        setattr(channel, "open_connection", _open_in_turn)  # noqa: B010

    async def pin(self) -> None:
        """Keep all clients on the node to which they first connect."""
        setattr(channel.Channel, "leave", lambda _: None)  # noqa: B010

    async def observe(self) -> None:
        """Start counting the instances that are removed from any service."""
        watch = (await self._client()).watch()
        await watch.ready()

        async def count() -> None:
            async for change in watch:
                if change.kind == "down":
                    self._removed += 1
                    if self._removed <= SHOWN_MAX:
                        print(f"Removed: {change.record.why}", file=sys.stderr, flush=True)

        self._counting = asyncio.create_task(count())

    async def removed(self) -> int:
        assert not self._counting.done(), "The watch for removals has ended."
        return self._removed


async def serve(address: str, numbers: range) -> None:
    fleet = Fleet(address, numbers)
    print("ready", flush=True)
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        print(await getattr(fleet, command)(), flush=True)


if __name__ == "__main__":
    logging.getLogger("waypost").setLevel(logging.CRITICAL)  # Lost connections are expected.
    gc.disable()  # Collections would pause a process with thousands of clients for seconds.
    # Start the clients on the client thread. From another thread, each of them would wait twice for
    # an iteration of that busy loop, and only one could start at a time.
    # Real clients have their own machines. Here, uvloop leaves more of the cores to the nodes.
    with mock.patch.object(asyncio, "SelectorEventLoop", return_value=uvloop.new_event_loop()):
        _first = open_core(connect_options("static:none=127.0.0.1:1"))
    try:
        client_loop_of(_first).wait(serve(sys.argv[1], range(*map(int, sys.argv[2:]))))
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    os._exit(1)  # Closing thousands of clients would take minutes.
