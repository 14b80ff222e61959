"""Lets a scheduled singleton run at most once for each time, although every machine has a timer.

A lock alone would let a late machine repeat a short job. The lock's key therefore stores the latest
*claim*, such as "2027-01-10T03:00:00+00:00 RUN_ID". A run is due if its schedule has a time after
that claim which has come. One claim covers all earlier times, whichever schedule they belong to.

Invariant: A claim is written under the lock, and only if the key has not changed since its check.
"""

import asyncio
import time
from collections.abc import Coroutine
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from statistics import median_low
from typing import Any, Final

from waypost._apps.file.schedules import next_times
from waypost._base.os.boot_clock import boot_clock_s
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.native import wire
from waypost._client.blocking import current_core
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.remembered_members import known_addresses
from waypost._client.registry import Registry
from waypost.errors import WaypostError
from waypost.model import Revision

# How far a machine's clock may be ahead of the registry's. Its claim would cancel the runs between.
AHEAD_MAX_S: Final = 60.0

# How often a waiting run checks whether another machine has claimed its time.
_CHECK_S: Final = 1.0

# How long a node may take to tell its time. One that is down delays the run by that much.
_CLOCK_S: Final = 1.0


class Skipped(Exception):
    """This machine must not run the job now. The message says why."""


class UnknownTimes(Exception):
    """systemd has not told the schedule's times, so a run may be due or not."""


class _NodeClocks:
    """The clocks of all nodes that respond. The nearest one may be this machine's own."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._offsets_s: dict[str, float] = {}  # From the boot clock, which is never set, by node.

    async def read(self) -> list[float]:
        """Return each node's Unix time. Only the first successful call asks the nodes."""
        if not self._offsets_s:
            status = await self._registry.status()
            self._note(status)

            nodes = current_core(self._registry).channel.identity.registry
            if nodes is not None and len(status.members) > 1:
                await asyncio.gather(*(self._ask(node, nodes) for node in known_addresses(nodes)))

        return [boot_clock_s() + offset_s for offset_s in self._offsets_s.values()]

    async def _ask(self, address: Address, nodes: ConnectionString) -> None:
        is_remembered = address not in nodes.addresses
        with suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(_CLOCK_S):
                connection = await open_connection(
                    address, _CLOCK_S, ClientOrigin(nodes), is_remembered=is_remembered
                )
                try:
                    self._note(wire.decode_status(await connection.request(wire.STATUS, b"")))
                finally:
                    connection.abort("closed by this client")

    def _note(self, status: wire.NodeStatus) -> None:
        self._offsets_s[status.node] = status.wall_ms / 1000 - boot_clock_s()


class Claims:
    """One run's view of its job's claims.

    Methods raise ``Skipped``, ``UnknownTimes`` and the registry's errors.
    """

    def __init__(
        self, registry: Registry, key: str, schedule: str, run_id: str, confirmation: Path
    ) -> None:
        self._registry = registry
        self._clocks = _NodeClocks(registry)
        self._key = key
        self._run_id = run_id
        self._times_after = cache(partial(next_times, schedule))

        # Without a claim, the times count from the deploy. The margin keeps a time that has come
        # just before a deploy confirmed the version again.
        try:
            self._deployed_s = confirmation.stat().st_mtime - AHEAD_MAX_S
        except OSError:
            self._deployed_s = 0.0

    async def check(self) -> Revision:
        """Return the key's revision if a run is due."""
        key = await self._registry.key(self._key)
        claimed_s, run_id = _parse(key.value if key else b"")
        revision = key.revision if key else 0
        if run_id == self._run_id:  # The claim was written, but its response was lost.
            return revision

        clocks_s = await self._clocks.read()
        ahead_s = time.time() - median_low(clocks_s)
        if ahead_s > AHEAD_MAX_S:
            raise Skipped(
                f"Its clock is {ahead_s:.0f} s ahead of the registry's. Synchronize the clocks."
            )

        # No machine can have claimed such a time, and it would suspend the job until then.
        if claimed_s is not None and claimed_s > max(clocks_s) + 2 * AHEAD_MAX_S:
            claimed_s = None

        after_s = self._deployed_s if claimed_s is None else claimed_s
        times = await asyncio.to_thread(self._times_after, max(0, after_s))
        if times is None:
            raise UnknownTimes
        if not times:
            raise Skipped("Its schedule has no further time.")
        if times[0] > time.time():
            started = "" if claimed_s is None else f"A run has started at {_text(claimed_s)}. "
            raise Skipped(
                f"{started}The next run is due at {_text(times[0])}. To run its command now, use "
                "'waypost exec'."
            )
        return revision

    async def while_due(self, wait: Coroutine[Any, Any, None]) -> None:
        """Await the lock, but not for the whole length of the run that has taken this time."""
        waiting = asyncio.create_task(wait)
        checking = asyncio.create_task(self._keep_checking())
        try:
            await asyncio.wait([waiting, checking], return_when=asyncio.FIRST_COMPLETED)
            await (checking if checking.done() else waiting)
        finally:
            waiting.cancel()
            checking.cancel()

    async def claim(self) -> None:
        """Claim all times until now. The caller must hold the lock."""
        revision = await self.check()
        value = f"{_text(time.time())} {self._run_id}"
        await self._registry.put_key(self._key, value, revision=revision)

    async def _keep_checking(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            try:
                await self.check()
            except WaypostError:  # The wait for the lock reports an outage.
                continue


def _parse(value: bytes) -> tuple[float | None, str]:
    """Return the Unix time and the run of a claim, or None and "" for any other value."""
    try:
        when, run_id = value.decode().split()
        return datetime.fromisoformat(when).timestamp(), run_id
    except ValueError, OverflowError:
        return None, ""


def _text(unix_s: float) -> str:
    return datetime.fromtimestamp(int(unix_s), UTC).isoformat()
