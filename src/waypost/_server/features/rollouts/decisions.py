"""Decide when a canary takes its next step, passes or fails. Begin at ``decide``.

Time moves a rollout forward, and only a fault stops it. A step outlasts its hold only while there
is a reason to wait, such as an unproven sign of a fault, which the operator sees in the status. If
the old version fails most calls and the canary is proved better, it is accepted early.

A canary fails for one of these reasons:

- At any time, a witness has a proof of a fault, the instances restart too often, or the external
  check keeps failing (``_after_fault``).
- It has no healthy instance for too long (``_after_absence``).
- At the end, its calls are failing, even if they are too few for a proof, or the plan requires
  evidence that is missing (``_after_holds``).

The amount of evidence decides whether an accepted version is labeled "passed" or "not measured".
"""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.durations import format_duration
from waypost._base.protocol.routing.rollouts import HOW_TO_REPORT, RolloutStatus
from waypost._base.protocol.routing.rules import RolloutLabel, RolloutState, RoutingRule
from waypost._server.catalog.routing.rollouts import in_state
from waypost._server.features.rollouts import explanations, holds
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.features.rollouts.progress import Progress
from waypost._server.features.rollouts.witnesses import (
    PROVIDERS,
    failing_total,
    failing_witness,
    proven_repair,
)

# The number of calls that a canary must serve without an error to be labeled "passed". A version
# that fails a fifth of its calls is very unlikely to look good for this many calls.
_PASS_CALLS_MIN: Final = 50

# How long an early step may last during a suspicion. Its share proves a fault only slowly.
SUSPECTED_STEP_MS: Final = 55_000
# How long a canary may last during a suspicion. Kubernetes waits as long for a Deployment.
SUSPECTED_CANARY_MS: Final = 600_000

# The time in which a clear fault is proved. The providers need four reports, 5 s apart.
_PROOF_MS: Final = 30_000

# The number of consecutive failures of the external check that fail a version. A single failure can
# be a timeout.
CHECK_FAILURES_MAX: Final = 3


def hold_ms(progress: Progress) -> int:
    """Return the current step's hold, which may be shorter if nobody calls the service."""
    is_idle = progress.idle_ms >= holds.IDLE_MS
    return holds.hold_of(progress.rollout.plan, progress.rollout.step, is_idle=is_idle)


def hold_left_ms(progress: Progress) -> int:
    return max(0, hold_ms(progress) - progress.step_ms)


def _concern_of(progress: Progress) -> str:
    """Return the reason that a status shows: why the step waits, or else a suspicion."""
    if reason := _reason_to_wait(progress):
        return reason

    suspicion = _suspicion_of(progress)
    return f"{suspicion}." if suspicion else ""


def _reason_to_wait(progress: Progress) -> str:
    """Return the reason why the step cannot end, apart from its hold, or ""."""
    if not progress.is_healthy:
        return f"Version {progress.rollout.version} has no healthy instance."
    if hold_left_ms(progress):
        return ""
    if progress.awaits_check:
        return f"Waiting for the external check to pass. {progress.check.failure}".strip()

    is_last_step = progress.rollout.step + 1 == len(progress.rollout.plan.steps)
    return _reason_to_delay_verdict(progress) if is_last_step else _reason_to_delay_step(progress)


def _reason_to_delay_step(progress: Progress) -> str:
    if progress.step_ms < SUSPECTED_STEP_MS:
        suspicion = _suspicion_of(progress)
        if suspicion:
            return f"{suspicion}, so this step lasts up to {SUSPECTED_STEP_MS // 1000} s."
    return ""


def _reason_to_delay_verdict(progress: Progress) -> str:
    """Return the reason why the last step must continue after its hold, or ""."""
    version = progress.rollout.version
    plan = progress.rollout.plan
    if progress.rollout.is_failing:  # There is nothing to wait for, as the verdict is a failure.
        return ""

    if progress.healthy_ms < SUSPECTED_CANARY_MS:
        suspicion = _suspicion_of(progress)
        if suspicion:
            return (
                f"{suspicion}, so its canary lasts up to {SUSPECTED_CANARY_MS // 60_000} minutes."
            )

    extended_ms = holds.length_after_restart(plan)
    if progress.healthy_ms < extended_ms and progress.restarts.has_excess:
        return (
            f"An instance of version {version} has restarted, so its canary lasts "
            f"{format_duration(extended_ms * 10**6)}."
        )

    doubted_fault = progress.witnesses.doubt()
    has_errors = bool(progress.new_calls.merged().errors)
    if (has_errors or doubted_fault) and progress.healthy_ms < _PROOF_MS:
        doubt = explanations.describe_suspicion(doubted_fault or "errors", version)
        return f"{doubt}, and the holds were too short to tell."

    # Until the plan's deadline, wait for the calls that would let the canary pass.
    return _missing_evidence(progress) if progress.healthy_ms < plan.deadline_ms else ""


