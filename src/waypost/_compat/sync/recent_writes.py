"""Track a sync's writes until the target registry shows them, so that none is repeated too soon.

A *copy* is an instance that the sync has written to the target registry. A write of a copy has one
of three outcomes:

- The target accepts the write and shows it a little later. Until then, the reconciler assumes that
  the write has taken effect.
- The target rejects the write. The write is retried after ``RETRY_S``.
- The target accepts the write but does not show it in time. Such a write is *lost*. It is repeated,
  and reported to the user once it has been lost ``LOST_WRITES_MIN`` times in a row.
"""

from typing import Final

import msgspec

from waypost._compat.sync.entries import BackendEntry, Entries, address_of
from waypost._compat.sync.steps import SyncStep

RETRY_S: Final = 10.0
"""The delay before retrying a rejected write.

Most rejections are permanent, so retrying sooner would rarely help.
"""
LOST_WRITES_MIN: Final = 2
"""The number of consecutive writes without effect after which an instance is reported.

A single write may only appear to be lost, because the target registry was slow to show it.
"""
LOST_RETRY_S: Final = 300.0
"""The delay before repeating a write that was reported to have no effect.

The usual cause is an operator's override, which can last for days. A change to the original or to
the copy ends the delay.
"""


class _Write(msgspec.Struct, frozen=True, gc=False):
    """A recent write that the target registry has rejected or does not report yet."""

    step: SyncStep
    until_s: float
    """The time until which the write is not repeated."""
    refusal: str
    """The reason why the target rejected the write, or "" if it accepted the write."""
    stuck: BackendEntry | None = None
    """The copy that earlier writes have failed to update, if there is one."""

    @property
    def expected(self) -> BackendEntry | None:
        """The entry that the target registry should report, or None after a removal."""
        return self.step.entry if self.step.copy else None


class RecentWrites:
    """The recent writes to one service in the target registry, by entry key."""

    __slots__ = ("_lost_counts", "_writes")

    def __init__(self) -> None:
        self._writes: dict[str, _Write] = {}
        self._lost_counts: dict[str, int] = {}
        """The number of consecutive writes that the target registry accepted but never showed."""

    @property
    def has_pending(self) -> bool:
        """Whether a write is waiting to become visible or to be retried."""
        return bool(self._writes)

    def deadlines_s(self) -> list[float]:
        """Return the time at which each pending write may be repeated."""
        return [write.until_s for write in self._writes.values()]

    def clear(self) -> None:
        self._writes.clear()
        self._lost_counts.clear()

    def add_rejected(self, step: SyncStep, now_s: float, refusal: str) -> None:
        """Record a write that the target has rejected for the reason ``refusal``."""
        self._writes[step.entry.key] = _Write(step, until_s=now_s + RETRY_S, refusal=refusal)

    def add_accepted(
        self, step: SyncStep, now_s: float, *, lag_s: float, present: BackendEntry | None
    ) -> None:
        """Record a write that the target has accepted, and should show within ``lag_s``.

        ``present`` is the entry that the target currently shows under the same key, if any.
        """
        key = step.entry.key
        if step.action == "update" and self._is_often_lost(key) and present is not None:
            write = _Write(step, until_s=now_s + LOST_RETRY_S, refusal="", stuck=present)
        else:
            write = _Write(step, until_s=now_s + lag_s, refusal="")
        self._writes[key] = write

    def apply_to(self, copies: Entries, others: Entries, now_s: float) -> None:
        """Forget the finished and expired writes, and apply the other accepted ones to ``copies``.

        ``copies`` has the target's entries that this sync has written, and ``others`` has the rest.
        """
        for key, write in list(self._writes.items()):
            present = copies.get(key)
            stuck_copy_has_changed = write.stuck is not None and write.stuck != present

            if present == write.expected or key in others:
                # The write has taken effect, or another instance now uses the key.
                del self._writes[key]
                self._lost_counts.pop(key, None)
            elif write.until_s <= now_s or stuck_copy_has_changed:
                # Stop waiting, so that the next comparison repeats the write.
                del self._writes[key]
                self._lost_counts[key] = 0 if write.refusal else self._lost_counts.get(key, 0) + 1
            elif write.refusal:
                continue
            elif write.expected is None:
                del copies[key]
            else:
                copies[key] = write.expected

    def unless_rejected(self, step: SyncStep, copies: Entries) -> SyncStep:
        """Return the step, or a substitute if the target has recently rejected the same write."""
        write = self._writes.get(step.entry.key)
        if write is None or not write.refusal:
            return step

        was_removal = write.expected is None
        if was_removal:
            return SyncStep("skip", step.entry, write.refusal)

        repeats_rejected_write = step.copy is not None and step.entry == write.expected
        if repeats_rejected_write:
            return _instead_of_rejected(step, copies.get(step.entry.key), write.refusal)
        return step

    def report_lost(self, planned: list[SyncStep]) -> list[SyncStep]:
        """Return a ``skip`` step for each pending or planned write that has often been lost.

        The steps only report the problem. The writes themselves are still retried. This method
        also drops the counts of the writes that are no longer needed.
        """
        if not self._lost_counts:
            return []

        accepted = [write.step for write in self._writes.values() if not write.refusal]
        needed = {step.entry.key: step for step in accepted + planned if step.action != "skip"}
        self._lost_counts = {
            key: count for key, count in self._lost_counts.items() if key in needed
        }
        return [
            _lost_write_report(step) for key, step in needed.items() if self._is_often_lost(key)
        ]

    def _is_often_lost(self, key: str) -> bool:
        return self._lost_counts.get(key, 0) >= LOST_WRITES_MIN


def _instead_of_rejected(step: SyncStep, old_copy: BackendEntry | None, refusal: str) -> SyncStep:
    """Skip a rejected addition or update, or remove the old copy if it would mislead consumers.

    The old copy misleads them if they call it at an address that they should no longer use.
    """
    if old_copy is not None:
        old_address = _called_at(old_copy)
        if old_address and old_address != _called_at(step.entry):
            return SyncStep("remove", old_copy, f"the update was rejected: {refusal}")
    return SyncStep("skip", step.entry, refusal)


def _called_at(entry: BackendEntry) -> str:
    """Return the address at which consumers call an entry, or "" if they do not call it."""
    return address_of(entry.instance) if entry.is_pickable else ""


def _lost_write_report(step: SyncStep) -> SyncStep:
    why = (
        f"The registry accepts the request to {step.action} the copy, but the request has no "
        f"effect ({step.why}). Check whether an operator has disabled or overridden "
        f"{address_of(step.entry.instance)} there."
    )
    return SyncStep("skip", step.entry, why)
