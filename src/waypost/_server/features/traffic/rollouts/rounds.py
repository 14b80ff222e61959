"""One *round* of a rollout's comparison: the calls to both versions since the previous round.

A new version may *repair* calls that the old one fails, refuses or redirects. It may then answer
them slowly or with a client error, without being worse. If the old version fails 30% of its calls
at once and the new one fails none, then 30% of the new version's calls may well be slower. The
tests therefore allow the new version that many more bad calls.
"""

from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import Counts

_REPAIR_MARGIN: Final = 1.25
"""The factor that turns the measured share of repaired calls into an upper estimate."""


class Round(NamedTuple):
    """The calls of one reporter that are compared together. The old version has at least one."""

    interval: int
    """The number of the current report interval."""
    new: Counts
    old: Counts
    all_new: Counts
    """The new version's calls in this round and all earlier ones."""
    all_old: Counts
    """The old version's calls in this round and all earlier ones."""
    skew: float
    """The factor, at least 1, by which the ratio of new to old calls is lower than it should be.

    Suppose that the new version's share rises to 50% late in a round, which then has 100 new and
    400 old calls. An outage after the rise fails equally many calls on both versions, so the tests
    must tolerate a ratio of 1:1 and not of 1:4. The skew is 4.
    """

    def share_repaired_from_errors(self) -> float:
        """Return the share of the calls that only the old version fails or redirects."""
        return self._old_excess(self.new.errors, self.old.errors) + self._repaired_redirects()

    def share_repaired(self) -> float:
        """Return the share of the calls that only the old version fails, refuses or redirects."""
        new_unserved = self.new.errors + self.new.client_errors
        old_unserved = self.old.errors + self.old.client_errors
        return self._old_excess(new_unserved, old_unserved) + self._repaired_redirects()

    def _repaired_redirects(self) -> float:
        if not mostly_redirects(self.all_old):
            return 0.0
        return self._old_excess(self.new.redirects, self.old.redirects)

    def _old_excess(self, new_bad: int, old_bad: int) -> float:
        """Return an upper estimate of how much the old version's share of bad calls is higher."""
        old_share = old_bad / self.old.requests
        new_share = new_bad / max(self.new.requests, 1)
        return max(0.0, _REPAIR_MARGIN * (old_share - new_share))


def mostly_redirects(counts: Counts) -> bool:
    """Return True if a version redirects most of its calls, which suggests that it is broken.

    Fewer redirects are normal, because a version may move a page, or redirect after a form.
    """
    return counts.redirects > counts.requests / 2


def count_above(counts: Counts, bucket: int) -> int:
    """Return the number of calls that were slower than a latency bucket."""
    return sum(count for other, count in counts.latency.items() if other > bucket)
