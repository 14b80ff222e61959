"""Explains calls: which instances were there, which were tried, and what came of it.

A report lists every instance, so it is only made while somebody wants it.
"""

import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import msgspec

from waypost.balance.explanation import Choice

log = logging.getLogger("waypost.integrations")


class AttemptReport(msgspec.Struct):
    """One attempt of a call."""

    choice: Choice
    error: str = "abandoned"
    """A status or the type of an exception; empty if the instance answered without failing."""
    seconds: float = 0.0


class CallReport(msgspec.Struct):
    """One call."""

    service: str
    attempts: list[AttemptReport] = []
    seconds: float = 0.0
    gave_up: str = ""
    """Why there was no further attempt; empty if the call succeeded."""

    def __str__(self) -> str:
        lines = [f"{self.service}, {self.seconds * 1000:.1f} ms: {self.gave_up or 'answered'}"]
        lines += [
            f"  {each.error or 'answered'} after {each.seconds * 1000:.1f} ms: {each.choice}"
            for each in self.attempts
        ]
        return "\n".join(lines)


observers: Final[list[Callable[[CallReport], None]]] = []
"""Each is told of every call of this process."""
collected: Final[ContextVar[tuple[list[CallReport], ...]]] = ContextVar("explain", default=())


@contextmanager
def explain() -> Generator[list[CallReport]]:
    """Collect a report of each call that this thread or task makes in the ``with`` block."""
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
        observe(report)
