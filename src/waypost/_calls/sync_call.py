"""Runs the attempts of one call for a blocking client library.

The original request runs in the calling thread, and a hedge runs in a thread of its own. Neither
thread touches the other's connection. Instead, each splits its waits on the network into slices
with ``wait``, and checks between two slices whether a hedge is due or the race is lost. A fast call
therefore needs no timer and no thread, and the mechanism also works with gevent and after a fork.
"""

import threading
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from math import inf
from time import monotonic, sleep
from typing import Any, Final, TypeVar

import msgspec

from waypost._balance import TrackedEndpoint
from waypost._calls.call import REPORTS_POLL_S
from waypost._calls.hedged_call import LOOK_S, HedgedCall
from waypost._client.service import StartedCall
from waypost._protocol.call_target import MISDIRECTED

SENT_AT_ONCE_BYTES: Final = 16_384
"""The maximum amount of data that is assumed to fit in a socket's send buffer.

Sending this much data does not block.
"""
_SLICE_S_MIN: Final = 0.002
"""The shortest slice of a wait, which keeps a waiting thread from spinning."""
_SLICE_SHARE: Final = 0.05
"""The length of a slice during a race, as a share of the time that the call has taken so far.

The original side notices at the end of a slice that the hedge has won, so the share limits the
added latency.
"""
_R = TypeVar("_R")
_T = TypeVar("_T")


class LostRace(BaseException):
    """Interrupts an attempt whose result is no longer needed.

    Like ``KeyboardInterrupt``, this is not an ``Exception``, so client libraries clean up and let
    it pass. httpcore also keeps the other streams of an HTTP/2 connection open.
    """


class Side(msgspec.Struct, frozen=True):
    """The original request or the hedge of a call that may be hedged."""

    call: "SyncCall[Any]"
    is_hedge: bool


current_side: Final[ContextVar[Side | None]] = ContextVar("waypost_side", default=None)


def wait(
    operation: Callable[[Any, float | None], _T],
    argument: Any,
    timeout_s: float | None,
    timeout_error: type[Exception],
) -> _T:
    """Call ``operation(argument, timeout_s)``, in slices if the current call may be hedged.

    The operation must have no effect if it raises ``timeout_error``.
    """
    if (side := current_side.get()) is None:
        return operation(argument, timeout_s)
    ends_s = inf if timeout_s is None else monotonic() + timeout_s
    while (slice_s := side.call.check(side.is_hedge)) < (inf if timeout_s is None else timeout_s):
        try:
            return operation(argument, slice_s)
        except timeout_error:
            timeout_s = max(ends_s - monotonic(), _SLICE_S_MIN)
    return operation(argument, timeout_s)


def send_all(sock: Any, data: bytes, timeout_s: float | None) -> None:
    """Send data like ``socket.sendall``, but wait in slices."""

    def send(rest: memoryview, slice_s: float | None) -> int:
        sock.settimeout(slice_s)
        return int(sock.send(rest))

    rest = memoryview(data)
    while rest:
        rest = rest[wait(send, rest, timeout_s, TimeoutError) :]
    sock.settimeout(timeout_s)


