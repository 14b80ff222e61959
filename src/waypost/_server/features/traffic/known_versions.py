"""Keep the versions and instance ids that a client has invented out of the stored traffic.

A traffic report has one *row* of counts for each instance that was called.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import InstanceCounts
from waypost._server.catalog.rows import by_version as rows_by_version
from waypost._server.catalog.state import Catalog
from waypost._server.features.traffic.store import TrafficStore
from waypost.model import Revision, ServiceName

_RESCAN_S_PER_INSTANCE: Final = 0.001
"""The pause between two scans of a service. A scan takes about 0.1% of the pause."""


class _Scan(NamedTuple):
    """The versions of a service's instances at one revision, and the time of that scan."""

    revision: Revision
    scanned_s: float
    versions: frozenset[str]


class KnownVersions:
    """Checks the rows of reports against the catalog and the stored traffic."""

    def __init__(
        self, catalog: Callable[[], Catalog], store: TrafficStore, now_s: Callable[[], float]
    ) -> None:
        self._catalog = catalog
        self._store = store
        self._now_s = now_s
        self._scans: dict[ServiceName, _Scan] = {}

    def known_rows(self, name: ServiceName, rows: list[InstanceCounts]) -> list[InstanceCounts]:
        """Drop the rows of unknown versions, and clear the ids of unknown instances.

        A version stays known after its instances are gone, because they may have crashed.
        """
        records = self._catalog().service(name) or {}
        stored = self._store.services.get(name)
        stored_versions = stored.versions if stored else ()

        known: list[InstanceCounts] = []
        for row in rows:
            if row.id not in records:
                row.id = ""
            if (
                row.version in stored_versions
                or (row.id and records[row.id].instance.version == row.version)
                or row.version in self._registered_versions(name, len(records))
            ):
                known.append(row)
        return known

    def _registered_versions(self, name: ServiceName, instances: int) -> frozenset[str]:
        """Return the versions of a service's instances, for the rows that name no instance."""
        catalog = self._catalog()
        scan = self._scans.get(name)
        now_s = self._now_s()
        revision = catalog.service_revision(name)
        if revision is None:
            return frozenset()

        if scan is not None:
            # A scan reads all instances, so a large service that keeps changing is scanned rarely.
            is_too_soon = now_s - scan.scanned_s < instances * _RESCAN_S_PER_INSTANCE
            if scan.revision == revision or is_too_soon:
                return scan.versions

        versions = frozenset(rows_by_version(catalog.rows(name)))
        self._scans[name] = _Scan(revision, now_s, versions)
        return versions

    def forget_removed_services(self) -> None:
        """Drop the scans of the services that no longer exist."""
        exists = self._catalog().service
        self._scans = {name: scan for name, scan in self._scans.items() if exists(name)}
