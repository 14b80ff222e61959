"""Track whether the catalog has the latest finding of a health check that runs on an agent."""

from typing import NamedTuple

from msgspec import structs

from waypost._protocol.health_checks import CheckKey, CheckState, CheckStatus, abbreviated
from waypost._protocol.native.commands import ReportCheck


class Finding(NamedTuple):
    """The state that the agent's probes have determined for a check."""

    status: CheckStatus
    output: str
    abbreviated_output: str
    """The output in the form that the agent has from the catalog, where a long one is a hash."""
    is_answered: bool
    """True if the status is the target's own answer, such as an HTTP status."""


class CheckTracker:
    """Compares what the probes of one check have found with what the catalog has.

    ``record`` sets a new finding. For as long as the catalog may lack it (``needs_report``), the
    agent builds a report with ``to_report``, calls ``mark_sent``, and sends the report. It calls
    ``confirm`` once the registry has stored the report.
    """

    def __init__(self, in_catalog: CheckState) -> None:
        self.in_catalog = in_catalog
        """The check's definition, and the state that the catalog is known to have."""
        self.finding: Finding | None = None
        """The latest finding, or None before the first one."""
        self._has_only_timed_out = in_catalog.has_timed_out
        """Whether the check is critical only because its probes time out.

        The agent tracks this itself, because the catalog may not receive every finding.
        """
        self._awaits_confirmation = False
        """True if a report was sent, and it is unknown whether the registry has stored it."""

    @property
    def status(self) -> CheckStatus:
        return self.in_catalog.status if self.finding is None else self.finding.status

    @property
    def has_unsent_status(self) -> bool:
        """Whether the catalog may lack the status of the finding."""
        if self.finding is None:
            return False
        timeout_became_failure = self.in_catalog.has_timed_out and not self._has_only_timed_out
        is_different = self.finding.status != self.in_catalog.status or timeout_became_failure
        return is_different or self._awaits_confirmation

    @property
    def needs_report(self) -> bool:
        """Whether the catalog may lack the status or the output of the finding."""
        if self.finding is None:
            return False
        return self.has_unsent_status or self.finding.abbreviated_output != self.in_catalog.output

    def record(
        self, status: CheckStatus, output: str, *, is_timeout: bool, is_answered: bool
    ) -> None:
        """Make the result of a probe the new finding."""
        had_no_other_failure = self.status != "critical" or self._has_only_timed_out
        self._has_only_timed_out = is_timeout and had_no_other_failure
        self.finding = Finding(status, output, abbreviated(output), is_answered)

    def to_report(self, key: CheckKey) -> ReportCheck:
        assert self.finding is not None
        return ReportCheck(
            *key,
            self.finding.status,
            self.finding.output,
            has_timed_out=self._has_only_timed_out,
            is_answered=self.finding.is_answered,
        )

    def mark_sent(self) -> None:
        self._awaits_confirmation = True

    def confirm(self, report: ReportCheck) -> None:
        self._awaits_confirmation = False
        self.in_catalog = structs.replace(
            self.in_catalog,
            status=report.status,
            output=abbreviated(report.output),
            has_timed_out=report.has_timed_out,
        )
