"""Reports that show which instances a call considered and tried, and what the outcome was.

A report lists every instance and is expensive to build. Reports are therefore only built if
``explain``, an observer or debug logging is active. A call has a ``CallRecorder`` only if it has a
report or a line in the access log.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic
from typing import Final

import msgspec

from waypost._base.os.safe_logging import SafeLogger, never_raises
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.explanation import Choice
from waypost._client.calls.access_log import AccessEntry
from waypost._client.consumer.service import LiveService, StartedCall

log = SafeLogger("waypost.integrations")

# The reason why a call was not retried, if the retry rules have not given another one.
ENDED_BY_CALLER: Final = "the caller ended the call"

ABANDONED: Final = "abandoned"  # The error of an attempt whose caller has stopped waiting.


class AttemptReport(msgspec.Struct):
    """The report of one attempt of a call.

    Attributes:
        choice: The chosen instance, and the candidates that the policy considered.
        error: The failing status, the name of the exception, or "abandoned". It is empty if the
            attempt succeeded.
        seconds: The duration of the attempt.
    """

    choice: Choice
    error: str = "abandoned"
    seconds: float = 0.0


class CallReport(msgspec.Struct):
    """The report of one call to a service. ``str(report)`` formats it for display.

    Attributes:
        service: The service name.
        attempts: The attempts, in the order in which they started.
        seconds: The duration of the whole call.
        gave_up: The reason why a failed call was not retried again, or "" if the call succeeded.
        settings: The value of each call setting, under the name and in the unit of ``Balancer``.
        sources: The origin of each setting: "balancer", "service" or "default".
    """

    service: str
    attempts: list[AttemptReport] = []
    seconds: float = 0.0
    gave_up: str = ""
    settings: dict[str, object] = {}
    sources: dict[str, str] = {}

    def __str__(self) -> str:
        lines = [f"{self.service}, {self.seconds * 1000:.1f} ms: {self.gave_up or 'succeeded'}"]
        for attempt in self.attempts:
            result = attempt.error or "succeeded"
            lines.append(f"  {result} after {attempt.seconds * 1000:.1f} ms: {attempt.choice}")

        settings = (
            f"{name}={value!r} ({self.sources[name]})" for name, value in self.settings.items()
        )
        return "\n".join([*lines, f"  settings: {', '.join(settings)}"])


# Callbacks that receive the report of every call in this process.
observers: Final[list[Callable[[CallReport], None]]] = []

# The reports of each `explain` block that the current thread or task is inside.
collected: Final[ContextVar[tuple[list[CallReport], ...]]] = ContextVar("explain", default=())


@contextmanager
def explain() -> Generator[list[CallReport]]:
    """Collect reports of the calls that the current thread or task makes in a ``with`` block.

    This covers calls through the client integrations and ``ServiceConsumer``.

    Yields:
        A list to which a ``CallReport`` is appended as each call finishes.
    """
    reports: list[CallReport] = []
    token = collected.set((*collected.get(), reports))
    try:
        yield reports
    finally:
        collected.reset(token)


def publish(report: CallReport) -> None:
    log.debug("%s", report)
    for reports in collected.get():
        reports.append(report)
    for observe in observers:
        never_raises(observe)(report)


class CallRecorder:
    """Passes the events of one call to its report and its access log entry."""

    def __init__(self, report: CallReport | None, entry: AccessEntry | None) -> None:
        # The report for observers and the debug log, or None if nobody would receive it.
        self.report = report

        self.entry = entry  # The entry for the access log, or None if that log is off.

        self._attempt: AttemptReport | None = None  # The latest attempt in the report.
        self._has_open_body = False

    def note_failed_pick(self, service: LiveService, error_name: str) -> None:
        if self.report is not None:
            self.report.attempts.append(AttemptReport(service.pool.explain(None), error_name))

    def begin_attempt(self, service: LiveService, endpoint: TrackedEndpoint) -> None:
        if self.report is not None:
            self._attempt = AttemptReport(service.pool.explain(endpoint))
            self.report.attempts.append(self._attempt)
        if self.entry is not None:
            self.entry.begin(endpoint.instance)

    def note_final_status(self, status: str) -> None:
        """Set the status that the access log shows if the attempt ends well, such as "200"."""
        if self.entry is not None:
            self.entry.success = status

    def note_open_body(self, started: StartedCall) -> None:
        """Report the attempt as a success so far, and delay the log's line until it has ended."""
        self._has_open_body = True
        if self._attempt is not None:
            self._attempt.error = ""
            self._attempt.seconds = monotonic() - started.began_ns / 1e9
        if self.entry is not None:
            self.entry.hold()

    def end_attempt(self, started: StartedCall, error: str, logged_status: str) -> None:
        """End the attempt in the report and the log. The strings are empty for a success."""
        if self._attempt is not None:
            self._attempt.error = error
            if not self._has_open_body:
                self._attempt.seconds = monotonic() - started.began_ns / 1e9

        if self.entry is not None:
            self.entry.end(logged_status)
            if self._has_open_body:
                self.entry.release()

    def forget_attempt(self) -> None:
        if self.report is not None:
            self.report.attempts.pop()
        if self.entry is not None:
            self.entry.forget()

    def note_gave_up(self, why: str) -> None:
        if self.report is not None:
            self.report.gave_up = why

    def finish(self, began_s: float, *, prefers_response: bool) -> None:
        """Publish the report and end the entry. ``AccessEntry.finish`` explains the flag."""
        if (report := self.report) is not None:
            report.seconds = monotonic() - began_s
            has_failed = all(attempt.error for attempt in report.attempts)
            if not has_failed:
                report.gave_up = ""
            elif not report.gave_up:
                report.gave_up = ENDED_BY_CALLER
            publish(report)

        if self.entry is not None:
            self.entry.finish(prefers_response=prefers_response)
