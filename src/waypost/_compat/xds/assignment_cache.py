"""Cache the *assignments* of each service, which are its endpoints as encoded for xDS."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._compat.xds.endpoints import numeric
from waypost._compat.xds.resources import Assignments, assignments_of
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import at_once, in_slices, is_large
from waypost.model import Revision, ServiceName

log = logging.getLogger("waypost.api.xds")
_WARNED_MAX: Final = 1_000
"""The maximum number of services for which ``_warn_unreachable`` logs a warning.

The limit bounds both the log output and the memory used to track the warnings.
"""


class _Prepared(NamedTuple):
    """The assignments of a large service, and the service's revision when they were encoded."""

    revision: Revision | None
    assignments: Assignments


class AssignmentCache:
    """The assignments of a node's services, which several resources of a service share.

    The assignments of a small service are encoded on demand, and are dropped when it changes.

    Those of a large service take too long to encode in one step, so ``prepare_large`` encodes them
    in time slices. They remain in use after a change, until ``prepare_large`` replaces them, or the
    service becomes small or disappears.
    """

    def __init__(self, catalog: Callable[[], CatalogReader]) -> None:
        self._catalog = catalog
        self._small: dict[ServiceName, Assignments] = {}
        self._large: dict[ServiceName, _Prepared] = {}
        self._warned: set[ServiceName] = set()
        self._preparing = asyncio.Lock()

    async def prepare_large(self, service: ServiceName) -> None:
        """Encode a large service's assignments in time slices, unless they are recent."""
        before = self._large.get(service)
        async with self._preparing:
            catalog = self._catalog()
            is_up_to_date = before is not None and not self.is_outdated(service)
            if is_up_to_date:
                return
            # If another stream has prepared the service while this one waited for the lock, that
            # result is recent enough.
            if self._large.get(service) is not before:
                return

            revision = catalog.service_revision(service)
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            assignments = await in_slices(assignments_of(catalog.records(service), rule, calls))
            self._large[service] = _Prepared(revision, assignments)

    def is_outdated(self, service: ServiceName) -> bool:
        """Return True if a large service has changed since it was prepared."""
        prepared = self._large.get(service)
        if prepared is None:
            return False
        return prepared.revision != self._catalog().service_revision(service)

    def find(self, service: ServiceName) -> Assignments:
        """Return the assignments of a known service, and encode them now if none are cached."""
        catalog = self._catalog()
        if service in self._large and is_large(catalog.rows(service)):
            return self._large[service].assignments

        self.discard_large(service)  # The service may have become small.
        if service not in self._small:
            records = (catalog.service(service) or {}).values()
            self._warn_unreachable(service, [record.instance.host for record in records])
            rule = catalog.routing(service)
            calls = catalog.call_settings(service)
            self._small[service] = at_once(assignments_of(records, rule, calls))
        return self._small[service]

    def forget(self, service: ServiceName) -> None:
        """Drop the assignments of a changed service, unless it is large and still exists."""
        self._small.pop(service, None)
        if service in self._large and self._catalog().service(service) is None:
            self.discard_large(service)

    def discard_large(self, service: ServiceName) -> None:
        self._large.pop(service, None)

    def clear(self) -> None:
        self._small.clear()
        self._large.clear()

    def _warn_unreachable(self, service: ServiceName, hosts: list[str]) -> None:
        """Log a warning, once per service, if an instance's host is not an IP address."""
        host_names = [host for host in hosts if not numeric(host)]
        if host_names and service not in self._warned and len(self._warned) < _WARNED_MAX:
            self._warned.add(service)
            log.warning(
                "Service %s has %d of %d instances registered with a host name, such as %r. xDS "
"omits them because it only supports IP addresses. Register them by IP address.",
                service, len(host_names), len(hosts), host_names[0],
            )  # fmt: skip
