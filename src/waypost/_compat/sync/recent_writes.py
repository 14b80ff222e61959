"""Track a sync's writes until the target registry shows them, so that none is repeated too soon.

A write of a copy has one of three outcomes:

- The target accepts the write and shows it a little later. Until then, the reconciler assumes that
  the write has taken effect.
- The target rejects the write. The write is retried after ``RETRY_S``.
- The target accepts the write but does not show it in time. The write is then lost, and is
  repeated. Once it has been lost ``LOST_WRITES_MIN`` times in a row, it is reported to the user. If
  it is an update, it is from then on repeated only every ``LOST_RETRY_S``.

Each write is described by a ``SyncStep``. The step's ``action`` is ``add``, ``update`` or
``remove``, and its ``entry`` is the copy that the target should show or no longer show.
"""

from typing import Final

import msgspec

from waypost._compat.sync.entries import BackendEntry, Entries, SyncStep, address_of

# The delay before retrying a rejected write. Most rejections are permanent, so retrying sooner
# would rarely help.
RETRY_S: Final = 10.0

# The number of consecutive writes without effect after which an instance is reported. A single
# write may only appear to be lost, because the target registry was slow to show it.
LOST_WRITES_MIN: Final = 2

# The delay before repeating an update that was reported to have no effect. The usual cause is that
# an operator has overridden the existing copy, which can last for days. A change to the original or
# to the copy ends the delay.
LOST_RETRY_S: Final = 300.0


class _Write(msgspec.Struct, frozen=True, gc=False):
    """A recent write that the target registry has rejected or does not report yet."""

    step: SyncStep
    until_s: float
    refusal: str  # Why the target rejected the write, or "" if it accepted the write.
    # For an update that is often lost, the outdated copy that the target keeps showing.
    stuck_copy: BackendEntry | None = None

    @property
    def is_removal(self) -> bool:
        return not self.step.is_put

    def has_taken_effect(self, present: BackendEntry | None) -> bool:
        """Return True if the target's ``present`` copy, or its absence, is the intended result."""
        if self.is_removal:
            return present is None
        return present == self.step.entry

    def may_be_repeated(self, present: BackendEntry | None, now_s: float) -> bool:
        """Return True if the delay has ended, or if the stuck copy has changed."""
        stuck_copy_has_changed = self.stuck_copy is not None and self.stuck_copy != present
        return self.until_s <= now_s or stuck_copy_has_changed


class RecentWrites:
    """The recent writes to one service in the target registry, by entry key.

    The reconciler records each write with ``add_accepted`` or ``add_rejected``. In each later
    comparison of the service, it calls these methods in order:

    1. ``forget_finished`` drops the writes that need no more waiting, and counts the lost ones.
    2. ``assume_accepted`` hides the differences that accepted writes are about to resolve.
    3. ``unless_rejected`` holds back the planned steps that the target has just rejected.
    4. ``report_lost`` reports the writes that have been lost too often.
    """

    __slots__ = ("_lost_counts", "_writes")

    def __init__(self) -> None:
        self._writes: dict[str, _Write] = {}
        # The number of consecutive writes that the target registry accepted but never showed.
        self._lost_counts: dict[str, int] = {}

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
        self._writes[step.entry.key] = _Write(step, until_s=now_s + RETRY_S, refusal=refusal)

    def add_accepted(
        self, step: SyncStep, now_s: float, *, lag_s: float, present: BackendEntry | None
    ) -> None:
        """Record a write that the target has accepted, and should show within ``lag_s``.

        ``present`` is the entry that the target currently shows under the same key, if any.
        """
        key = step.entry.key
        if step.action == "update" and self._is_often_lost(key) and present is not None:
            write = _Write(step, until_s=now_s + LOST_RETRY_S, refusal="", stuck_copy=present)
        else:
            write = _Write(step, until_s=now_s + lag_s, refusal="")
        self._writes[key] = write

    def forget_finished(self, copies: Entries, others: Entries, now_s: float) -> None:
        """Forget the writes that have taken effect, are obsolete, or may now be repeated.

        ``copies`` has the target's entries that this sync has written, and ``others`` has the rest.
        """
        for key, write in list(self._writes.items()):
            present = copies.get(key)
            is_key_taken = key in others
            if write.has_taken_effect(present) or is_key_taken:
                del self._writes[key]
                self._lost_counts.pop(key, None)
            elif write.may_be_repeated(present, now_s):
                del self._writes[key]
                if write.refusal:
                    self._lost_counts[key] = 0  # A rejection ends a series of lost writes.
                else:
                    self._lost_counts[key] = self._lost_counts.get(key, 0) + 1

    def assume_accepted(self, copies: Entries) -> None:
        """Modify ``copies`` as if the accepted writes had already taken effect."""
        for key, write in self._writes.items():
            if write.refusal:
                continue
            if write.is_removal:
                del copies[key]
            else:
                copies[key] = write.step.entry

    def unless_rejected(self, step: SyncStep, copies: Entries) -> SyncStep:
        """Return the step, or a substitute if the target has recently rejected the same write."""
        write = self._writes.get(step.entry.key)
        if write is None or not write.refusal:
            return step

        if write.is_removal:
            return SyncStep("skip", step.entry, write.refusal)

        repeats_rejected_write = step.is_put and step.entry == write.step.entry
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
