"""Runs the attempts of one call for an asyncio client library."""

import asyncio
from abc import abstractmethod
from contextvars import copy_context
from time import monotonic
from typing import Any, TypeVar, cast

from waypost._balance import TrackedEndpoint
from waypost._calls import any_loop
from waypost._calls.call import REPORTS_POLL_S
from waypost._calls.hedge_timer import HedgeTimer
from waypost._calls.hedged_call import LOOK_S, READ_SHARE, HedgedCall
from waypost._calls.route import HEDGE_S_MIN
from waypost._protocol.call_target import MISDIRECTED

_R = TypeVar("_R")


class AsyncCall(HedgedCall[_R]):
    """A load-balanced call for asyncio client libraries.

    The original request and its retries run in the calling task. A hedged request runs concurrently
    in a separate task. On Trio, calls are retried but not hedged.
    """

    _hedge: "asyncio.Task[_R] | None" = None
    _has_hedge_won = False

    @abstractmethod
    async def send(self, endpoint: TrackedEndpoint, limit_s: float) -> _R: ...

    async def discard(self, response: _R) -> None:  # noqa: ARG002
        return

    async def run(self) -> _R:
        timer, check = None, self._check
        try:
            try:
                endpoint, limit_s = self.first(), self._first_limit_s
            except Exception:
                if self.may_be_outdated:
                    await self.route.catch_up(self.ends_s - monotonic())
                if not (self.may_be_outdated and self.has_others):
                    raise
                endpoint, limit_s = self.first(), self.limit_s()
            if self.may_hedge and (loop := any_loop.asyncio_loop()) is not None:
                timer = self.route.timer
                if timer is None or timer.loop is not loop:
                    timer = self.route.timer = HedgeTimer(loop)
                self._timer = timer
                self._waiter, self._context = asyncio.current_task(loop), copy_context()
                timer.add(check, self.first_look_s())
            response = await self._run_attempts(endpoint, limit_s)
        except BaseException as error:
            if self._hedge is None:
                raise
            return await self._settle(self._hedge, error)
        else:
            return response if self._hedge is None else await self._settle(self._hedge, response)
        finally:
            if timer is not None:
                timer.due.pop(check, None)
            if self._report is not None or not self.is_unharmed:
                self.finish()

    def note_total(self, total_s: float) -> None:
        """Apply a time limit that the library reveals only after the call has started."""
        self.total_s = total_s
        if total_s < HEDGE_S_MIN / READ_SHARE and self.may_hedge and self._hedge is None:
            self._timer.add(self._check, self.first_look_s())

    async def _run_attempts(
        self, endpoint: TrackedEndpoint, limit_s: float, is_hedge: bool = False
    ) -> _R:
        while True:
            started = self.begin(endpoint)
            if not is_hedge:
                self._own, self.waits_since_s = started, monotonic()
            try:
                response = await self.send(endpoint, limit_s)
                is_misdirected = getattr(response, self.status_field, 0) == MISDIRECTED
                if is_misdirected and (rejection := self.rejection_in(started, response)):
                    await self.discard(response)
                    raise rejection
            except BaseException as error:
                if not isinstance(error, Exception) and (is_hedge or self._has_hedge_won):
                    self.end_lost(started)
                    raise
                following = self.after_error(started, error)
                while following is None and self.awaits_reports:
                    await any_loop.sleep(REPORTS_POLL_S)
                    following = self.after_waiting()
                if following is None and self.may_be_outdated:
                    await self.route.catch_up(self.ends_s - monotonic())
                    following = self.after_catching_up()
                if following is None:
                    return self.give_up(error)
            else:
                if is_hedge:
                    self.note_hedge_response(started)
                if (following := self.after_response(started, response)) is None:
                    return response
                if self.has_open_body(response):
                    await self.discard(response)
            if self.not_before_s:
                await asyncio.sleep(self.not_before_s - monotonic())
            endpoint, limit_s = following, self.limit_s()

    def _check(self, _: object = None) -> None:
        """Start the hedge if it is due, or interrupt the original side if the hedge has won."""
        if self._waiter is None or self._has_hedge_won:
            return
        if self._hedge is None:
            if isinstance(due := self.look(), TrackedEndpoint):
                self._hedge = asyncio.create_task(
                    self._run_attempts(due, self.limit_s(), True), context=self._context
                )
                self._hedge.add_done_callback(self._check)
            else:
                self._timer.add(self._check, due)
        elif self.hedge_wins(_result(self._hedge)) and not self._waiter.cancelling():
            self._has_hedge_won = True
            self._waiter.cancel()
        else:
            self._timer.add(self._check, monotonic() + LOOK_S)

    async def _settle(self, hedge: "asyncio.Task[_R]", own: _R | BaseException) -> _R:
        """Choose between the results of the two sides, and discard the unused one."""
        waiter, self._waiter = self._waiter, None
        assert waiter is not None
        is_cancelled = isinstance(own, BaseException) and not isinstance(own, Exception)
        # ``_check`` canceled this task when the hedged request won. Undo that cancellation, as
        # ``asyncio.timeout`` does.
        if self._has_hedge_won:
            is_cancelled &= waiter.uncancel() > 0
        is_final = is_cancelled or self.is_conclusive(own)
        if is_final:
            hedge.cancel()
        taken: Any = None
        try:
            await asyncio.wait([hedge])
            taken = own if is_final or not self.is_conclusive(_result(hedge)) else _result(hedge)
        finally:
            hedge.cancel()
            for result in (own, _result(hedge)):
                if result is not taken and not isinstance(result, BaseException):
                    await self.discard(result)
        if isinstance(taken, BaseException):
            raise taken
        return cast("_R", taken)


def _result(task: "asyncio.Task[_R]") -> _R | BaseException:
    if not task.done() or task.cancelled():
        return asyncio.CancelledError()
    return task.exception() or task.result()
