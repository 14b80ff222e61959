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

    def __init__(self, new_version: str) -> None:
        self._new_version = new_version
        self._owed = Counter[tuple[str, bool]]()
        """The successes to be omitted, by identity and whether they are the canary's.

        A page may fail after its load was reported. A later success is then omitted instead.
        """

    def as_calls(self, identity: str, rows: Sequence[InstanceCounts]) -> list[InstanceCounts]:
        """Return the rows of a report that a rollout compares, without changing the report."""
        calls = [row for row in rows if row.page_role == "failure"]
        for row in calls:
            self._owed[identity, row.version == self._new_version] += row.counts.requests

        for row in rows:
            if row.page_role:
                continue

            key = identity, row.version == self._new_version
            counts = row.counts
            successes = counts.requests - counts.errors - counts.client_errors
            if omitted := min(successes, self._owed[key]):
                self._owed[key] -= omitted
                # The latencies and redirects remain, because those pages have loaded. A lower share
                # of redirects would look like a repair, which excuses client errors.
                counts = replace(counts, requests=counts.requests - omitted)
            calls.append(replace(row, counts=counts))
        return calls
