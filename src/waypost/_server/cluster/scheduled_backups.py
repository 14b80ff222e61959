"""Save and verify backups periodically, and prune the older ones.

Old backups are deleted only after a new one has been verified. Backups of other clusters or nodes
are never deleted.

Backups that are dated in the future form a second group, to which the retention policy applies
separately. They thus cannot displace new backups. Nor are they all deleted, because the clock may
be wrong now instead of when they were saved.
"""

import asyncio
import logging
import os
import time
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from waypost._base.os.files import create_directory, sync_to_disk
from waypost._base.protocol.native.diagnostics import BackupSchedule
from waypost._base.protocol.problems import NodeProblem
from waypost._server.cluster.inspection import inspect_snapshot
from waypost._server.registry.auth.principals import SOCKET, OperatorPrincipal, using_principal
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.errors import CorruptData, WaypostError

log = logging.getLogger("waypost.cluster")

# The delay before retrying a failed backup. One minute is short enough to recover quickly and long
# enough not to flood the log with errors.
RETRY_S: Final = 60.0

_STAMP: Final = "%Y%m%dT%H%M%SZ"


class _Retention(NamedTuple):
    """Keep the newest backup of each of the latest ``periods`` periods that have one."""

    period_format: str  # A `strftime` format that gives the same text for all times in one period.
    periods: int


# The 12 most recent, 7 daily and 8 weekly backups. At most 27 files cover about two months.
RETENTION: Final = (
    _Retention(_STAMP, periods=12),  # Each backup is a period of its own.
    _Retention("%F", periods=7),  # Days
    _Retention("%G-%V", periods=8),  # Weeks
)


def worth_keeping(times: Collection[datetime], now: datetime) -> set[datetime]:
    """Apply ``RETENTION`` to the backups up to ``now``, and separately to the later ones."""
    past = {saved_at for saved_at in times if saved_at <= now}
    retained: set[datetime] = set()
    for group in (past, set(times) - past):
        for period_format, periods in RETENTION:
            # A later backup replaces an earlier one of the same period.
            newest = {saved_at.strftime(period_format): saved_at for saved_at in sorted(group)}
            retained.update(list(newest.values())[-periods:])
    return retained


class ScheduledBackups:
    """Saves a backup in ``folder`` every ``every_s`` seconds, and reports overdue backups."""

    def __init__(self, registry: NodeRegistry, folder: Path, every_s: float) -> None:
        node = registry.node
        self._node = node
        self._registry = registry
        self._folder = folder
        self._every_s = every_s
        self._prefix = f"{node.cluster}-{node.name}-"

        # The time of the latest backup on the monotonic clock, which is immune to clock jumps.
        self._saved_s = time.monotonic()

        self._has_read_folder = False
        self._has_backup = False
        self._last_error = ""

        registry.metrics.add(self._metrics)
        node.problems.add(self._problems)

    async def run(self) -> None:
        while True:
            try:
                if not self._has_read_folder:
                    await self._resume_schedule()
                await asyncio.sleep(self._saved_s + self._every_s - time.monotonic())
                with using_principal(OperatorPrincipal(self._node.writes, protocol=SOCKET)):
                    await self._save()
                self._saved_s = time.monotonic()
                self._last_error = ""
                self._has_backup = True
            except (OSError, WaypostError) as error:
                self._last_error = f"Could not save a backup in {self._folder}: {error}"
                log.error("%s", self._last_error)
                await asyncio.sleep(min(RETRY_S, self._every_s))

    async def _resume_schedule(self) -> None:
        """Take the time of the latest backup from the files in the folder."""
        age_s = await asyncio.to_thread(self._age_on_disk_s)
        # Without a backup, assume that one interval has passed, so one is due now.
        self._saved_s = time.monotonic() - (self._every_s if age_s is None else age_s)
        self._has_read_folder = True
        self._has_backup = age_s is not None

    def _age_on_disk_s(self) -> float | None:
        """Return the age of the newest backup file, or None if there is none.

        Files that are dated in the future are ignored, because their real age is unknown.
        """
        ages_s = [time.time() - saved_at.timestamp() for saved_at in self._known()]
        return min((age_s for age_s in ages_s if age_s >= 0), default=None)

    def schedule(self) -> BackupSchedule:
        age_s = time.monotonic() - self._saved_s
        return BackupSchedule(self._every_s, age_s if self._has_backup else None)

    def _problems(self) -> list[NodeProblem]:
        age_s = time.monotonic() - self._saved_s
        message = self._last_error
        if not message and age_s > 2 * self._every_s + RETRY_S:
            message = f"The latest backup is {age_s:.0f} s old. Check the disk of {self._folder}."
        return [NodeProblem("BackupOverdue", "error", message)] if message else []

    def _known(self) -> dict[datetime, Path]:
        """Return this node's backup files by the time in their names. Create a missing folder."""
        create_directory(self._folder)
        paths = self._folder.glob(f"{self._prefix}{'[0-9]' * 8}T{'[0-9]' * 6}Z.snap")
        return {
            datetime.fromisoformat(path.stem.removeprefix(self._prefix)): path for path in paths
        }

    async def _save(self) -> None:
        part = self._folder / f".{self._prefix}part"
        _, chunks = await self._registry.admin.backup("linearizable")
        await asyncio.to_thread(create_directory, self._folder)

        try:
            part.unlink(missing_ok=True)
            descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                for chunk in chunks:
                    await asyncio.to_thread(file.write, chunk)
            await asyncio.to_thread(self._keep, part)
        finally:
            part.unlink(missing_ok=True)

    def _keep(self, part: Path) -> None:
        """Verify a temporary file, give it its final name, and prune the older backups."""
        sync_to_disk(part)
        snapshot, contents = inspect_snapshot(part)
        if contents is None:
            raise CorruptData(
                f"The backup cannot be read back ({snapshot.damage}). Check the disk."
            )

        now = datetime.now(UTC)
        part.replace(self._folder / f"{self._prefix}{now:{_STAMP}}.snap")
        sync_to_disk(self._folder)

        known = self._known()
        for saved_at in known.keys() - worth_keeping(known, now):
            known[saved_at].unlink()
        latest = max(known, default=now)
        if latest > now:
            log.warning(
                "The backup %s is dated in the future, so it is not the newest one. Correct this "
                "node's clock, or delete the backups with wrong dates.",
                known[latest],
            )

    def _metrics(self) -> list[Metric]:
        return [
            metric("waypost_backup_age_seconds", time.monotonic() - self._saved_s),
            metric("waypost_backup_interval_seconds", self._every_s),
        ]
