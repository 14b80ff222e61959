"""Resolve registered host names without letting slow lookups block the rest of the node.

``getaddrinfo`` cannot be canceled, and blocks a thread for many seconds if a name server does not
respond. The event loop's thread pool is small, is also needed to resolve peer names, and delays
shutdown until its threads finish. These lookups therefore run in their own daemon threads.
"""

import asyncio
import contextlib
import socket
from collections import deque
from ipaddress import ip_address
from threading import Thread
from typing import Final

CACHE_TTL_S: Final = 5.0
"""How long the result of a DNS lookup is cached, whether the lookup succeeded or failed.

The TTL is short so that DNS changes take effect quickly.
"""
THREADS_MAX: Final = 16
"""The maximum number of concurrent DNS lookups.

Each lookup blocks a thread, so this limits the number of threads when a name server is slow.
"""
_NAMES_MAX: Final = 4_096
"""The number of cached names at which the cache is cleared. The limit bounds memory use."""


class _LookUp:
    """A DNS lookup for one host name, with its result and the tasks that are waiting for it."""

    def __init__(self) -> None:
        self.waiting: set[asyncio.Future[None]] = set()
        self.result: tuple[str, ...] | OSError | UnicodeError = ()
        self.until_s = 0.0
        """The time at which the result expires, or 0 while the lookup is pending."""


class HostNames:
    """A caching resolver that shares one lookup among concurrent requests for the same name."""

    def __init__(self) -> None:
        self._look_ups: dict[str, _LookUp] = {}
        self._queue: deque[str] = deque()
        self._threads = 0

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the IP addresses of a host. Errors from ``getaddrinfo`` are propagated."""
        if _is_literal(host):
            return (host,)
        loop = asyncio.get_running_loop()
        look_up = self._look_ups.get(host)
        if look_up is None or 0 < look_up.until_s <= loop.time():
            look_up = self._look_ups[host] = _LookUp()
            self._queue.append(host)
        if not look_up.until_s:
            completed = loop.create_future()
            look_up.waiting.add(completed)
            self._start_threads(loop)
            try:
                await completed
            finally:
                look_up.waiting.discard(completed)
        if isinstance(look_up.result, Exception):
            raise look_up.result.with_traceback(None)
        return look_up.result

    def _start_threads(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._queue and self._threads < THREADS_MAX:
            host = self._queue.popleft()
            # Every task that was waiting for this name has timed out, so skip the lookup.
            if not self._look_ups[host].waiting:
                del self._look_ups[host]
                continue
            self._threads += 1
            Thread(target=self._look_up, args=(loop, host), name="look-up", daemon=True).start()

    def _look_up(self, loop: asyncio.AbstractEventLoop, host: str) -> None:
        result: tuple[str, ...] | OSError | UnicodeError
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            result = tuple(dict.fromkeys(str(each[4][0]) for each in found))
        except (OSError, UnicodeError) as error:
            result = error
        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            loop.call_soon_threadsafe(self._completed, loop, host, result)

    def _completed(
        self,
        loop: asyncio.AbstractEventLoop,
        host: str,
        result: tuple[str, ...] | OSError | UnicodeError,
    ) -> None:
        self._threads -= 1
        if len(self._look_ups) >= _NAMES_MAX:
            pending = {name: each for name, each in self._look_ups.items() if not each.until_s}
            self._look_ups = pending
        look_up = self._look_ups[host]
        look_up.result = result
        look_up.until_s = loop.time() + CACHE_TTL_S
        for each in look_up.waiting:
            if not each.done():
                each.set_result(None)
        self._start_threads(loop)


def _is_literal(host: str) -> bool:
    if not host[:1].isdigit() and ":" not in host:
        return False
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
