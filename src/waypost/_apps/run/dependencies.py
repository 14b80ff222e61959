"""Delays a scheduled run until the services that it calls are ready, as after a boot.

The run is recorded, and its ``timeout`` begins, only after this wait. No error reaches the caller.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from waypost._base.os.terminal import warn
from waypost._client.blocking import current_core
from waypost._client.connect import connect
from waypost._client.registry import Registry
from waypost.errors import Denied, WaypostError

# The limit for the whole wait. It allows for the recovery of a database after a power cut.
WAIT_S: Final = 300.0

# How long the registry may still list an instance that a power cut has ended. Such an instance gets
# a full lease, of 10 s by default, after the node's start and its election.
SETTLE_S: Final = 20.0

# How long after its start a node without a quorum counts as starting, and not as down. The other
# machines may boot more slowly.
QUORUM_S: Final = 60.0

_POLL_S: Final = 1.0
_BOOT_FOLDER: Final = Path("/run/systemd/system")  # systemd creates it, also in a container.


async def wait_for_services(services: Sequence[str], server: str) -> None:
    """Return once each service has a healthy instance, the registry is down, or the time is up."""
    # Just after a boot, neither a healthy instance nor a silent registry proves anything.
    await asyncio.sleep(min(SETTLE_S, SETTLE_S - _seconds_since_boot()))

    with suppress(TimeoutError, WaypostError):  # The run itself reports such an error.
        async with connect(server, namespace="", cache_dir=None, report_traffic=False) as registry:
            await _poll(registry, services)


async def _poll(registry: Registry, services: Sequence[str]) -> None:
    now = asyncio.get_running_loop().time
    deadline_s = now() + WAIT_S
    settled_s = now()
    announced = list[str]()
    missing = list(services)

    while now() < deadline_s:
        async with current_core(registry).channel.unless_silent():
            status = await registry.status()
            if status.writable:
                missing = [name for name in services if not await _is_ready(registry, name)]
            elif status.uptime_s < QUORUM_S:
                settled_s = now() + SETTLE_S
            else:
                return

        is_settled = status.uptime_s >= SETTLE_S and now() >= settled_s
        if is_settled and not missing:
            return

        if missing and missing != announced:
            announced = missing
            warn(f"Waiting up to {deadline_s - now():.0f} s for {', '.join(missing)}.")
        await asyncio.sleep(_POLL_S)

    warn(f"The job starts after waiting {WAIT_S:g} s in vain.")


async def _is_ready(registry: Registry, service: str) -> bool:
    try:
        result = await registry.resolve(service)
    except Denied:  # The release that grants the call may not be applied yet.
        return True
    return any(not record.suspect for record in result.records)


def _seconds_since_boot() -> float:
    try:
        return time.time() - _BOOT_FOLDER.stat().st_mtime
    except OSError:
        return float("inf")
