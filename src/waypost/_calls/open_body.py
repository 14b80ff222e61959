"""Follows a response body that the caller reads, because an attempt lasts until its body ends.

Invariants:

- The attempt ends exactly once: when the body is complete, breaks, is closed or is dropped.
- Ending it neither locks the pool nor logs. The libraries close responses in finalizers, which can
  run in any thread, even in the middle of an update of the pool. The outcome is therefore queued,
  and the next call to the service passes it to the pool. The traffic report counts it at once.
"""

from asyncio import CancelledError
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from time import monotonic_ns
from typing import Any, Final, TypeVar

from waypost._balance.outcome import Outcome, outcome_of_error
from waypost._calls.access_log import AccessEntry
from waypost._calls.report import AttemptReport
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall, status_of_error
from waypost._protocol.reports.statuses import RESET, TIMEOUT
from waypost._protocol.reports.tally import is_early

_STALLED_NS: Final = 250_000_000
"""The shortest silence that counts as a stalled body when the caller stops waiting.

The OpenAI SDK cancels its last read after 0.1 seconds, although the response is complete by then.
"""
_T = TypeVar("_T")


class OpenBody:
    """An attempt whose response headers have arrived, and whose body has not ended yet."""

    __slots__ = (
        "_entry",
        "_headers_ns",
        "_open",
        "_outcome",
        "_report",
        "_request",
        "_route",
        "_status",
        "_waited_ns",
    )

    def __init__(
        self,
        route: Route,
        started: StartedCall,
        outcome: Outcome | None,
        status: str = "",
        report: AttemptReport | None = None,
        request: tuple[str, str] | None = None,
        entry: AccessEntry | None = None,
    ) -> None:
        """Take over an attempt. ``outcome`` is that of its status, or None if already recorded."""
        started.service.traffic.note_response(started)
        self._route = route
        self._status = status
        self._report = report
        self._outcome: Outcome | None = outcome
        self._request = request
        self._entry = entry

        if entry is not None:
            entry.hold()

        self._open = [started]
        """The attempt until it ends. ``pop`` is atomic, so only one thread can end it."""
        self._headers_ns = monotonic_ns() - started.began_ns
        """The time that the response headers took to arrive."""
        self._waited_ns = self._headers_ns
        """The time spent waiting for the instance, without the caller's pauses between reads."""
        if outcome == "success":
            started.service.traffic.open_stream(started, self._headers_ns)

    @property
    def started(self) -> StartedCall | None:
        """The attempt, or None if it has ended."""
        return next(iter(self._open), None)

    def read(self, read: Callable[..., _T], *arguments: Any, **options: Any) -> _T:
        """Call a function that waits for the next part of the body, and return its result."""
        began_ns = monotonic_ns()
        try:
            part = read(*arguments, **options)
        except BaseException as error:
            self._interrupt(error, monotonic_ns() - began_ns)
            raise
        self._waited_ns += monotonic_ns() - began_ns
        return part

    def chunks(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield all chunks of the body, and then end the attempt."""
        while (chunk := self.read(lambda: next(chunks, None))) is not None:
            yield chunk
        self.close()

    async def async_chunks(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield all chunks of an asynchronous body, and then end the attempt."""
        try:
            while True:
                began_ns = monotonic_ns()
                try:
                    chunk = await anext(chunks, None)
                except BaseException as error:
                    self._interrupt(error, monotonic_ns() - began_ns)
                    raise

                self._waited_ns += monotonic_ns() - began_ns
                if chunk is None:
                    break
                yield chunk
            self.close()
        finally:
            if isinstance(chunks, AsyncGenerator):
                await chunks.aclose()

    def _interrupt(self, error: BaseException, silent_ns: int) -> None:
        """End the attempt, because a read raised an exception after ``silent_ns``.

        A cancellation counts against the instance only if the body had stalled for most of the
        wait. Otherwise, the caller has merely stopped a stream that was still flowing.
        """
        has_stalled = silent_ns > max(self._waited_ns, _STALLED_NS)
        if isinstance(error, Exception) or has_stalled:
            self.fail(error)
        else:
            self._waited_ns += silent_ns
            self.close()

    def abandon(self, silent_s: float) -> None:
        """End the attempt, because the caller has left ``silent_s`` after the latest data."""
        for started in self._open[:]:
            silent_ns = int(silent_s * 1e9)
            self._waited_ns = monotonic_ns() - started.began_ns - silent_ns
            self._interrupt(CancelledError(), silent_ns)

    def arrive(self) -> None:
        """End the attempt now, for a library that receives the body without the caller's help."""
        for started in self._open[:]:
            self._waited_ns = monotonic_ns() - started.began_ns
        self.close()

    def close(self) -> None:
        """End the attempt with the outcome of its status.

        This also applies if the caller needs no more of the body. Some SDKs close every stream at
        its last event, and their calls must count as successes.
        """
        self._end(self._outcome, self._status, self._waited_ns)

    def fail(self, error: BaseException) -> None:
        """End the attempt, because the body broke or the caller stopped waiting for it."""
        is_broken = isinstance(error, Exception)
        if self._open and self._report is not None:
            self._report.error = type(error).__name__ if is_broken else "abandoned"
        status = status_of_error(error, otherwise=RESET)
        self._end("failed_after_sending" if is_broken else None, status, waited_ns=None)

    def forget(self) -> None:
        """End the attempt without counting it, because the caller has never used it."""
        if self._open:
            started = self._open.pop()
            started.service.forget(started)

    def expire(self) -> None:
        """End the attempt without an outcome. Only its duration can count against the instance."""
        self._end(outcome=None, status="", waited_ns=None)

    def end_with(self, status: str, outcome: Outcome | None = None) -> None:
        """End the attempt with one of ``STATUSES``, or with "" if nothing went wrong.

        By default, the status decides the outcome.
        """
        if not status:
            self.close()
            return

        if self._open and self._report is not None:
            self._report.error = status
        self._end(outcome or outcome_of_error(status), status, self._waited_ns)

    def _end(self, outcome: Outcome | None, status: str, waited_ns: int | None) -> None:
        """Count the attempt and queue its outcome for the pool, unless it has already ended.

        ``outcome`` is None if the caller stopped waiting. ``waited_ns`` is the duration that the
        pool learns, or None if the body was interrupted.
        """
        try:
            started = self._open.pop()
        except IndexError:
            return

        started.endpoint.ended_s = monotonic_ns() / 1e9
        started.stop()
        if self._outcome is not None:  # Otherwise, the call has already recorded the attempt.
            # The reported latency ends with the headers, unless the caller gave up on the body.
            latency_ns = self._headers_ns if outcome else monotonic_ns() - started.began_ns
            started.service.traffic.count(started, outcome, latency_ns, status, self._request)
            is_broken = outcome in ("failed_after_sending", "overloaded")
            if is_broken and is_early(monotonic_ns() - started.began_ns):
                started.service.count_failed_call()
            if outcome is None:
                waited_ns = latency_ns
            self._route.ended.append((started, outcome, waited_ns))

        if self._entry is not None:
            has_timed_out = not status and outcome is None
            self._entry.close_body(TIMEOUT if has_timed_out else status)

    __del__ = close
