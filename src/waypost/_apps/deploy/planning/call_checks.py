"""Judges by their calls each new version that has had no canary, and finally all services.

A health check usually tests no dependency, so a version with an outdated password is healthy and
fails every call. A rollback or a restart must be quick, so only such a gross fault is looked for.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from waypost._apps.deploy.planning.context import DeployContext
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.plan import Plan
from waypost._apps.deploy.planning.schedule import Failed, Waiting
from waypost._apps.deploy.planning.step import Step
from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls
from waypost._base.protocol.reports.failures import (
    FAILURES_MIN,
    SAMPLE_MIN,
    FailureCount,
    latest,
    total_of,
)
from waypost._base.protocol.reports.traffic import REPORT_S

# The longest wait for a version's calls, in which every caller reports at least once.
WATCH_S: Final = 10.0

# The number of calls to the old replicas during which the new ones get a sample, unless they are
# avoided.
_AVOIDED_CALLS: Final = 2 * SAMPLE_MIN

# The age up to which a report shows the present. Each caller has at most one such report.
_NOW_S: Final = REPORT_S / 2

_REPLACED: Final = "It has replaced the old version."

_Finding = Literal["works", "fails", "both fail", "unknown"]


def _is_failing(count: FailureCount) -> bool:
    return count.failed >= SAMPLE_MIN and count.has_mostly_failed


def _is_working(count: FailureCount) -> bool:
    """Return True if a sample has mostly succeeded, or fewer calls have all succeeded."""
    if count.calls >= SAMPLE_MIN:
        return not count.has_mostly_failed
    return count.calls > 0 and not count.failed


class _Comparison(NamedTuple):
    """The calls of the new and the old replicas."""

    new: FailureCount
    old: FailureCount
    # Whether callers give the new replicas far fewer calls than the old ones.
    is_avoided: bool = False

    def finding(self, *, is_final: bool) -> _Finding:
        """Judge the calls. While more can be awaited, only clear evidence is a finding."""
        new = self.new
        old = self.old
        # A caller ejects a failing replica before it has had a full sample.
        is_ejected = self.is_avoided and new.failed >= FAILURES_MIN and new.has_mostly_failed
        if _is_failing(new) or (is_final and is_ejected):
            if old.calls and not new.is_much_worse_than(old):
                return "both fail" if is_final or _is_failing(old) else "unknown"
            # If a dependency has only just broken, the old replicas' share is still rising.
            is_clear = old.calls >= SAMPLE_MIN and not old.failed
            return "fails" if is_final or is_clear else "unknown"

        is_clear = new.share <= 0.25
        return "works" if new.calls >= SAMPLE_MIN and (is_final or is_clear) else "unknown"

    def __str__(self) -> str:
        text = f"{self.new.failed} of its {self.new.calls} calls failed with a server error"
        if self.old.calls:
            text += f", against {self.old.failed} of {self.old.calls} on the old replicas"
        if self.is_avoided and self.new.failed:
            text += ", and its callers now avoid it"
        return f"{text}."


class _Watch(NamedTuple):
    """A version that the deploy has gone on with."""

    comparison: _Comparison
    finding: _Finding


def failing_pinned_versions(fleet: Fleet, plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield each service that keeps a ``version`` of its own, and fails its calls now."""
    for step in plan.steps:
        kept = step.old_versions.intersection(step.versions.values())
        if not (step.kind == "service" and kept and step.spec and step.spec.version != ""):
            continue

        recent = fleet.lead.calls(step.name)
        for version in kept:
            rows = _of_version(recent.versions if recent else (), version, math.inf)
            if _is_failing(_latest(rows, _NOW_S)):
                yield step.name, version


