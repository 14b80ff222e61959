"""Reports that show which instances a call considered and tried, and what the outcome was.

A report lists every instance and is expensive to build. Reports are therefore only built if
``explain``, an observer or debug logging is active.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import msgspec

from waypost._balance.explanation import Choice
from waypost._os.safe_logging import SafeLogger, never_raises

log = SafeLogger("waypost.integrations")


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


observers: Final[list[Callable[[CallReport], None]]] = []
"""Callbacks that receive the report of every call in this process."""
collected: Final[ContextVar[tuple[list[CallReport], ...]]] = ContextVar("explain", default=())
"""The list of reports of each ``explain`` block that the current thread or task is inside."""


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
