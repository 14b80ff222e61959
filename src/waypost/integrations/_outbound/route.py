"""What all calls of this process to one service share: the retry budget, and when to hedge.

Threads change these numbers without a lock.  A lost update only makes them a little less exact.

Sources: Finagle's ``RetryBudget``; Dean and Barroso, The Tail at Scale (CACM 56, 2013).
"""

import socket
from time import monotonic
from typing import Final

from waypost._client.service import LiveService
from waypost._client.thread import client_loop_of
from waypost.errors import WaypostError
from waypost.integrations._outbound.hedge_timer import HedgeTimer

RETRY_SHARE: Final = 0.2
RETRIES_SPARE: Final = 30
_DECAY_PER_S: Final = 0.9
"""So the budget is about the last ten seconds."""
HEDGE_S_MIN: Final = 1.0
_LOOKUP_LASTS_S: Final = 5.0


def is_machine(host: str) -> bool:
    """Whether the system's resolver knows a name.  This blocks."""
    try:
        return bool(socket.getaddrinfo(host, None))
    except OSError:
        return False


class Route:
    """The way to one service."""

    def __init__(self, service: LiveService) -> None:
        self.service = service
        self.has_had_instances = False
        self.is_host = False
        """Whether the system's resolver knows the name.  It is asked only without instances."""
        self.error: WaypostError | None = None
        """Why nothing is known of the service."""
        self.looks_again_s = 0.0
        self.calls = 0.0
        """The recent ones.  Whoever adds one after ``ages_s`` calls ``age`` first."""
        self.ages_s = monotonic() + 1
        self._retries = 0.0
        self.slowest_s = 0.0
        self.hedge_s = HEDGE_S_MIN
        """After how long an instance probably hangs: twice the slowest recent answer."""
        self.timer: HedgeTimer | None = None
        """That of the event loop which called last."""

    def look(self, host: str) -> None:
        """Wait for the registry, and ask the resolver about a ``host``, if any.  This blocks."""
        try:
            client_loop_of(self.service).wait(self.service.ready())
        except WaypostError as error:
            self.error = error
        if host and not self.service.records:
            self.is_host = is_machine(host)
        self.looks_again_s = float("inf") if self.is_host else monotonic() + _LOOKUP_LASTS_S

    def age(self, now_s: float) -> None:
        decay = _DECAY_PER_S ** (now_s - self.ages_s + 1)
        self.calls *= decay
        self._retries *= decay
        self.slowest_s *= 0.99  # only in seconds with calls, or a rare slow one is always hedged
        self.note_time(0)
        self.ages_s = now_s + 1

    def note_time(self, elapsed_s: float) -> None:
        self.slowest_s = max(self.slowest_s, elapsed_s)
        self.hedge_s = max(HEDGE_S_MIN, 2 * self.slowest_s)

    def take_retry(self) -> bool:
        """Whether the budget allows one more.  Without it, retries would triple an overload."""
        is_allowed = self._retries + 1 <= RETRY_SHARE * self.calls + RETRIES_SPARE
        self._retries += is_allowed
        return is_allowed
