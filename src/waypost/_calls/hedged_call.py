"""The rules for hedging, which blocking and asyncio calls share.

A hedged call is a race between two sides: the original request and the hedge. Each side makes its
own retries, within the limits of the call.

Invariants:

- An attempt is never interrupted because it is slow, only because the other side has won.
- A hedge's error never wins over an open attempt on an instance that is believed to work.
- A call has at most one hedge.

Sources: Dean and Barroso, The Tail at Scale (CACM 56, 2013), and gRFC A6.
"""

from math import inf
from time import monotonic, monotonic_ns
from typing import Final, TypeVar

from waypost._balance import Outcome, TrackedEndpoint
from waypost._balance.outcome import outcome_of_status
from waypost._calls.call import REPORTS_POLL_S, BalancedCall
from waypost._calls.route import HEDGE_S_MIN
from waypost._client.service import StartedCall

LOOK_S: Final = 0.25
"""How often a slow call checks the state of its instance and the retry throttle.

The interval is short compared with the time that the registry needs to notice a hung instance.
"""
READ_SHARE: Final = 0.5
"""The share of its total time limit after which a read is hedged at the latest."""
_WRITE_SHARE: Final = 0.8
"""The share of its total time limit after which a write is hedged as a last resort.

The first attempt of a hedged write could still be applied later and overwrite a newer write, so the
hedge waits until the call is about to fail.
"""
_CLEARLY_SLOWER: Final = 2
"""The factor by which two response times must differ to be more than normal variation."""
_R = TypeVar("_R")


class HedgedCall(BalancedCall[_R]):
    """Decides when a call is hedged, which side wins, and whether the loser is to blame."""

    waits_since_s = 0.0
    """When the original side began its current attempt, or last received part of a response."""
    total_s = inf
    """A time limit for the whole call that the client library enforces by itself."""
    _own: StartedCall
    """The current attempt of the original side."""
    _winner_ns = 0
    """The response time of the hedge's last attempt."""
    _winner: TrackedEndpoint

    def first_look_s(self) -> float:
        """Return the time before which ``look`` has no effect."""
        hedge_s = self.router.hedge_s
        wait_s = hedge_s if hedge_s and hedge_s < HEDGE_S_MIN else HEDGE_S_MIN
        if self.ends_s < inf or self.total_s < inf:
            return min(self._began_s + wait_s, self._last_resort_s())
        return self._began_s + wait_s

    def look(self) -> TrackedEndpoint | float:
        """Return the instance for a hedge if one is due, or else the time to look again."""
        now_s = monotonic()
        delay_s = self.router.hedge_s or (self.route.hedge_s if self.is_read else inf)
        due_s = min(self.waits_since_s + delay_s, self._last_resort_s())
        if now_s < due_s and not self._is_given_up():
            return min(due_s, now_s + LOOK_S)
        self.note_failure(self._own, "overdue", has_ended=False)
        self.awaits_reports = False
        hedge = self.another("failed_after_sending", is_timeout=True)
        return hedge or now_s + (REPORTS_POLL_S if self.awaits_reports else LOOK_S)

    def _last_resort_s(self) -> float:
        total_s = min(self.ends_s - self._began_s, self.total_s)
        return self._began_s + total_s * (READ_SHARE if self.is_read else _WRITE_SHARE)

    def _is_given_up(self) -> bool:
        """Return True if there is evidence that the original side's instance does not work."""
        endpoint, pool = self._own.endpoint, self.route.service.pool
        if endpoint in pool.endpoints:
            return endpoint.is_out and endpoint.returns_ns > monotonic_ns()
        record = endpoint.record
        if record.suspect or record.health == "critical":
            return True
        # A drained instance is expected to finish its calls, even after it has been removed.
        return pool.find(endpoint.id) is not endpoint and record.health != "draining"

    def _outcome(self, result: _R | BaseException) -> Outcome:
        if not isinstance(result, BaseException):
            return outcome_of_status(getattr(result, self.status_field, 200))
        if isinstance(result, Exception) and self.is_response(result):
            return self.classify(result)
        return "failed_after_sending"

    def is_conclusive(self, result: _R | BaseException) -> bool:
        """Return True if the other side is not expected to get a better result.

        The two sides of a write can cause each other's client errors, such as a 409 for an
        idempotency key that is in use.
        """
        outcome = self._outcome(result)
        return outcome == "success" or (outcome == "client_error" and self.is_read)

    def hedge_wins(self, result: _R | BaseException) -> bool:
        """Return True if the hedge's result justifies interrupting the original side."""
        return self._outcome(result) == "success" or (
            self.is_conclusive(result) and self._is_given_up()
        )

    def note_hedge_response(self, started: StartedCall) -> None:
        self._winner, self._winner_ns = started.endpoint, monotonic_ns() - started.began_ns

    def end_lost(self, started: StartedCall) -> None:
        """End an attempt that was interrupted because the call no longer needs it.

        The wait counts against the instance only if the hedge showed that the request itself is not
        slow. A hung instance is therefore ejected, but an instance that serves a slow page is not.
        """
        expected_ns = 0.0
        if started is self._own and self._winner_ns:
            waited_ns = monotonic_ns() - started.began_ns
            expected_ns = max(
                waited_ns / _CLEARLY_SLOWER, self._winner.typical_ns * _CLEARLY_SLOWER
            )
        if self._winner_ns < expected_ns:
            self.end(started, None, error="abandoned")
        else:
            self.note_interrupted(started)
            self.release(started, "abandoned")