def _suspicion_of(progress: Progress) -> str:
    """Describe the fault toward which the evidence leans, or return ""."""
    signal = progress.witnesses.suspicion()
    return explanations.describe_suspicion(signal, progress.rollout.version) if signal else ""


def _missing_evidence(progress: Progress) -> str:
    """Return the reason why the canary cannot be labeled "passed", or ""."""
    version = progress.rollout.version
    good = progress.witnesses.good_calls
    if not progress.witnesses.has_callers:
        if progress.has_ignored_reports:
            return (
                "No caller that reports is a witness of this rollout. A witness must be named "
                "in the plan or, by default, have called the service before the canary began."
            )
        if not progress.rollout.callers:
            return f"No caller has reported calls to this service. {HOW_TO_REPORT}"

    if good < _PASS_CALLS_MIN:
        return (
            f"There were too few calls to compare. Of the calls to version {version}, {good} "
            f"were successful, came from reporting callers and could be compared, but "
            f"{_PASS_CALLS_MIN} are needed. A web page and its requests count as one."
        )

    if suspicion := _suspicion_of(progress):
        return f"{suspicion}, but that was not proved."
    if signal := progress.witnesses.doubt():
        doubt = explanations.describe_suspicion(signal, version)
        return f"{doubt}, but it has had too few calls to tell."
    return ""


def decide(progress: Progress, now_ms: int, fleet: Fleet) -> RoutingRule | None:
    """Return the rule that should replace the current one, or None to keep it.

    Call this function about once a second, with the service's current instances. Pass the same
    object for as long as they do not change.
    """
    progress.advance(now_ms, fleet)
    rule = progress.rule
    rollout = progress.rollout
    plan = rollout.plan

    # A decision makes at most one change. The next decision continues from the new rule.
    if not rollout.has_failed:  # A canary that has failed stays only in a paused rollout.
        ended = _after_fault(progress) or _after_absence(progress)
        if ended:
            return ended

    limit = progress.share.limit(rule, fleet)
    if limit != rollout.limit:
        return rule.with_rollout(limit=limit)

    # Store in the rule whether most calls to the canary fail, even before that is proved.
    is_failing = failing_witness(progress.witnesses) is not None
    if is_failing != rollout.is_failing:
        return rule.with_rollout(is_failing=is_failing)

    if rollout.state == "paused":
        return None
    if accepted := _after_repair(progress):
        return accepted
    if hold_left_ms(progress) or _reason_to_wait(progress):
        return None

    step = rollout.step + 1
    if step < len(plan.steps):
        limit = max(rollout.limit, plan.steps[step])
        return rule.with_rollout(step=step, limit=limit, since_ms=now_ms)
    return _after_holds(progress)


def current_status(progress: Progress, service: str) -> RolloutStatus:
    """Return the rollout with its figures."""
    is_running = progress.rollout.state == "running"
    new = progress.new_calls.merged()
    old = progress.old_calls.merged()
    return replace(
        explanations.status_of(service, progress.rule, progress.fleet),
        waiting=_concern_of(progress) if is_running else "",
        step_hold_ms=hold_ms(progress) if is_running else 0,
        hold_left_ms=hold_left_ms(progress) if is_running else 0,
        new=explanations.figures_of(new),
        old=explanations.figures_of(old),
        evidence=explanations.describe_evidence(progress.witnesses.suspicion(), new, old),
    )


