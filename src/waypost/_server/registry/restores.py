"""Record in the log that the registry was restored from a backup, and track the time after that.

Every restore and disaster recovery gives the registry a new cluster id. Each of its nodes proposes
``MarkRestored`` until the catalog has that id, and meanwhile accepts no other writes. Otherwise,
the command could mark an instance as unconfirmed whose provider has already confirmed it.

For a short time after the restore, lookups without a confirmed instance fail, so that clients keep
their own, newer caches.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from waypost._base.protocol.native.commands import MarkRestored, Outcome
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.rows import Row, confirmed, unpack
from waypost._server.registry.writes.queue import WriteQueue
from waypost.errors import WaypostError
from waypost.model import is_resolvable

# How long after a restore lookups fail instead of returning only unconfirmed instances. Python
# providers and agents return within this time. A longer one would lock out new consumers of a
# service whose providers renew rarely.
RETURN_MS: Final = 10_000

# How long `Restore.recorded` waits for `MarkRestored`, which delays the start of a node.
MARK_WAIT_S: Final = 5.0

PENDING: Final = "The registry was restored, and has not written its first entry yet."
RECENT: Final = (
    "The registry was just restored, and is waiting for providers to return. Try again in a few "
    "seconds."
)


class Restore:
    """One node's view of the registry's last restore."""

    def __init__(self, writes: WriteQueue, clock: Callable[[], int]) -> None:
        self._writes = writes
        self._clock = clock
        self._cluster = ""  # The registry's id if it results from a restore, and otherwise empty.
        self._is_proposing = False
        self._has_completed = asyncio.Event()

    def begin(self, cluster: str) -> None:
        """Note that the id ``cluster`` results from a restore, which may not be recorded yet."""
        self._cluster = cluster
        self.tick()

    @property
    def is_pending(self) -> bool:
        """Whether the catalog still presents the backup's instances as confirmed."""
        return bool(self._cluster) and self._writes.catalog.restored_as != self._cluster

    @property
    def is_recent(self) -> bool:
        """Whether the providers that are running may not have returned yet."""
        catalog = self._writes.catalog
        if not (self._cluster or catalog.restored_as):
            return False

        now_ms = self._writes.cluster_ms(self._clock())
        return self.is_pending or now_ms < catalog.restored_ms + RETURN_MS

    def lacks_confirmed(self, rows: list[Row]) -> bool:
        """Return True if none of a service's rows is usable and confirmed."""
        if self.is_pending:
            return True
        records = map(unpack, confirmed(rows))
        return not any(map(is_resolvable, records))

    def problems(self) -> list[NodeProblem]:
        return [NodeProblem("ComponentDown", "critical", PENDING)] if self.is_pending else []

    async def recorded(self) -> None:
        """Wait briefly until the log has recorded the restore, if there was one."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MARK_WAIT_S):
                if self.is_pending:
                    await self._has_completed.wait()

    def tick(self) -> None:
        """Propose ``MarkRestored`` if the catalog has not recorded the restore yet."""
        if self.is_pending and not self._is_proposing:
            self._is_proposing = True
            self._writes.own.offer([MarkRestored(self._cluster)], self)

    # The write queue reports the result of the proposal to these methods.

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        self._has_completed.set()

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self._is_proposing = False