class CallChecks:
    """Watches the calls of a deploy's services."""

    def __init__(self, context: DeployContext) -> None:
        self._context = context
        self._clock = context.clock
        self._reporter = context.reporter
        # The latest result for each program and version.
        self._watches = dict[tuple[str, str], _Watch]()
        self._services = [step for step in context.plan.steps if step.kind == "service"]
        self.still_failing = set[str]()  # The services about which the final check only warns.

    def before_stop(self, step: Step) -> RecentCalls | None:
        """Return the calls of a service whose old replicas will not run beside the new ones."""
        stops = step.stops_first or step.has_data or any(old.has_data for old in step.old.values())
        return self._context.fleet.lead.calls(step.name) if stops and step.batches else None

    def judge(
        self, step: Step, machine: str, started_s: float, before: RecentCalls | None
    ) -> Waiting[None]:
        """Wait for the calls of a version that has become healthy, and raise ``Failed`` if due.

        ``machine`` has just started the version. ``started_s`` is the time at which the first
        machine started it, and ``before`` is the result of ``before_stop``.
        """
        version = step.versions[machine]
        if step.old_versions == {version}:
            return  # The step only adds replicas.

        # Machines that take turns share one wait.
        patience_s = 0 if (step.name, version) in self._watches else WATCH_S
        watch = yield from self._await_finding(step, version, started_s, before, patience_s)
        self._watches[step.name, version] = watch

        # Without calls on the old replicas, nothing shows that keeping them would be better.
        can_go_back = watch.comparison.old.calls > 0 and not self._context.options.skips_canaries
        if watch.finding == "fails" and can_go_back:
            why = f"{watch.comparison} {self._advice()} To go on anyway, add --now."
            raise Failed("failed", why, version, machine)

    def counted(self, step: Step) -> str:
        """Return a sentence about the calls of each of a step's versions that has had any."""
        watches = [watch for (name, _), watch in self._watches.items() if name == step.name]
        return " ".join(str(watch.comparison) for watch in watches if watch.comparison.new.calls)

    def check_accepted(self) -> Waiting[set[str]]:
        """Return the services that fail their calls, now that the whole release runs."""
        steps = self._context.plan.steps
        has_changed = any(step.starts_replicas or step.leaving or step.pausing for step in steps)
        # A report covers the calls since the previous one, which may precede the last change.
        since_s = self._clock.now() + REPORT_S if has_changed else -math.inf
        deadline_s = max(since_s, self._clock.now()) + WATCH_S

        failing = set[str]()
        for step in self._services:
            for version in sorted(set(step.versions.values())):
                count = yield from self._await_latest(step.name, version, since_s, deadline_s)
                if not self._conclude(step, version, count):
                    failing.add(step.name)
        return failing

    def _conclude(self, step: Step, version: str, count: FailureCount) -> bool:
        """Report a version that fails its calls, and return False if the deploy must fail."""
        watch = self._watches.get((step.name, version))
        comparison = _Comparison(count, watch.comparison.old if watch else FailureCount())
        if watch and watch.finding == "fails" and not _is_working(count):
            comparison = watch.comparison  # No later call shows that it has recovered.
        elif not _is_failing(count):
            return True

        log = f"Log: {self._context.logs_command(step.name)}"
        if (step.name, version) in self._context.failing_before:
            self._reporter.warning(
                f"{step.name} {version} already failed before this deploy. {comparison} {log}"
            )
            self.still_failing.add(step.name)
            return True

        if watch is None:
            advice = "Check the services that it calls, and deploy a fix or roll back."
        elif comparison.finding(is_final=True) == "both fail":
            advice = f"{_REPLACED} Check the services and the secrets that both versions use."
        else:
            advice = f"{_REPLACED} {self._advice()}"
        self._reporter.result(step.name, version, "not healthy", f"{comparison} {advice} {log}")
        return False

    def _await_finding(
        self,
        step: Step,
        version: str,
        started_s: float,
        before: RecentCalls | None,
        patience_s: float,
    ) -> Waiting[_Watch]:
        began_s = self._clock.now()
        comparison = _Comparison(FailureCount(), FailureCount())
        was_called = before is not None and before.is_called

        while True:
            recent = self._context.fleet.lead.calls(step.name)
            now_s = self._clock.now()
            if recent is None and not was_called:
                self._reporter.warning(
                    f"{step.name} {version}: The registry has not returned its calls, so they are "
                    "not measured. Check the nodes with 'waypost status'."
                )
            if recent is not None:
                comparison = _compare(recent, before, version, now_s - started_s, now_s - began_s)
                was_called |= recent.is_called

            is_final = not was_called or now_s >= began_s + patience_s
            finding = comparison.finding(is_final=is_final)
            if is_final or finding != "unknown":
                return _Watch(comparison, finding)

            self._context.progress.show(
                f"{step.name} {version}", "Waiting for reports on its calls."
            )
            yield None

    def _await_latest(
        self, name: str, version: str, since_s: float, deadline_s: float
    ) -> Waiting[FailureCount]:
        """Count a version's latest calls, of those that were reported after ``since_s``.

        A failing version has until the deadline to recover, because a step may have stopped or
        repaired its dependency.
        """
        count = FailureCount()
        while recent := self._context.fleet.lead.calls(name):
            if not recent.is_called:  # Its last calls may be from before a repair.
                return FailureCount()

            now_s = self._clock.now()
            count = _latest(_of_version(recent.versions, version, now_s - since_s), _NOW_S)
            if _is_working(count) or now_s >= deadline_s:
                break
            text = (
                "Checking that its calls succeed now that the whole release runs, for at most "
                f"{math.ceil(deadline_s - now_s)} s."
            )
            self._context.progress.show(f"{name} {version}", text)
            yield None
        return count

    def _advice(self) -> str:
        place = self._context.fleet.env_file
        return f"If a secret has changed, deploy again with its current value in {place}."


def _compare(
    recent: RecentCalls, before: RecentCalls | None, version: str, run_s: float, healthy_s: float
) -> _Comparison:
    """Compare a version that has run for ``run_s``, and was healthy for ``healthy_s`` of that."""
    new = total_of(_of_version(recent.versions, version, run_s))
    if before is not None:
        stopped = [row for row in before.versions if row.version != version]
        return _Comparison(new, _latest(stopped, REPORT_S))

    others = [row for row in recent.versions if row.version != version]
    meanwhile = total_of(row for row in others if row.age_s <= healthy_s)
    is_avoided = new.calls < SAMPLE_MIN and meanwhile.calls >= _AVOIDED_CALLS

    # A dependency may have broken since the new version started, or may already work again.
    old = max(_latest(others, healthy_s), _latest(others, _NOW_S), key=lambda count: count.share)
    return _Comparison(new, old, is_avoided)


def _of_version(rows: Iterable[VersionCalls], version: str, run_s: float) -> list[VersionCalls]:
    """Return a version's calls, without those from an earlier time in which it ran."""
    return [row for row in rows if row.version == version and row.age_s <= run_s]


def _latest(rows: Sequence[VersionCalls], seconds: float) -> FailureCount:
    """Count the reports of the last seconds, and as many earlier ones as a sample needs."""
    newest_first = sorted(rows, key=lambda row: row.age_s)
    return latest(newest_first, is_old=lambda row: row.age_s > seconds, calls_min=SAMPLE_MIN)
