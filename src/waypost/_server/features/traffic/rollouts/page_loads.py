"""Count each load of a web page as one call in a rollout.

A page's requests, such as those for its scripts, all go to the version that served the page. If
each of them counted, one visitor's failing page would look like many independent failures of that
version. The ``page_role`` of a report's row says how its calls count:

- "" marks ordinary calls. They include the page loads, which usually count as successes.
- "part" marks the other requests of pages, which are left out.
- "failure" marks the page loads that have failed because one of those requests did.

A failed load thus appears twice, as a success and as a failure, so one success is removed for it.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from waypost._protocol.reports.traffic import InstanceCounts


class PageLoads:
    """Replaces the success of a page load with the failure that one of its requests has caused."""

    def __init__(self, new_version: str) -> None:
        self._new_version = new_version
        self._to_omit = Counter[tuple[str, bool]]()
        """The successes to be omitted, by identity and whether they are the canary's.

        A page may fail after its load was reported. A later success is then omitted instead.
        """

    def as_calls(self, identity: str, rows: Sequence[InstanceCounts]) -> list[InstanceCounts]:
        """Return the rows of a report that a rollout compares, without changing the report."""
        calls = [row for row in rows if row.page_role == "failure"]
        for row in calls:
            self._to_omit[identity, row.version == self._new_version] += row.counts.requests

        for row in rows:
            if row.page_role:
                continue

            key = identity, row.version == self._new_version
            counts = row.counts
            successes = counts.requests - counts.errors - counts.client_errors
            omitted = min(successes, self._to_omit[key])
            if omitted:
                self._to_omit[key] -= omitted
                # Keep the latencies and redirects, because those pages did load. Also, a canary
                # with fewer redirects than an old version that mostly redirects is taken to repair
                # those calls, and is allowed more client errors (see ``rounds``).
                counts = replace(counts, requests=counts.requests - omitted)
            calls.append(replace(row, counts=counts))
        return calls
