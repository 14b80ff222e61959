"""The state that all of a process's calls to one service share.

Threads update it without a lock, because a lost update affects only one call.
"""

import socket
from collections import deque
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from waypost._balance.budget import RetryBudget
from waypost._balance.outcome import Outcome
from waypost._balance.retries import Wait
from waypost._calls import any_loop
from waypost._calls.tls import TlsPicker
from waypost._client.consumer.service import LiveService, StartedCall
from waypost._os.client_thread import client_loop_of
from waypost.errors import WaypostError

LOOKUP_LASTS_S: Final = 5.0
"""How long to cache a failed service lookup.

Without caching, every call to an unknown name would block on a new lookup.
"""


def is_machine(host: str) -> bool:
    """Return True if the system resolver can resolve the host. This function blocks."""
    try:
        return bool(socket.getaddrinfo(host, None))
    except OSError:
        return False


class Route:
    """A service, with the result of its lookup and the limits on its retries and waits."""

    def __init__(self, service: LiveService) -> None:
        self.service = service
        self.has_had_instances = False
        self.tls_picker = TlsPicker()
        self.is_host = False
        """Whether the service name also resolves as a host name in DNS.

        The DNS lookup is done only if the service has no instances.
        """
        self.error: WaypostError | None = None
        """The error that prevented loading the service, if any."""
        self.looks_again_s = 0.0
        self.budget = RetryBudget(monotonic())
        self.first_wait_s = inf
        """The start of the first wait for an instance since a call has succeeded."""
        self.ended: deque[tuple[StartedCall, Outcome | None, int | None]] = deque()
        """Attempts whose bodies have ended, with their outcomes and times. See ``OpenBody``."""

    def look(self, host: str) -> None:
        """Block until the service's instances are loaded.

        If the service has no instances, also check whether ``host`` resolves in DNS.
        """
        try:
            client_loop_of(self.service).wait(self.service.ready())
        except WaypostError as error:
            self.error = error

        if host and not self.service.records:
            self.is_host = is_machine(host)
        self.looks_again_s = float("inf") if self.is_host else monotonic() + LOOKUP_LASTS_S

    async def catch_up(self, time_left_s: float = 0.0) -> None:
        """Wait for ``LiveService.catch_up``, on asyncio or on Trio."""
        if any_loop.asyncio_loop() is not None:
            await self.service.catch_up(time_left_s)
        else:
            await any_loop.to_thread(partial(self.service.catch_up_blocking, time_left_s))

    async def pause(self, wait: Wait) -> None:
        """Carry out a call's decision to wait, on asyncio or on Trio."""
        if wait.subject == "registry":
            await self.catch_up(wait.seconds)
        else:
            await any_loop.sleep(wait.seconds)

    def record_ended(self) -> None:
        """Pass the outcomes in ``ended`` to the pool."""
        while self.ended:
            try:
                started, outcome, waited_ns = self.ended.popleft()
            except IndexError:  # Another thread has taken the last entry.
                return
            self.service.learn(started, outcome, waited_ns)
