"""Find the reasons why the current step of a rollout cannot end yet.

Each step has a *hold*, which is the time for which it must last. An *obstacle* keeps the step from
ending after its hold.

The reports of the callers and providers, the *witnesses*, may show a fault of the new version, the
*canary*, without proving it. Weak evidence is a *suspicion*, which extends the steps. Stronger
evidence is a *doubt*, which extends the canary until a proof is possible. Both keep the canary from
being labeled "passed".

The reasons are sentences for the operator, and "" means that there is none.
"""

from typing import Final

from waypost._protocol.durations import format_duration
from waypost._protocol.routing.rollouts import HOW_TO_REPORT
from waypost._server.features.traffic.rollouts import holds, verdicts
from waypost._server.features.traffic.rollouts.progress import Progress

CALLS_MIN: Final = 50
"""The number of calls that a canary must serve without an error to be labeled "passed".

A version that fails a fifth of its calls is very unlikely to look good for this many calls.
"""
SUSPECTED_STEP_MS: Final = 55_000
"""How long an early step may last during a suspicion. Its share proves a fault only slowly."""
SUSPECTED_CANARY_MS: Final = 600_000
"""How long a canary may last during a suspicion. Kubernetes waits as long for a Deployment."""
_PROOF_MS: Final = 30_000
"""The time in which a clear fault is proved. The providers need four reports, 5 s apart."""


def hold_ms(progress: Progress) -> int:
    """Return the current step's hold, which may be shorter if nobody calls the service."""
    is_silent = progress.timers.silence_ms >= holds.SILENCE_MS
    return holds.hold_of(progress.rollout.plan, progress.rollout.step, is_silent=is_silent)


def hold_left_ms(progress: Progress) -> int:
    return max(0, hold_ms(progress) - progress.timers.step_ms)


def concern_of(progress: Progress) -> str:
    """Return the reason that a status shows: an obstacle, or else a suspicion."""
    if obstacle := obstacle_of(progress):
        return obstacle

    suspicion = suspicion_of(progress)
    return f"{suspicion}." if suspicion else ""


def obstacle_of(progress: Progress) -> str:
    """Return the reason why the step cannot end, apart from its hold, or ""."""
    if not progress.is_healthy:
        return f"Version {progress.rollout.version} has no healthy instance."
    if hold_left_ms(progress):
        return ""
    if progress.awaits_check:
        return f"Waiting for the external check to pass. {progress.check.failure}".strip()

    is_last_step = progress.rollout.step + 1 == len(progress.rollout.plan.steps)
    return _obstacle_to_verdict(progress) if is_last_step else _obstacle_to_next_step(progress)


def _obstacle_to_next_step(progress: Progress) -> str:
    if progress.timers.step_ms < SUSPECTED_STEP_MS:
        suspicion = suspicion_of(progress)
        if suspicion:
            return f"{suspicion}, so this step lasts up to {SUSPECTED_STEP_MS // 1000} s."
    return ""


def _obstacle_to_verdict(progress: Progress) -> str:
    """Return the reason why the last step must continue after its hold, or ""."""
    version = progress.rollout.version
    plan = progress.rollout.plan
    if progress.rollout.is_failing:  # There is nothing to wait for, as the verdict is a failure.
        return ""

    if progress.timers.healthy_ms < SUSPECTED_CANARY_MS:
        suspicion = suspicion_of(progress)
        if suspicion:
            return (
                f"{suspicion}, so its canary lasts up to {SUSPECTED_CANARY_MS // 60_000} minutes."
            )

    extended_ms = holds.length_after_restart(plan)
    if progress.timers.healthy_ms < extended_ms and progress.restarts.has_excess:
        return (
            f"An instance of version {version} has restarted, so its canary lasts "
            f"{format_duration(extended_ms * 10**6)}."
        )

    doubted_fault = progress.witnesses.doubt()
    has_errors = bool(progress.new_calls.merged().errors)
    if (has_errors or doubted_fault) and progress.timers.healthy_ms < _PROOF_MS:
        doubt = verdicts.describe_suspicion(doubted_fault or "errors", version)
        return f"{doubt}, and the holds were too short to tell."

    # Until the plan's deadline, wait for the calls that would let the canary pass.
    return missing_evidence(progress) if progress.timers.healthy_ms < plan.deadline_ms else ""


def suspicion_of(progress: Progress) -> str:
    """Describe the fault toward which the evidence leans, or return ""."""
    signal = progress.witnesses.suspicion()
    return verdicts.describe_suspicion(signal, progress.rollout.version) if signal else ""


def missing_evidence(progress: Progress) -> str:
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

    if good < CALLS_MIN:
        return (
            f"There were too few calls to compare. Of the calls to version {version}, {good} "
            f"were successful, came from reporting callers and could be compared, but {CALLS_MIN} "
            "are needed. A web page and its requests count as one."
        )

    if suspicion := suspicion_of(progress):
        return f"{suspicion}, but that was not proved."
    if signal := progress.witnesses.doubt():
        doubt = verdicts.describe_suspicion(signal, version)
        return f"{doubt}, but it has had too few calls to tell."
    return ""
