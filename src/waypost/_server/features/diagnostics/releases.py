"""Find the times at which versions were deployed, which the console marks on its charts."""

from collections import Counter, deque
from itertools import takewhile
from typing import Final

import msgspec

from waypost._protocol.native.diagnostics import PastSplit
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.features.diagnostics import history
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.model import ServiceName

RELEASES_MAX: Final = 100
"""The maximum number of deployments, and of splits. More marks would hide a chart."""


class Deployment(msgspec.Struct, frozen=True):
    """The arrival of the first instance of a version."""

    time_ms: int
    version: str


class Releases(msgspec.Struct, frozen=True):
    """The latest deployments and changes to the split of a service, newest first."""

    deployments: list[Deployment]
    splits: list[PastSplit]


async def deployments_of(catalog: Catalog, service: ServiceName, since_ms: int) -> list[Deployment]:
    """Return the deployments after a time, or all that are still in the history, newest first.

    Adding an instance of a running version is no deployment, and neither is restarting all of them.
    """
    since_ms = max(since_ms, history.begins_ms(catalog.history))
    before = await history.service_at(catalog, service, since_ms)
    versions = {
        record.instance.id: record.instance.version
        async for record in cooperatively(before.records)
    }
    # Replay the changes, and track the version of each instance and the instances per version.
    counts = Counter(versions.values())
    last_stopped = ""  # The version of the instance that was removed or replaced most recently.

    rows = history.rows_of(catalog.history, service, catalog.revision)

    def is_recent(change: tuple[int, object, object]) -> bool:
        time_ms, _kind, _row = change
        return time_ms > since_ms

    changes = await list_cooperatively(takewhile(is_recent, rows))

    deployments = deque[Deployment](maxlen=RELEASES_MAX)
    async for time_ms, kind, row in cooperatively(reversed(changes)):
        instance = unpack(row).instance
        version = instance.version
        is_running = kind != "down"

        # Judge the change by the state before it.
        is_first_instance = is_running and counts[version] == 0
        is_restart = not versions and version == last_stopped
        if version and is_first_instance and not is_restart:
            deployments.appendleft(Deployment(time_ms, version))

        # Then apply the change, which ends or replaces any earlier record of the instance.
        if instance.id in versions:
            last_stopped = versions.pop(instance.id)
            counts[last_stopped] -= 1
        if is_running:
            versions[instance.id] = version
            counts[version] += 1

    return list(deployments)
