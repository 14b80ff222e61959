"""Count each load of a web page as one call. See ``PageRole``.

A page's requests all go to one version. If each of them counted, one visitor's failing page would
look like many independent failures of that version.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from waypost._protocol.reports.traffic import InstanceCounts


class PageLoads:
    """Replaces the success of a page load with the failure that one of its requests has caused."""

    def __init__(self) -> None:
        self._owed = Counter[tuple[str, str]]()
        """The successes that are still to be omitted, by identity and version.

        A page may fail after its load was reported. A later success is then omitted instead.
        """

    def as_calls(self, identity: str, rows: Sequence[InstanceCounts]) -> list[InstanceCounts]:
        """Return the rows of a report that a rollout compares, without changing the report."""
        calls = [row for row in rows if row.page_role == "failure"]
        for row in calls:
            self._owed[identity, row.version] += row.counts.requests

        for row in rows:
            if row.page_role:
                continue
            counts = row.counts
            successes = counts.requests - counts.errors - counts.client_errors
            if omitted := min(successes, self._owed[identity, row.version]):
                self._owed[identity, row.version] -= omitted
                # The latencies remain, because those pages have loaded.
                counts = replace(counts, requests=counts.requests - omitted)
            calls.append(replace(row, counts=counts))
        return calls
