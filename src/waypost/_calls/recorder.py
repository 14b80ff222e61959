"""Fills in the two optional records of a call: its ``CallReport`` and its access log entry.

Usually nobody has asked for either, and the call has no recorder.
"""

from time import monotonic
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.access_log import AccessEntry
from waypost._calls.report import AttemptReport, CallReport, publish
from waypost._client.consumer.service import LiveService, StartedCall

ENDED_BY_CALLER: Final = "the caller ended the call"
"""The reason why a call was not retried, if the retry rules have not given another one."""


class CallRecorder:
    """Passes the events of one call to its report and its access log entry.

    Attributes:
        report: The report for observers and the debug log, or None if nobody would receive it.
        entry: The entry for the access log, or None if that log is off.
    """

    def __init__(self) -> None:
        self.report: CallReport | None = None
        self.entry: AccessEntry | None = None

    def note_failed_pick(self, service: LiveService, error_name: str) -> None:
        if self.report is not None:
            self.report.attempts.append(AttemptReport(service.pool.explain(None), error_name))

    def begin_attempt(self, service: LiveService, endpoint: TrackedEndpoint) -> None:
        if self.report is not None:
            self.report.attempts.append(AttemptReport(service.pool.explain(endpoint)))
        if self.entry is not None:
            self.entry.begin(endpoint.instance)

    def note_final_status(self, status: str) -> None:
        """Set the status that the access log shows if the attempt ends well, such as "200"."""
        if self.entry is not None:
            self.entry.success = status

    def end_attempt(self, started: StartedCall, error: str, logged_status: str) -> None:
        """End the attempt in both records. The strings are empty for a success."""
        self.complete_attempt_report(started, error)
        if self.entry is not None:
            self.entry.end(logged_status)

    def complete_attempt_report(self, started: StartedCall, error: str) -> AttemptReport | None:
        """Complete and return the latest attempt's report, if the call has a report."""
        if self.report is None:
            return None
        attempt = self.report.attempts[-1]
        attempt.error = error
        attempt.seconds = monotonic() - started.began_ns / 1e9
        return attempt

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
