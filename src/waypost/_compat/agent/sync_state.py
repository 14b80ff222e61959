"""Track whether the registry has all the registrations that were made through an agent."""

import enum
import math
import time


class Phase(enum.Enum):
    # The registry may lack registrations, and the agent does not know which ones.
    OUT_OF_SYNC = enum.auto()
    # The agent has found out which registrations the registry lacks, and is sending them.
    CATCHING_UP = enum.auto()

    # The agent has sent the missing registrations, or has stopped waiting for the slow ones.
    IN_SYNC = enum.auto()


class SyncState:
    """The current phase, and the times at which it has changed.

    The agent starts out of sync. ``start_catching_up`` and then ``finish_catching_up`` bring it in
    sync, and ``lose`` takes it back from any phase. Times are values of ``time.monotonic``.
    """

    def __init__(self) -> None:
        self.phase = Phase.OUT_OF_SYNC
        # The explanation that users get while the agent is not in sync.
        self.reason = "The agent has not reached the registry yet."
        self.lost_at_s = time.monotonic()  # When the agent started, or was last in sync.
        self.catching_up_since_s = -math.inf
        self.synced_at_s = -math.inf  # When the latest outage ended.

    def lose(self, reason: str) -> None:
        if self.phase is Phase.IN_SYNC:
            self.lost_at_s = time.monotonic()
        self.phase = Phase.OUT_OF_SYNC
        self.reason = reason

    def start_catching_up(self, reason: str) -> None:
        self.phase = Phase.CATCHING_UP
        self.catching_up_since_s = time.monotonic()
        self.reason = reason

    def finish_catching_up(self) -> None:
        self.phase = Phase.IN_SYNC
        self.synced_at_s = time.monotonic()
