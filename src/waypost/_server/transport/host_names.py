"""Looks up the names that providers advertise, which may be wrong in any number.

``getaddrinfo`` blocks a thread for many seconds if a name server does not answer, and cannot be
cancelled.  The event loop has few threads for it, which it also needs to reach peers by name, and
waits for them when it ends.  These look-ups therefore have threads of their own, which never keep
the process alive.
"""

import asyncio
import contextlib
import socket
from collections import deque
from ipaddress import ip_address
from threading import Thread
from typing import Final

CACHE_TTL_S: Final = 5.0
"""For how long an answer is used again, and also that there was none."""
THREADS_MAX: Final = 16
_NAMES_MAX: Final = 4_096


class _LookUp:
    """One name: the tasks that wait for it, and then its answer."""

    def __init__(self) -> None:
        self.waiting: set[asyncio.Future[None]] = set()
        self.result: tuple[str, ...] | OSError | UnicodeError = ()
        self.until_s = 0.0
        """Until when the answer holds; 0 while there is none."""


class HostNames:
    """The addresses of hosts, each name looked up once for everybody who waits for it."""

    def __init__(self) -> None:
        self._look_ups: dict[str, _LookUp] = {}
        self._queue: deque[str] = deque()
        self._threads = 0

    async def resolve(self, host: str) -> tuple[str, ...]:
        """The addresses of a host; raises what ``getaddrinfo`` raises."""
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
            if not self._look_ups[host].waiting:  # all have timed out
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
        with contextlib.suppress(RuntimeError):  # the event loop has ended meanwhile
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