class SyncCall(HedgedCall[_R]):
    """A load-balanced call for blocking client libraries.

    ``send`` must wait for the network with ``wait``, or have ``check`` called in another way.
    """

    _hedge: threading.Thread | None = None
    _has_hedge_won = False
    _is_over = False

    @abstractmethod
    def send(self, endpoint: TrackedEndpoint, limit_s: float) -> _R: ...

    def discard(self, response: _R) -> None:  # noqa: ARG002
        return

    def run(self) -> _R:
        token = None
        if self.may_hedge:
            self._looks_s, self._context = self.first_look_s(), copy_context()
            token = current_side.set(Side(self, is_hedge=False))
        try:
            try:
                endpoint, limit_s = self.first(), self._first_limit_s
            except Exception:
                if self.may_be_outdated:
                    self.route.service.catch_up_blocking(self.ends_s - monotonic())
                if not (self.may_be_outdated and self.has_others):
                    raise
                endpoint, limit_s = self.first(), self.limit_s()
            response = self._run_attempts(self._begin_own(endpoint), limit_s)
        except (Exception, LostRace) as error:
            if self._hedge is None:
                raise
            return self._settle(self._hedge, error)
        else:
            return response if self._hedge is None else self._settle(self._hedge, response)
        finally:
            if token is not None:
                current_side.reset(token)
                self._is_over = True
                if self._hedge is not None:
                    self._discard_hedge()
            if self._report is not None or not self.is_unharmed:
                self.finish()

    def _begin_own(self, endpoint: TrackedEndpoint) -> StartedCall:
        self._own = started = self.begin(endpoint)
        self.waits_since_s = monotonic()
        return started

    def _run_attempts(self, started: StartedCall, limit_s: float, is_hedge: bool = False) -> _R:
        while True:
            try:
                response = self.send(started.endpoint, limit_s)
                is_misdirected = getattr(response, self.status_field, 0) == MISDIRECTED
                if is_misdirected and (rejection := self.rejection_in(started, response)):
                    self.discard(response)
                    raise rejection
            except BaseException as error:  # noqa: BLE001
                if (
                    self._hedge
                    and isinstance(error, Exception | LostRace)
                    and self._has_lost(is_hedge)
                ):
                    self.end_lost(started)
                    raise LostRace from None
                following = self.after_error(started, error)
                while following is None and self.awaits_reports:
                    sleep(REPORTS_POLL_S)
                    following = self.after_waiting()
                if following is None and self.may_be_outdated:
                    self.route.service.catch_up_blocking(self.ends_s - monotonic())
                    following = self.after_catching_up()
                if following is None:
                    return self.give_up(error)
            else:
                if is_hedge:
                    self.note_hedge_response(started)
                if (following := self.after_response(started, response)) is None:
                    return response
                if self.has_open_body(response):
                    self.discard(response)
            if 0 < (pause_s := self.not_before_s - monotonic()) < inf:
                sleep(pause_s)
            if self._hedge and self._has_lost(is_hedge):
                raise LostRace
            started = self.begin(following) if is_hedge else self._begin_own(following)
            limit_s = self.limit_s()

    def check(self, is_hedge: bool) -> float:
        """Start the hedge if it is due, and return how long a side may wait until its next check.

        Raise ``LostRace`` if the side must stop.
        """
        now_s = monotonic()
        if self._hedge is None:
            if now_s < self._looks_s:
                return self._looks_s - now_s
            if isinstance(due := self.look(), TrackedEndpoint):
                self._begin_hedge(due)
            else:
                self._looks_s = due
                return max(due - now_s, _SLICE_S_MIN)
        elif self._has_lost(is_hedge):
            raise LostRace
        return min(max((now_s - self._began_s) * _SLICE_SHARE, _SLICE_S_MIN), LOOK_S)

    def _has_lost(self, is_hedge: bool) -> bool:
        if is_hedge:
            return self._is_over
        # Remember the verdict, because the evidence against an instance can be withdrawn.
        self._has_hedge_won |= any(map(self.hedge_wins, self._hedge_result))
        return self._has_hedge_won

    def _begin_hedge(self, endpoint: TrackedEndpoint) -> None:
        self._hedge_result: list[_R | BaseException] = []
        """The hedge's result, once there is one. The thread that removes it owns it."""
        started = self._context.run(self.begin, endpoint)
        if self._report is not None:  # The report may be published before the hedge has stopped.
            self._attempt_reports[started].error = "abandoned"
        self._hedge = threading.Thread(
            target=self._context.run,
            args=(self._run_hedge, started),
            name="waypost-hedge",
            daemon=True,
        )
        try:
            self._hedge.start()
        except RuntimeError:  # The interpreter is exiting, or the process has too many threads.
            self.release(started, "abandoned")

    def _run_hedge(self, started: StartedCall) -> None:
        current_side.set(Side(self, is_hedge=True))
        try:
            self._hedge_result.append(self._run_attempts(started, self.limit_s(), True))
        except (Exception, LostRace) as error:  # noqa: BLE001
            self._hedge_result.append(error)
        if self._is_over:
            self._discard_hedge()

    def _discard_hedge(self) -> None:
        with suppress(IndexError):
            if not isinstance(result := self._hedge_result.pop(), BaseException):
                self.discard(result)

    def _settle(self, hedge: threading.Thread, own: _R | BaseException) -> _R:
        """Choose between the results of the two sides."""
        taken = own
        if not self.is_conclusive(own):
            if not self._hedge_result and hedge.is_alive():
                hedge.join()
            if any(map(self.is_conclusive, self._hedge_result)):
                taken = self._hedge_result.pop()
                if not isinstance(own, BaseException):
                    self.discard(own)
        if isinstance(taken, BaseException):
            raise taken
        return taken
