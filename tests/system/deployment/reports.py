"""Check that every source of traffic reports works again after a fault."""

import contextlib
import http.client
import itertools
import re
from collections import Counter
from collections.abc import Collection
from typing import Final

from tests.system.deployment.calls import SERVICE_PORT
from tests.system.deployment.plain_consumers import request
from tests.system.deployment.registries import RaftRegistry

_COUNTER: Final = re.compile(
    r'^waypost_traffic_requests_total\{service="orders",source="(\w+)",.*\} (\S+)$', re.MULTILINE
)
_markers = itertools.cycle(range(409, 418))
"""Client errors that no consumer causes. The figures forget each one before its next use."""


class FreshReports:
    """Looks for reports about orders that arrive after this object was created."""

    def __init__(
        self, registry: RaftRegistry, sources: Collection[str], providers: Collection[str]
    ) -> None:
        """``sources`` are those on the consumers' side, and ``providers`` are addresses."""
        self._registry, self._sources = registry, sources
        self._before = Counter[str]()
        # The providers' counters are up to a minute late, so each provider serves its own status.
        self._markers = {host: str(next(_markers)) for host in providers}
        self.missing()  # This sends the markers.

    def missing(self) -> list[str]:
        """Return the sources and the providers that have not reported yet."""
        requests = self._requests_by_source()
        traffic = self._registry.api("traffic/orders") or {}
        statuses = (traffic.get("providers") or {}).get("statuses", ())
        silent = [host for host, status in self._markers.items() if status not in statuses]
        if silent:
            # The figures advance in steps of 10 s. Only the step that shows the markers is new.
            self._before = requests
        for host in silent:
            with contextlib.suppress(OSError, http.client.HTTPException):
                request(host, SERVICE_PORT, f"/status/{self._markers[host]}")
        return [
            *(
                f"the source {name}"
                for name in self._sources
                if not (requests - self._before)[name]
            ),
            *(f"the provider at {host}" for host in silent),
        ]

    def _requests_by_source(self) -> Counter[str]:
        requests = Counter[str]()
        for node in self._registry.nodes:
            for source, count in _COUNTER.findall(self._registry.metrics(node)):
                requests[source] += int(float(count))
        return requests
