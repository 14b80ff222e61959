"""Limit the work that traffic reports cause on a node.

The cost of a report is estimated in *rows*. A row has the counts of one instance that was called.
``ReportPace`` asks all clients to report less often when the cost is high, and ``ReportQuota``
refuses the reports of clients that send too many anyway.
"""

from typing import Final

from waypost._server.features.traffic.series import SLOT_S
from waypost._server.tenants import SharedLimit, tenant_of

ROWS_PER_S: Final = 4_000
"""The rate of reported instances above which clients report less often. It takes 4% of a core."""
ROWS_PER_SLOT_MAX: Final = 720_000
"""The number of rows from a node's own clients that the tenants share in each slot.

The limit protects the peers from clients that ignore the interval. It allows one tenant 20,000
clients with a few instances each.
"""
INTERVAL_S_MAX: Final = 15.0
"""The longest interval between reports, so that a rollout still sees a failure soon."""


class ReportPace:
    """Derives the interval between a client's reports from the cost of all recent reports."""

    def __init__(self, now_s: float) -> None:
        self.required_s = 0.0
        """The interval that would keep the cost at ``ROWS_PER_S``, up to ``INTERVAL_S_MAX``."""
        self.previous_s = 0.0
        """The interval that applied before the latest adjustment."""
        self.rows = 0
        """The cost of all reports since the latest adjustment."""
        self._adjusted_s = now_s

    def adjust(self, now_s: float, interval_s: float) -> None:
        """Update ``required_s`` if the current interval has passed twice since the last update."""
        elapsed_s = now_s - self._adjusted_s
        if elapsed_s >= 2 * interval_s:
            load = self.rows / elapsed_s / ROWS_PER_S
            self.required_s = min(interval_s * load, INTERVAL_S_MAX)
            self.previous_s = interval_s
            self.rows = 0
            self._adjusted_s = now_s


class ReportQuota:
    """Counts the rows that a node's own clients send in each slot of ``SLOT_S`` seconds."""

    def __init__(self) -> None:
        self._slot = 0
        self.rows = SharedLimit(ROWS_PER_SLOT_MAX)
        """The rows of each identity in the current slot."""

    def admits(self, identity: str, now_s: float) -> bool:
        """Return False if an identity has used its share of the current slot's rows."""
        slot = int(now_s // SLOT_S)
        if slot != self._slot:
            self._slot = slot
            self.rows = SharedLimit(ROWS_PER_SLOT_MAX)

        # Rows are counted after a report is admitted, so one large report can use up all the room.
        # A tenant that has sent nothing in this slot is therefore always admitted.
        has_tenant_reported = self.rows.held_by_tenant(tenant_of(identity)) > 0
        return not has_tenant_reported or self.rows.room(identity) > 0