def _after_fault(progress: Progress) -> RoutingRule | None:
    """Return the rule that fails the canary if a fault is proved, or else None."""
    version = progress.rollout.version
    finding = progress.witnesses.finding
    if finding is not None:
        is_served = finding.witnesses[0] == PROVIDERS
        new = progress.new_calls.served if is_served else progress.new_calls.called
        old = progress.old_calls.served if is_served else progress.old_calls.called
        why = explanations.describe(finding.signal, version, new, old)
        return _failed(progress, f"{why} {_coverage(progress)}", finding.witnesses)

    if progress.restarts.is_fault:
        new_count = progress.restarts.new.count
        old_count = progress.restarts.old.count
        return _failed(
            progress,
            f"The instances of version {version} restarted or failed their health checks "
            f"{new_count} times, against {old_count} for the old version. Check their logs.",
        )

    if progress.check.failures >= CHECK_FAILURES_MAX:
        why = f"The external check failed {progress.check.failures} times in a row."
        return _failed(progress, f"{why} {progress.check.failure}")
    return None


def _after_absence(progress: Progress) -> RoutingRule | None:
    """Return the rule for a canary that has been unhealthy for too long, or else None.

    A canary that is gone and has not restarted was stopped on purpose, so its rollout is
    canceled instead of failed.
    """
    version = progress.rollout.version
    timeout_ms = progress.rollout.plan.stall_timeout_ms
    if progress.unhealthy_ms < timeout_ms:
        return None

    has_restarted_since = progress.restarts.new.count != progress.restarts.count_when_healthy
    if version not in progress.fleet.running and not has_restarted_since:
        why = f"Version {version} was stopped before its verdict."
        return in_state(progress.rule, "canceled", why, progress.decided_at_ms)
    return _failed(
        progress,
        f"Version {version} had no healthy instance for {format_duration(timeout_ms * 10**6)}. "
        "Check its log. If it starts slowly, raise the stall timeout.",
    )


def _after_repair(progress: Progress) -> RoutingRule | None:
    """Accept a canary at once if its holds would only keep calls on a failing version."""
    repaired = proven_repair(progress.witnesses)
    if repaired is None or not _seems_to_work(progress):
        return None

    lacks_evidence = bool(_missing_evidence(progress))
    if lacks_evidence and progress.rollout.plan.require_evidence:
        return None

    failures, names = repaired
    why = explanations.describe_repair(progress.rollout.version, failures)
    label: RolloutLabel = "not measured" if lacks_evidence else "passed"
    now_ms = progress.decided_at_ms
    return in_state(progress.rule, "completed", why, now_ms, label=label, decided_by=names)


def _seems_to_work(progress: Progress) -> bool:
    """Return True if nothing speaks against a canary that has fewer errors than the old version."""
    if not progress.is_healthy or progress.awaits_check:
        return False
    if progress.rollout.is_failing or progress.restarts.has_excess or _suspicion_of(progress):
        return False
    # Redirects and client errors are not errors, but do not show that anything works either.
    return not progress.new_calls.are_mostly_turned_away


def _after_holds(progress: Progress) -> RoutingRule:
    """Return the rule with the verdict at the end of the last step."""
    rule = progress.rule
    now_ms = progress.decided_at_ms
    failing = failing_witness(progress.witnesses) or failing_total(progress.witnesses)
    if failing is not None:
        failures, names = failing
        why = explanations.describe_failures(progress.rollout.version, failures)
        return _failed(progress, why, names)

    missing = _missing_evidence(progress)
    if not missing:
        why = f"Every step passed. {_coverage(progress)}"
        names = progress.witnesses.successful_callers()
        return in_state(rule, "completed", why, now_ms, label="passed", decided_by=names)

    if progress.rollout.plan.require_evidence:
        return _failed(progress, f"{missing} The plan requires evidence.")
    if progress.witnesses.has_callers and not progress.rollout.plan.deadline_ms:
        missing += (
            ' To wait for more calls next time, set deadline = "10m" in [services.NAME.rollout].'
        )
    return in_state(rule, "completed", missing, now_ms, label="not measured")


def _failed(progress: Progress, why: str, witnesses: tuple[str, ...] = ()) -> RoutingRule:
    """Return the rule that pauses or rolls back the rollout, as its plan says."""
    rule = progress.rule.with_rollout(has_failed=True)
    state: RolloutState = "paused" if progress.rollout.plan.on_failure == "pause" else "rolled_back"
    return in_state(rule, state, why, progress.decided_at_ms, decided_by=witnesses)


def _coverage(progress: Progress) -> str:
    """Return the sentences that list what was compared, and what could not be seen."""
    return explanations.coverage(
        progress.rollout.plan, progress.witnesses, progress.new_calls.merged()
    )
