"""Checks that the job migrate, which has no ``version``, has run whenever a deploy moves forward.

A team may restore an earlier dump after any rollback or before it restarts the job, and empty the
database after any removal. So only the runs since then count.

A release gets its age when it is accepted, and until then it is as new as its latest attempt. No
user can tell whether an interrupted deploy has accepted its release, so an age is a range.
"""

import math
from typing import Literal

from tests.unit.apps.deploy.outcomes import Violation

type Direction = Literal["forward", "back", "nowhere", "unknown"]


class JobRuns:
    """Learns of each deploy, and of each successful run on a machine."""

    def __init__(self) -> None:
        self._deploys = 0
        self._earliest = dict[str, int]()
        """The first deploy that may have accepted each release."""
        self._latest = dict[str, int]()
        """The deploy that has certainly accepted each release, or else its latest attempt."""
        self._first_attempts = dict[str, int]()
        self._accepted = set[str]()
        self._settled = ""
        """The release of the latest successful deploy, unless another change was tried since."""

        self._tried = set[str]()
        """The releases whose job may have run since the last removal."""
        self._in_use = set[str]()
        """The release of the latest successful deploy, and those whose job has run since."""
        self._migrated = set[str]()
        """The releases whose job has run since the last rollback or removal."""
        self._runs = set[str]()
        """The releases whose job has run in this deploy."""

    def note_run(self, release: str) -> None:
        self._runs.add(release)

    def direction(self, release: str) -> Direction:
        """Return where a deploy of a release would move."""
        if release == self._settled:
            return "nowhere"

        earliest = self._earliest.get(release, math.inf)
        if all(self._latest[other] < earliest for other in self._tried - {release}):
            return "forward"

        if release in self._accepted:
            ages = [self._earliest.get(each, self._first_attempts[each]) for each in self._in_use]
            if any(age > self._latest[release] for age in ages):
                return "back"
        return "unknown"

    def after_deploy(self, release: str, *, has_succeeded: bool, may_be_accepted: bool) -> None:
        direction = self.direction(release)
        self._note_attempt(release, may_be_accepted=has_succeeded or may_be_accepted)
        self._migrated |= self._runs
        self._in_use |= self._runs
        self._runs = set()
        if not has_succeeded:
            return

        if direction == "forward" and release not in self._migrated:
            raise Violation(f"A job has not run since a rollback or a removal: migrate {release}.")
        if direction == "back":
            self._migrated.clear()
        self._accepted.add(release)
        self._in_use = {release}
        self._settled = release

    def after_restart(self, release: str, program: str, *, has_succeeded: bool) -> None:
        if has_succeeded and program == "migrate" and release not in self._runs:
            raise Violation(f"A restored database was not migrated: {release}.")
        if has_succeeded and program == "migrate":
            self._migrated.clear()
        self._tried.add(release)
        self._migrated |= self._runs
        self._runs = set()

    def after_removal(self, *, has_succeeded: bool) -> None:
        self._settled = ""
        self._in_use.clear()  # Even after a failure, the next deploy may be a forward one.
        if has_succeeded:
            self._migrated.clear()
            self._tried.clear()

    def lose_record(self) -> None:
        """Note that a restore of the registry may have lost some deploys and rollbacks."""
        self._migrated.update(self._latest)
        self._tried.update(self._latest)
        self._accepted.clear()
        self._settled = ""

    def _note_attempt(self, release: str, *, may_be_accepted: bool) -> None:
        self._deploys += 1
        if release != self._settled:
            self._settled = ""
        self._tried.add(release)
        self._first_attempts.setdefault(release, self._deploys)
        if release not in self._accepted:
            self._latest[release] = self._deploys
        if may_be_accepted:
            self._earliest.setdefault(release, self._deploys)
