"""Runs the attempts of one call for an asyncio client library."""

import asyncio
from abc import abstractmethod
from contextvars import copy_context
from math import inf
from time import monotonic
from typing import Any, TypeVar, cast

from waypost.balance import Endpoint
from waypost.integrations._outbound.balanced_call import FINAL_OUTCOMES, BalancedCall
from waypost.integrations._outbound.hedge_timer import HedgeTimer

_R = TypeVar("_R")


class AsyncCall(BalancedCall[_R]):
    """A load-balanced call for asyncio client libraries.

    The original request and its retries run in the calling task. A hedged request runs concurrently
    in a separate task.
    """

    _hedge: "asyncio.Task[_R] | None" = None
    _has_hedge_won = False

    @abstractmethod
    async def send(self, endpoint: Endpoint, limit_s: float) -> _R: ...

    async def discard(self, response: _R) -> None:  # noqa: ARG002
        return

    async def run(self) -> _R:
        timer, begin_hedge = None, self._begin_hedge
        if self._hedge_s < inf:
            timer, loop = self.route.timer, asyncio.get_running_loop()
            if timer is None or timer.loop is not loop:
                timer = self.route.timer = HedgeTimer(loop)
            self._timer = timer
            self._waiter, self._context = asyncio.current_task(loop), copy_context()
            timer.due[begin_hedge] = due_s = self._began_s + self._hedge_s
            if self.ends_s < inf:
                timer.due[begin_hedge] = due_s = min(due_s, (self._began_s + self.ends_s) / 2)
            if due_s < timer.wakes_s:
                timer.wake_at(due_s)
        try:
            response = await self._run_attempts(self.first(), self._first_limit_s)
        except BaseException as error:
            if self._hedge is None:
                raise
            return await self._settle(self._hedge, error)
        else:
            return response if self._hedge is None else await self._settle(self._hedge, response)
        finally:
            if timer is not None:
                timer.due.pop(begin_hedge, None)
            if self._report is not None:
                self.finish()

    async def _run_attempts(self, endpoint: Endpoint, limit_s: float) -> _R:
        while True:
            started = self.begin(endpoint)
            try:
                response = await self.send(endpoint, limit_s)
            except BaseException as error:
                if (following := self.after_error(started, error)) is None:
                    raise
            else:
                if (following := self.after_response(started, response)) is None:
                    return response
                await self.discard(response)
            endpoint, limit_s = following, self.limit_s()

    def _begin_hedge(self) -> None:
        if (endpoint := self.another("failed_after_sending", is_timeout=True)) is not None:
            self._hedge = asyncio.create_task(
                self._run_attempts(endpoint, self.limit_s()), context=self._context
            )
            self._hedge.add_done_callback(self._interrupt_waiter)
        # No hedged request was sent. Try again shortly, because the retry budget may have refilled
        # by then.
        elif len(self.tried) == 1:
            self._timer.due[self._begin_hedge] = monotonic() + 0.25

    def _interrupt_waiter(self, hedge: "asyncio.Task[_R]") -> None:
        if self._is_good(_outcome(hedge)) and self._waiter and not self._waiter.cancelling():
            self._has_hedge_won = True
            self._waiter.cancel()

    def _is_good(self, outcome: _R | BaseException) -> bool:
        if isinstance(outcome, BaseException):
            return (
                isinstance(outcome, Exception)
                and self.is_response(outcome)
                and self.classify(outcome) == "client_error"
            )
        return self.outcome_of(outcome) in FINAL_OUTCOMES

    async def _settle(self, hedge: "asyncio.Task[_R]", own: _R | BaseException) -> _R:
        """Choose between the original and the hedged response, and discard the unused one."""
        waiter, self._waiter = self._waiter, None
        assert waiter is not None
        is_cancelled = isinstance(own, BaseException) and not isinstance(own, Exception)
        # ``_interrupt_waiter`` canceled this task when the hedged request won. Undo that
        # cancellation, as ``asyncio.timeout`` does.
        if self._has_hedge_won:
            is_cancelled &= waiter.uncancel() > 0
        is_final = is_cancelled or self._is_good(own)
        if is_final:
            hedge.cancel()
        taken: Any = None
        try:
            await asyncio.wait([hedge])
            taken = own if is_final else _outcome(hedge)
        finally:
            hedge.cancel()
            for outcome in (own, _outcome(hedge)):
                if outcome is not taken and not isinstance(outcome, BaseException):
                    await self.discard(outcome)
        if isinstance(taken, BaseException):
            raise taken
        return cast("_R", taken)


def _outcome(task: "asyncio.Task[_R]") -> _R | BaseException:
    if not task.done() or task.cancelled():
        return asyncio.CancelledError()
    return task.exception() or task.result()
