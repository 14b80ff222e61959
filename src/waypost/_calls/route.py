"""The retry throttle and hedge delay that all of a process's calls to one service share.

Threads update these statistics without a lock, because a lost update only makes them slightly less
accurate.

Source: Dean and Barroso, The Tail at Scale (CACM 56, 2013).
"""

import socket
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from waypost._balance import Outcome
from waypost._balance.throttle import RetryThrottle
from waypost._calls import any_loop
from waypost._calls.hedge_timer import HedgeTimer
from waypost._calls.tls import TlsPicker
from waypost._client.service import LiveService, StartedCall
from waypost._client.thread import client_loop_of
from waypost.errors import WaypostError
from waypost.model import InstanceId

REPORT_PAUSE_S: Final = 0.25
"""The shortest time between two reports of overdue attempts, which limits the load on the node."""
_REPORT_PAUSE_SHARE: Final = 0.25
"""The pause after a report, as a share of the attempt's wait, so that a long stall costs little."""
REPORTS_WAIT_S: Final = 0.05
"""How long a retry waits for the reports of other consumers.

The time allows for a round trip to a busy node, and is short compared with an overdue attempt.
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
        self.ages_s = monotonic() + 1
        """The time after which the next call must call ``age``."""
        self.throttle = RetryThrottle(monotonic())
        self.reports: Mapping[InstanceId, float] | None = None
        """The node's response to the latest report of an overdue attempt, once it has arrived."""
        self.reported_s = -inf
        """The time at which that report was sent."""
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
            self.service.learn(started, outcome, waited_ns)

    def note_time(self, elapsed_s: float) -> None:
        self.slowest_s = max(self.slowest_s, elapsed_s)
        self.hedge_s = max(HEDGE_S_MIN, 2 * self.slowest_s)

    def report_overdue(self, instance_id: InstanceId, waited_s: float) -> None:
        """Report an overdue attempt to the node, unless another has just been reported."""
        now_s = monotonic()
        if now_s - self.reported_s >= max(REPORT_PAUSE_S, waited_s * _REPORT_PAUSE_SHARE):
            self.reports, self.reported_s = None, now_s
            if not self.send_report(instance_id, partial(setattr, self, "reports")):
                self.reports = {}

    def send_report(
        self, instance_id: InstanceId, on_response: Callable[[dict[InstanceId, float]], None]
    ) -> bool:
        """Start an ``OVERDUE`` request. Return False if there is no node to send it to."""
        traffic, name = self.service.traffic, self.service.name
        if traffic is None or self.service.is_marked:
            return False
        return traffic.report_overdue(name, instance_id, on_response)
