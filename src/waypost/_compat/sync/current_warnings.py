"""Keep the warnings that currently apply to a sync, and log each one when it changes."""

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final, Literal

from waypost._compat.sync.backend import Backend
from waypost._compat.sync.entries import SyncStep
from waypost.model import ServiceName

log = logging.getLogger("waypost.sync")

# The maximum length of a warning. Warnings are truncated because they may quote arbitrarily long
# data from a registry.
WARNING_CHARS_MAX: Final = 600

# The maximum number of further names in a warning. More would not fit in `WARNING_CHARS_MAX`.
NAMES_MAX: Final = 10

Topic = Literal["unreachable", "write_failed", "held", "skipped", "unreadable"]


class CurrentWarnings:
    """The warnings of a sync. Each registry has at most one warning for each topic."""

    def __init__(self, on_change: Callable[[list[str]], None]) -> None:
        self._on_change = on_change
        self._texts: dict[tuple[Topic, Backend], str] = {}
        # The reason that was last logged for each service with skipped instances, by target.
        self._skip_reasons: dict[Backend, dict[ServiceName, str]] = {}

    @property
    def has_failure(self) -> bool:
        """Whether a registry is unreachable or its last write has failed."""
        return any(topic in ("unreachable", "write_failed") for topic, _ in self._texts)

    def has(self, topic: Topic, backend: Backend) -> bool:
        return (topic, backend) in self._texts

    def warn(self, topic: Topic, backend: Backend, text: str) -> None:
        text = text[:WARNING_CHARS_MAX]
        if text != self._texts.get((topic, backend)):
            self._texts[topic, backend] = text
            log.warning("%s", text)
            self._on_change(sorted(self._texts.values()))

    def clear(self, topic: Topic, backend: Backend) -> None:
        if self.has(topic, backend):
            del self._texts[topic, backend]
            self._on_change(sorted(self._texts.values()))

    def update_unreadable(self, backend: Backend) -> None:
        if not backend.unreadable:
            self.clear("unreadable", backend)
            return

        examples = _with_others(backend.unreadable)
        text = f"Skipping unreadable entries in {backend.name}, such as {examples}"
        self.warn("unreadable", backend, text)

    def update_held(self, target: Backend, held: list[SyncStep], hold_s: float) -> None:
        if not held:
            self.clear("held", target)
            return

        text = (
            f"The removal of {len(held)} copies from {target.name} is held back for "
            f"{hold_s:g} s because {held[0].why}."
        )
        self.warn("held", target, text)

    def update_skipped(self, target: Backend, skipped: list[SyncStep]) -> None:
        """Set or clear one warning for all skipped instances. Log each service's reason once."""
        reasons: dict[ServiceName, str] = {}
        for step in skipped:
            reasons.setdefault(step.entry.instance.service, step.why)

        logged_reasons = self._skip_reasons.get(target, {})
        self._skip_reasons[target] = reasons
        if not skipped:
            self.clear("skipped", target)
            return

        first = skipped[0].entry.instance
        text = (
            f"Cannot write {len(skipped)} instances to {target.name}, such as {first.id} of "
            f"{_with_others(reasons)}"
        )
        self.warn("skipped", target, text)

        # The warning above already gives the reason for the first service.
        for name, why in islice(reasons.items(), 1, None):
            if logged_reasons.get(name) != why:
                log.warning("Cannot write %s to %s: %s", name, target.name, why[:WARNING_CHARS_MAX])


def _with_others(reasons: dict[str, str]) -> str:
    """Format the first name with its reason, followed by the other names."""
    first, *others = reasons
    text = f"{first}: {reasons[first].rstrip('. ')}."
    if not others:
        return text
    more = f" and {len(others) - NAMES_MAX} more" if len(others) > NAMES_MAX else ""
    return f"{text} Also skipped: {', '.join(others[:NAMES_MAX])}{more}."
