"""Extend the timeouts of pending writes while the log is waiting for slow disks.

A write waits for the previous batch and then for its own sync, so a timeout that suits healthy
disks would fail every write on slow ones. Longer timeouts for everyone would instead delay the
errors that make clients fail over. The timeouts are therefore extended only while the log makes no
progress because it is waiting for a disk.
"""

from typing import Final

SLOWDOWN: Final = 5
"""The factor by which the write timeouts can grow.

A forwarded write waits for up to four syncs in a row. Its timeout then suffices for syncs of 2 s.
"""
HUNG_NS: Final = 10_000_000_000
"""How long the log may make no progress before its disks count as hung rather than slow.

From then on, writes fail after their normal timeouts.
"""


class SlowLog:
    """Measures the time that the log spends waiting for disks."""

    def __init__(self, now_ns: int) -> None:
        self._ticked_ns = now_ns
        self._progressed_ns = now_ns
        """The last tick at which the log had committed something new or was idle."""
        self._revision = 0

    @property
    def hung_reason(self) -> str:
        """A message if the disks count as hung, or "" if they do not."""
        waited_ns = self._ticked_ns - self._progressed_ns
        if waited_ns < HUNG_NS:
            return ""
        return (
            f"The log has been waiting for a disk for {waited_ns / 1e9:.0f} s. Check the disks of "
            "all members, starting with this node."
        )

    def tick(self, now_ns: int, revision: int, *, is_committing: bool) -> int:
        """Return the part of the time since the last tick that does not count toward timeouts."""
        elapsed_ns = now_ns - self._ticked_ns
        self._ticked_ns = now_ns
        if revision != self._revision or not is_committing:
            self._revision = revision
            self._progressed_ns = now_ns

        is_slow = 0 < now_ns - self._progressed_ns < HUNG_NS
        if not is_slow:
            return 0
        # Only one part in ``SLOWDOWN`` of the elapsed time counts toward the timeouts.
        return elapsed_ns - elapsed_ns // SLOWDOWN
