"""Find the services whose calls fail, from the calls that consumers and providers report.

A retry that succeeds is no failure. Each calling identity is judged alone, so that the successes of
one never hide the failures of another. The calls of one identity are enough to report a service,
but only if the service has existed, because any client can invent a name.

Each report leads to a new judgment of its identity:

- The evidence is the latest calls. If there are few, older ones are added.
- The judgment is valid until the identity's next report is overdue.
- The calls are retained until the identity has been idle for ``FORGET_S``.

For example, a client whose only call in each minute fails is failing from its third call on. If it
then stops calling, the judgment lapses after two minutes, and the calls are forgotten after ten.

Some callers send no reports. To cover them, the errors that a service's providers report beyond
those that its consumers report can also make it failing. The other errors of a provider are
ignored, because it cannot know whether a retry has succeeded.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final

from waypost._base.protocol.reports.failures import (
    FAILING_SHARE,
    SAMPLE_MIN,
    Period,
    current_period,
    latest,
    level_of,
)
from waypost._base.protocol.reports.traffic import REPORT_S, CallCounts
from waypost._server.features.traffic.store import ROWS_MAX
from waypost._server.features.traffic.window import ProviderOnlyErrors
from waypost._server.registry.consumers import CALLED_S
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import ServiceName

# The age below which calls always count. It covers two reports of each calling process.
_LATEST_S: Final = 2 * REPORT_S

# The number of periods that are retained. Even at one call in each, they can show a fault.
_PERIODS_MAX: Final = 8

# The number of calls (20) that is a large enough sample. `level_of` says "failing" if a quarter of
# the calls fail, and at least five do.
_CALLS_MIN: Final = SAMPLE_MIN / FAILING_SHARE

# How long a judgment lasts at least, which is more than the longest interval between reports.
VALID_MIN_S: Final = 20.0

# How long a judgment lasts at most, so that a consumer that has stopped is soon ignored.
VALID_MAX_S: Final = 120.0

# How long the calls of an idle identity are retained, so that rare failures can add up.
FORGET_S: Final = 600.0

# The name that takes the place of an identity if only the providers report the failures.
PROVIDERS: Final = "its providers"


@dataclass(slots=True)  # Each report writes its fields, which is slower in a Struct.
class _Caller:
    """The latest calls of one identity to one service."""

    periods: list[Period] = field(default_factory=list[Period])
    is_failing: bool = False

    # The time at which the next report is overdue. From then on, `is_failing` is ignored.
    until_s: float = 0.0

    unrouted_s: float = -inf  # The time of the latest call that found no instance.

    def add(self, counts: CallCounts, now_s: float) -> None:
        periods = self.periods
        period = current_period(periods, Period, now_s, keep=_PERIODS_MAX)
        period.succeeded += counts.answered
        period.failed += counts.failed
        if counts.no_instance:
            self.unrouted_s = now_s

        # The next report is overdue after twice the longest recent gap, within fixed bounds.
        gaps_s = [later.began_s - earlier.began_s for earlier, later in pairwise(periods)]
        gap_s = max(gaps_s, default=0)
        self.until_s = now_s + min(max(VALID_MIN_S, 2 * gap_s), VALID_MAX_S)
        self._decide(now_s)

    def _decide(self, now_s: float) -> None:
        """Set ``is_failing`` from the periods of the last ``_LATEST_S``.

        If those have a failure but too few calls for a judgment, older periods count as well.
        """

        def is_old(period: Period) -> bool:
            return now_s - period.began_s >= _LATEST_S

        sample = latest(reversed(self.periods), is_old, calls_min=0)
        if sample.failed and sample.calls < _CALLS_MIN:
            sample = latest(reversed(self.periods), is_old, calls_min=_CALLS_MIN)
        self.is_failing = sample.level == "failing"


class CallHealth:
    def __init__(self) -> None:
        # The failing services as of the latest `judge`, each with an identity that says so.
        self.failing: dict[ServiceName, str] = {}
        # The services in which recent calls found no instance, each with the calling identity.
        self.unrouted: list[tuple[ServiceName, str]] = []
        self._callers: dict[ServiceName, dict[str, _Caller]] = {}
        # The services that have existed at some time since their first reported call.
        self._known: set[ServiceName] = set()
        self._limit = SharedLimit(ROWS_MAX)

    def add(self, identity: str, service: ServiceName, counts: CallCounts, now_s: float) -> None:
        caller = self._callers.get(service, {}).get(identity)
        if caller is None:
            if not self._limit.take(identity):
                return
            caller = _Caller()
            self._callers.setdefault(service, {})[identity] = caller
        caller.add(counts, now_s)

    def judge(
        self,
        now_s: float,
        exists: Callable[[ServiceName], bool],
        provider_only_errors: Mapping[ServiceName, ProviderOnlyErrors] = {},
    ) -> Steps[None]:
        """Update ``failing`` and ``unrouted``, and forget the identities that no longer call."""
        failing = dict[ServiceName, str]()
        unrouted = list[tuple[ServiceName, str]]()
        for service, callers in list(self._callers.items()):
            if service not in self._known and exists(service):
                self._known.add(service)

            failed_callers = list[str]()
            for identity, caller in list(callers.items()):
                if now_s - caller.unrouted_s < CALLED_S:
                    unrouted.append((service, identity))
                if now_s - caller.periods[-1].began_s > FORGET_S:
                    del callers[identity]
                    self._limit.add(identity, -1)
                elif now_s < caller.until_s and caller.is_failing:
                    failed_callers.append(identity)
                yield

            if failed_callers and service in self._known:
                failing[service] = min(failed_callers)
            elif not callers:
                del self._callers[service]
                self._known.discard(service)

        for service, (errors, served) in provider_only_errors.items():
            if level_of(round(errors), served) == "failing":
                failing.setdefault(service, PROVIDERS)
            yield

        self.failing = dict(sorted(failing.items()))
        self.unrouted = unrouted
