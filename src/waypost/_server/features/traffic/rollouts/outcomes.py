"""Test whether more calls to a new version fail, are refused or hang than calls to the old one.

Each test counts one kind of bad call in a ``Round``, and passes three numbers to ``Evidence.add``:

1. The new version's bad calls.
2. The old version's bad calls, plus an *allowance*, which is a share of all its calls. Without it,
   a flawless old version would make every bad call of the new one look like a fault.
3. The *odds*, which are the tolerated ratio of the first two numbers. If the new version gets one
   call for every ten to the old one, and may be 1.25 times worse, the odds are 0.125.
"""

from collections.abc import Mapping
from typing import Final

from waypost._protocol.reports.traffic import OVERDUE_S, Counts, bucket_of
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.evidence import ERROR_FACTOR, Evidence
from waypost._server.features.traffic.rollouts.rounds import Round, count_above, mostly_redirects
from waypost._server.features.traffic.rollouts.signals import Signal

CLIENT_ERROR_RATE_MIN: Final = 0.05
"""The least allowance for client errors. A good version may validate requests more strictly."""
NO_ROUTE_RATE_MIN: Final = 0.002
"""The least allowance for ``NO_ROUTE_STATUSES``. It is low, because a rare path can be vital."""
NO_ROUTE_STATUSES: Final = ("404", "405", "410", "UNIMPLEMENTED")
"""The client errors with which servers respond to a path or a method that they lack."""
_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)
"""The latency bucket of the time after which a call without a response is *overdue*."""
_QUICK_BUCKET: Final = bucket_of(OVERDUE_S * 10**9 // 2)
"""The highest usual latency at which an overdue call is a fault, and not merely a slow call."""


class OutcomeComparison:
    """Turns the outcomes of one reporter's calls into evidence."""

    def __init__(
        self, plan: RolloutPlan, evidence: Mapping[Signal, Evidence], old_is_worse: Evidence
    ) -> None:
        """``evidence`` gets the results by kind of fault, and ``old_is_worse`` those in favor."""
        self._error_allowance = plan.max_error_increase / 100
        self._evidence = evidence
        self._old_is_worse = old_is_worse

    def compare(self, calls: Round) -> None:
        """Run all tests on the calls of one round."""
        odds = ERROR_FACTOR * calls.skew * calls.new.requests / calls.old.requests
        self._test_errors(calls, odds)
        self._test_missing_routes(calls, odds)
        self._test_client_errors(calls, odds)
        self._test_redirects(calls, odds)
        self._test_errors_in_reverse(calls)
        self._test_hangs(calls)

    def _test_errors(self, calls: Round, odds: float) -> None:
        allowance = self._error_allowance * calls.old.requests
        self._evidence["errors"].add(calls.new.errors, calls.old.errors + allowance, odds)

    def _test_missing_routes(self, calls: Round, odds: float) -> None:
        old_bad = _count_no_route(calls.old) + self._refusal_allowance(calls, NO_ROUTE_RATE_MIN)
        self._evidence["no_route"].add(_count_no_route(calls.new), old_bad, odds)

    def _test_client_errors(self, calls: Round, odds: float) -> None:
        old_bad = calls.old.client_errors + self._refusal_allowance(calls, CLIENT_ERROR_RATE_MIN)
        self._evidence["client_errors"].add(calls.new.client_errors, old_bad, odds)

    def _test_redirects(self, calls: Round, odds: float) -> None:
        """Count redirects like client errors, but only if most new calls are redirected."""
        new_bad = calls.new.redirects if mostly_redirects(calls.all_new) else 0
        old_bad = calls.old.redirects + self._refusal_allowance(calls, CLIENT_ERROR_RATE_MIN)
        self._evidence["redirects"].add(new_bad, old_bad, odds)

    def _refusal_allowance(self, calls: Round, rate_min: float) -> float:
        """Return the allowance for a kind of client error, as a number of calls.

        It includes the calls that only the old version fails or redirects, because the right
        response to those may be a client error.
        """
        rate = max(self._error_allowance, rate_min) + calls.share_repaired_from_errors()
        return rate * calls.old.requests

    def _test_errors_in_reverse(self, calls: Round) -> None:
        """Test whether the old version fails more often than the new one."""
        if calls.new.requests:
            odds = ERROR_FACTOR * calls.old.requests / calls.new.requests
            allowance = self._error_allowance * calls.new.requests
            self._old_is_worse.add(calls.old.errors, calls.new.errors + allowance, odds)

    def _test_hangs(self, calls: Round) -> None:
        """Compare the overdue calls, unless the old version's calls usually take almost as long."""
        usual_p90 = calls.all_old.quantile_bucket(0.9) or 0
        if usual_p90 > _QUICK_BUCKET:
            return

        old_attempts = _count_ended_or_overdue(calls.old)
        if old_attempts:
            allowance = (self._error_allowance + calls.share_repaired()) * old_attempts
            odds = ERROR_FACTOR * calls.skew * _count_ended_or_overdue(calls.new) / old_attempts
            self._evidence["overdue"].add(calls.new.overdue, calls.old.overdue + allowance, odds)


def _count_no_route(counts: Counts) -> int:
    return sum(counts.statuses.get(status, 0) for status in NO_ROUTE_STATUSES)


def _count_ended_or_overdue(counts: Counts) -> int:
    """Return the number of attempts that have ended in time, or have become overdue.

    A long attempt is reported twice: in ``overdue`` when it becomes overdue, and in ``requests``
    when it ends. The second report is left out here.
    """
    return counts.requests - count_above(counts, _OVERDUE_BUCKET) + counts.overdue
