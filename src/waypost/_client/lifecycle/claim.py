"""Decides when a deployed replica may register under its instance id.

A deploy fixes that id, so a machine that boots from a copy of the disk has the same one. Nothing on
the disk need tell the two apart. A replica therefore never takes its id from a live instance.

That instance may also be the replica's own process from before a power cut. It then turns suspect
within its lease, and the replica registers at once. If it outlives its lease or deregisters, it is
a running duplicate of the replica. A duplicate keeps the id until it has been gone for
``HANDOVER_S``.

This module performs no I/O and reads no clock.
"""

from collections.abc import Callable
from typing import Final

from waypost.model import Instance, Record

# How long a duplicate must be gone, so that its ordinary restart does not hand over the id.
HANDOVER_S: Final = 30.0
# A duplicate must outlive this many leases. The loss of its node can prolong one lease.
_LEASES_OF_PROOF: Final = 3


class Claim:
    """One replica's view of the other users of its instance id."""

    def __init__(self, on_original: Callable[[Instance], None]) -> None:
        """Pass ``on_original`` an instance that has outlived its lease, if it had the id first."""
        self._on_original = on_original
        self._was_superseded = False
        self._has_duplicate = False

        # Whether the latest live instance had the address at which this replica listens.
        self._is_own_address = False

        # The time since which every look has found a live instance.
        self._live_since_s: float | None = None

        # The time since which no look has found a live instance.
        self._gone_since_s: float | None = None

    def may_register(
        self, record: Record | None, now_s: float, lease_s: float, address: tuple[str, int]
    ) -> bool:
        """Take a look at the id's current record, and return True if the id is free.

        ``address`` is the host and port that this replica would register.
        """
        if record is not None and _is_live(record):
            self._is_own_address = (record.instance.host, record.instance.port) == address
            self._see_live_instance(record.instance, now_s, lease_s)
            return False

        # The instance of a dead process is suspect for a while before it is removed, unless its
        # checks have failed too. No duplicate can have been at this replica's own address.
        has_vanished = record is None and self._live_since_s is not None
        if has_vanished and not self._is_own_address:
            self._has_duplicate = True

        self._live_since_s = None
        if self._gone_since_s is None:
            self._gone_since_s = now_s
        if self._has_duplicate and now_s - self._gone_since_s < HANDOVER_S:
            return False

        self._has_duplicate = False
        return True

    def note_superseded(self) -> None:
        """Record that another process has taken the id from this one."""
        self._was_superseded = True
        self._has_duplicate = True
        self.note_outage()

    def note_outage(self) -> None:
        """Start measuring again, because a returning registry gives every instance a new lease."""
        self._live_since_s = None
        self._gone_since_s = None

    def _see_live_instance(self, instance: Instance, now_s: float, lease_s: float) -> None:
        self._gone_since_s = None
        if self._live_since_s is None:
            self._live_since_s = now_s

        if now_s - self._live_since_s >= max(HANDOVER_S, _LEASES_OF_PROOF * lease_s):
            self._has_duplicate = True
            if not self._was_superseded:
                self._on_original(instance)


def _is_live(record: Record) -> bool:
    """Return True if a process renews the instance's lease, whatever its health."""
    is_heard = record.silence is None or record.silence.is_of_checks
    return bool(record.session) and is_heard
