"""Track the removal of an agent's machine from the registry, which ``consul leave`` requests."""

import asyncio
import math
import time
from typing import Final

LAST_WRITES_S: Final = 5.0
"""How long a leaving agent waits for the writes that it has already forwarded.

Most writes are committed much sooner. The limit is for a transaction that blocks.
"""
LEAVING: Final = "The agent is leaving."


class Departure:
    """The progress of leaving.

    After ``begin``, the agent refuses new writes and waits for those in progress. A registration
    that arrived after the machine's removal would stay in the catalog, because no session could
    expire. The agent then asks the registry to remove the machine, and sets ``has_left``.
    """

    def __init__(self) -> None:
        self.is_leaving = False
        self.has_left = asyncio.Event()
        self.writes_in_progress = 0
        self._wait_until_s = math.inf

    def begin(self) -> None:
        """Start to leave. A repeated call does not extend the wait for writes."""
        self.is_leaving = True
        self._wait_until_s = min(self._wait_until_s, time.monotonic() + LAST_WRITES_S)

    def may_remove_machine(self, now_s: float) -> bool:
        """Return True if the agent is leaving, and no longer waits for writes."""
        return self.is_leaving and (not self.writes_in_progress or now_s >= self._wait_until_s)
