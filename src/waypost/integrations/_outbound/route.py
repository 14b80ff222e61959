"""The retry budget and hedge delay that all of a process's calls to one service share.

Threads update these statistics without a lock, because a lost update only makes them slightly less
accurate.

Sources: Finagle's ``RetryBudget``, and Dean and Barroso, The Tail at Scale (CACM 56, 2013).
"""

import socket
from collections import deque
from functools import partial
from time import monotonic
from typing import Final

from waypost._balance import Outcome
from waypost._client.service import LiveService, StartedCall
from waypost._client.thread import client_loop_of
from waypost.errors import WaypostError
from waypost.integrations._outbound import any_loop
from waypost.integrations._outbound.hedge_timer import HedgeTimer
from waypost.integrations._outbound.tls import TlsPicker

RETRY_SHARE: Final = 0.2
"""The allowed ratio of retries to recent calls. This is Finagle's default."""
RETRIES_SPARE: Final = 30
"""The number of retries that are allowed in addition to the ``RETRY_SHARE`` ratio.

This allowance lets a client retry even if it has made only a few calls.
"""
_DECAY_PER_S: Final = 0.9
"""The factor by which the call and retry counters are multiplied every second.

With this factor, the retry budget reflects roughly the last ten seconds.
"""
HEDGE_S_MIN: Final = 1.0
"""The minimum time to wait before automatically sending a hedged (duplicate) request.

The minimum prevents brief pauses in a fast service from triggering duplicate requests.
"""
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
    """The state that all calls to one service share."""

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
        self.calls = 0.0
        """An exponentially decaying count of recent calls.

        If the time ``ages_s`` has passed, call ``age`` before incrementing the count.
        """
        self.ages_s = monotonic() + 1
        self._retries = 0.0
        self.slowest_s = 0.0
        self.hedge_s = HEDGE_S_MIN
        """The automatic hedge delay, which is twice the slowest recent response time."""
        self.ended: deque[tuple[StartedCall, Outcome | None, int | None]] = deque()
        """Attempts whose bodies have ended, with their outcomes and times. See ``OpenBody``."""
        self.timer: HedgeTimer | None = None
        """The hedge timer of the event loop that made the latest call."""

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

    def age(self, now_s: float) -> None:
        self.service.idle_s = 0.0
        decay = _DECAY_PER_S ** (now_s - self.ages_s + 1)
        self.calls *= decay
        self._retries *= decay
        # Decay the slowest response time by a fixed step instead of by elapsed time. Otherwise, a
        # slow service that is rarely called would appear fast after each idle period, and every
        # call would be hedged.
        self.slowest_s *= 0.99
        self.note_time(0)
        self.ages_s = now_s + 1

    def record_ended(self) -> None:
        """Pass the outcomes in ``ended`` to the pool."""
        while self.ended:
            try:
                started, outcome, waited_ns = self.ended.popleft()
            except IndexError:  # Another thread has taken the last entry.
                return
            started.endpoint.in_flight += 1  # ``learn`` expects a call that is still in flight.
            self.service.in_flight += 1
            self.service.learn(started, outcome, waited_ns)

    def note_time(self, elapsed_s: float) -> None:
        self.slowest_s = max(self.slowest_s, elapsed_s)
        self.hedge_s = max(HEDGE_S_MIN, 2 * self.slowest_s)

    def take_retry(self) -> bool:
        """Take one retry from the retry budget. Return False if the budget is exhausted.

        The budget prevents retries from multiplying the load on a service that is already
        overloaded.
        """
        is_allowed = self._retries + 1 <= RETRY_SHARE * self.calls + RETRIES_SPARE
        self._retries += is_allowed
        return is_allowed
