"""The retry budget and hedge delay that all of a process's calls to one service share.

Threads update these statistics without a lock, because a lost update only makes them slightly less
accurate.

Sources: Finagle's ``RetryBudget``, and Dean and Barroso, The Tail at Scale (CACM 56, 2013).
"""

import socket
from time import monotonic
from typing import Final

from waypost._client.service import LiveService
from waypost._client.thread import client_loop_of
from waypost.errors import WaypostError
from waypost.integrations._outbound.hedge_timer import HedgeTimer

RETRY_SHARE: Final = 0.2
"""The allowed ratio of retries to recent calls. This is Finagle's default."""
RETRIES_SPARE: Final = 30
"""The retries allowed on top of ``RETRY_SHARE``, so that a client with few calls can retry too."""
_DECAY_PER_S: Final = 0.9
"""The per-second decay of the counters, which makes the budget cover about ten seconds."""
HEDGE_S_MIN: Final = 1.0
"""The minimum automatic hedge delay, so that ordinary pauses do not cause duplicate requests."""
_LOOKUP_LASTS_S: Final = 5.0
"""How long a failed lookup is cached, so that calls to an unknown name do not all block on it."""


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
        self.is_host = False
        """Whether the name resolves in DNS. This is checked only if the service has no instances.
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
        self.timer: HedgeTimer | None = None
        """The hedge timer of the event loop that made the latest call."""

    def look(self, host: str) -> None:
        """Block until the service is loaded, and look up ``host`` in DNS if it has no instances."""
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
        # Decay this by a fixed step instead of by elapsed time. Otherwise, a slow service that is
        # rarely called would appear fast after each idle period, and every call would be hedged.
        self.slowest_s *= 0.99
        self.note_time(0)
        self.ages_s = now_s + 1

    def note_time(self, elapsed_s: float) -> None:
        self.slowest_s = max(self.slowest_s, elapsed_s)
        self.hedge_s = max(HEDGE_S_MIN, 2 * self.slowest_s)

    def take_retry(self) -> bool:
        """Consume one retry and return True, or return False if the budget is exhausted.

        Without a budget, retries would triple the load on an overloaded service.
        """
        is_allowed = self._retries + 1 <= RETRY_SHARE * self.calls + RETRIES_SPARE
        self._retries += is_allowed
        return is_allowed
