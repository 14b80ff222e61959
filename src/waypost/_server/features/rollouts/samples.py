"""Label the calls in a traffic report, so that the versions can be compared under equal conditions.

The latency of a call depends on the zones at both ends, and on how long the instance has been
running. A web page counts as one call, however many requests it makes.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.reports.traffic import Counts, InstanceCounts
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.features.rollouts.fleet import Fleet
from waypost.model import InstanceId

# A new instance is cold for this many calls. Lazy setup and small caches need fewer.
COLD_CALLS: Final = 100
# The consumer's zone in the path of a provider's report, which covers all its consumers.
_ANY_CONSUMER_ZONE: Final = ""
_UNNAMED: Final = ""  # The instance id in the rows of a reporter that names only the version.

Path = tuple[str, str]  # The zones of a consumer and of the instance that it calls.
# Whether an instance is in the plan's warm-up, has served few calls, or has served many.
Warmth = Literal["ignored", "cold", "warm"]


class PageLoads:
    """Replaces the success of a page load with the failure that one of its requests has caused.

    A page's requests, such as those for its scripts, all go to the version that served the page. If
    each of them counted, one visitor's failing page would look like many independent failures of
    that version. The ``page_role`` of a row says how its calls count:

    - "" marks ordinary calls. They include the page loads, which usually count as successes.
    - "part" marks the other requests of pages, which are left out.
    - "failure" marks the page loads that have failed because one of those requests did.

    A failed load thus appears as a success and as a failure, so one success is removed for it.
    """

    def __init__(self, new_version: str) -> None:
        self._new_version = new_version
        # The successes to be omitted, by identity and whether they are the canary's. A page may
        # fail after its load was reported. A later success is then omitted instead.
        self._to_omit = Counter[tuple[str, bool]]()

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
                # those calls, and is allowed more client errors (see ``comparison``).
                counts = replace(counts, requests=counts.requests - omitted)
            calls.append(replace(row, counts=counts))
        return calls


class Sample(NamedTuple):
    """The calls to one instance in one report."""

    is_new: bool
    path: Path
    warmth: Warmth
    counts: Counts


class Sampler:
    """Labels the rows of a report with their path, and with the warm-up of their instance."""

    def __init__(self, rule: RoutingRule) -> None:
        assert rule.rollout is not None
        self._rollout = rule.rollout
        self._is_old = rule.accepts
        # The time of each new instance's first report. Unnamed instances share `_UNNAMED`.
        self._first_ms: dict[InstanceId, int] = {}

        # The number of calls to each new instance that consumers have reported.
        self._called = Counter[InstanceId]()

        # The number of calls to each new instance that providers have reported.
        self._served = Counter[InstanceId]()

    def retain(self, fleet: Fleet, started: Collection[InstanceId]) -> None:
        """Forget the instances that have left or restarted."""
        departed = self._first_ms.keys() - fleet.members.keys() - {_UNNAMED}
        for name in departed.union(started):
            self._first_ms.pop(name, None)
            del self._called[name], self._served[name]

    def take(
        self, rows: Sequence[InstanceCounts], fleet: Fleet, now_ms: int, *, is_provider: bool
    ) -> list[Sample]:
        """Return the samples for the rows of a report, and advance the warm-up by their calls."""
        consumer_zone = _ANY_CONSUMER_ZONE if is_provider else self._guess_zone(rows, fleet)
        samples = list[Sample]()
        for row in rows:
            is_new = row.version == self._rollout.version
            path = (consumer_zone, fleet.zone_of(row))
            warmth = self._warmth(row.id, fleet, now_ms) if is_new else "warm"
            samples.append(Sample(is_new, path, warmth, row.counts))

        self._advance_warm_up(rows, self._served if is_provider else self._called, now_ms)
        return samples

    def _guess_zone(self, rows: Sequence[InstanceCounts], fleet: Fleet) -> str:
        """Return the likely zone of a report's consumer, which the report does not name.

        Consumers prefer their own zone, so it is the one with the most calls to the old version.
        """
        old_calls = Counter[str]()
        for row in rows:
            if row.version != self._rollout.version:
                old_calls[fleet.zone_of(row)] += row.counts.requests

        if old_calls:
            return max(old_calls, key=old_calls.__getitem__)
        return fleet.only_zone(filter(self._is_old, fleet.running))

    def _advance_warm_up(
        self, rows: Sequence[InstanceCounts], calls: Counter[InstanceId], now_ms: int
    ) -> None:
        """Add the new version's calls to ``calls``, and note each instance's first report."""
        for row in rows:
            if row.version == self._rollout.version:
                self._first_ms.setdefault(row.id, now_ms)
                calls[row.id] += row.counts.requests

    def _warmth(self, name: InstanceId, fleet: Fleet, now_ms: int) -> Warmth:
        if now_ms - self._first_ms.get(name, now_ms) < self._rollout.plan.warm_up_ms:
            return "ignored"
        # The calls without an instance id are spread over all instances of the new version.
        instances = max(1, fleet.running[self._rollout.version]) if name == _UNNAMED else 1
        calls = max(self._called[name], self._served[name])
        return "cold" if calls < COLD_CALLS * instances else "warm"
