"""Decide whether a worker or a service keeps crashing.

A crash loop begins with the third crash in a row of one version on one machine. Crashes are in a
row if each follows a restart, and comes within ``CRASH_GAP_MS`` of the one before. The loop ends
after that time without a crash, or when another version has replaced the crashing one.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from waypost._server.catalog.runs import CRASH_GAP_MS, split_runs
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost.model import ServiceName

LOOP_CRASHES: Final = 3
"""The number of crashes in a row that makes a loop. Two may still have one passing cause."""


def clock_text(time_ms: int) -> str:
    """Format a Unix time for a problem's message, whose readers may be in any time zone."""
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%H:%M:%S} UTC"


def is_replaced(version: str, first_crash_ms: int, replicas: Iterable[tuple[str, int]]) -> bool:
    """Return True if a version no longer runs, and another has started since its first crash.

    ``replicas`` has the version and the start time of each running replica. An older replica of
    another version does not count, because the crashing version is absent during each restart.
    """
    has_successor = False
    for running_version, since_ms in replicas:
        if running_version == version:
            return False
        if since_ms >= first_crash_ms:
            has_successor = True
    return has_successor


def worker_loops(catalog: Catalog, name: ServiceName, now_ms: int) -> list[Run]:
    """Return the crashed runs that belong to a worker's current crash loops, oldest first."""
    running, ended = split_runs(catalog, name)
    replicas = [(run.version, run.since_ms) for run in running]

    loops = list[Run]()
    for run in ended:
        is_recent_crash = bool(run.failure) and now_ms - run.since_ms < CRASH_GAP_MS
        is_repeated = is_recent_crash and run.crashes >= LOOP_CRASHES
        if is_repeated and not is_replaced(run.version, run.first_crash_ms, replicas):
            loops.append(run)
    return loops
