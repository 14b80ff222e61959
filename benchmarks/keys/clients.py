"""A process of Waypost clients that use only the public API: ``clients.py ADDRESS NUMBER``.

``etcd_clients`` has the same commands for etcd.
"""

import asyncio
import contextlib
import fcntl
import os
import sys
import time
from collections.abc import AsyncIterator

import waypost


def _value(version: int) -> bytes:
    return b"%0100d" % version


class Commands:
    """Each public method is a command, whose arguments are the other words of its line."""

    def __init__(self, address: str, number: int, stack: contextlib.AsyncExitStack) -> None:
        self._address = address
        self._number = number
        self._stack = stack
        self._clients: list[waypost.Registry] = []
        self._watches: list[AsyncIterator[tuple[str, waypost.Key | None]]] = []

    async def connect(self, count: str) -> None:
        """Open connections until there are ``count``. Each client picks a random node."""
        while len(self._clients) < int(count):
            connecting = waypost.connect(self._address, cache_dir=None)
            client = await self._stack.enter_async_context(connecting)
            await client.key("bench/none")
            self._clients.append(client)

    async def lock(self, seconds: str, path: str) -> int:
        """Take and release the lock again and again, and return the number of turns."""
        until = time.monotonic() + float(seconds)
        turns = 0
        with open(path, "r+b") as file:
            while time.monotonic() < until:
                async with self._clients[0].lock("bench/lock") as lock:
                    _take_turn(file.fileno(), lock.token)
                turns += 1
        return turns

    async def put(self, seconds: str) -> int:
        """Let each client change its own key again and again, and return the number of puts."""
        until = time.monotonic() + float(seconds)
        puts = 0

        async def write(index: int, client: waypost.Registry) -> None:
            nonlocal puts
            name = f"bench/puts/{self._number}-{index}"
            while time.monotonic() < until:
                puts += 1
                await client.put_key(name, _value(puts))

        await asyncio.gather(*(write(*each) for each in enumerate(self._clients)))
        return puts

    async def fill(self, prefix: str, count: str) -> None:
        """Create this process's share of the keys in a prefix."""
        writers = enumerate(self._clients[: int(count)])
        await asyncio.gather(
            *(client.put_key(f"{prefix}{self._number}-{n}", _value(0)) for n, client in writers)
        )

    async def watch(self, prefix: str, count: str) -> None:
        """Let each client watch a prefix, and read its ``count`` existing keys."""
        self._watches = []
        for client in self._clients:
            changes = aiter(client.watch_keys(prefix))
            for _ in range(int(count)):
                await anext(changes)
            self._watches.append(changes)

    async def change(self, name: str, version: str) -> int:
        """Change a key in the first process, and return the number of watchers that saw it."""
        value = _value(int(version))
        if self._number == 0:
            await self._clients[0].put_key(name, value)

        for changes in self._watches:
            changed, key = await anext(changes)
            if changed != name or key is None or key.value != value:
                raise RuntimeError(f"A watcher received {changed!r} instead of the change.")
        return len(self._watches)


def _take_turn(descriptor: int, token: int) -> None:
    """Fail if another process is here too, or if one with a later token has been here."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise RuntimeError("Two processes hold the lock.") from None

    if token <= int.from_bytes(os.pread(descriptor, 8, 0)):
        raise RuntimeError("The token is not above that of the previous holder.")
    os.pwrite(descriptor, token.to_bytes(8), 0)
    fcntl.flock(descriptor, fcntl.LOCK_UN)


async def _serve(address: str, number: int) -> None:
    async with contextlib.AsyncExitStack() as stack:
        commands = Commands(address, number, stack)
        print("ready", flush=True)
        while words := (await asyncio.to_thread(sys.stdin.readline)).split():
            print(await getattr(commands, words[0])(*words[1:]) or 0, flush=True)


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1], int(sys.argv[2])))
