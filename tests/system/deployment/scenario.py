"""Apply one fault or several to a deployment, and judge the consumers' calls."""

import contextlib
import sys
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from tests.system.deployment.calls import CANARY, UNFINISHED
from tests.system.deployment.deployment import Deployment
from tests.system.deployment.faults import Fault
from tests.system.deployment.hosts import poll
from tests.system.deployment.verdict import judge

_HEAL_S: Final = 90.0
"""The time limit for the recovery, which covers the longest backoff on a busy machine."""
_AFTER_S: Final = 3.0
"""How long the calls still count after the recovery."""
_FINISH_S: Final = 15.0
"""A call that takes longer has failed, because all of its attempts would have timed out."""


class Result(msgspec.Struct, frozen=True):
    """The outcome of a scenario, or of the soak test's growth check."""

    name: str
    findings: list[str]
    """The violations. The scenario has passed if there is none."""
    logs: str
    calls: int = 0
    failed: int = 0
    """The number of failed calls, including those that the verdict allows."""
    canary_calls: int = 0
    heal_s: float | None = None
    """The time from the repair to the recovery, or None if the deployment did not recover."""


def name_of(faults: Sequence[Fault]) -> str:
    return "+".join(each.name for each in faults)


def note(d: Deployment, text: str) -> None:
    """Print progress, and log it with the clocks of the programs' logs and of the call log."""
    clock = time.strftime("%T")
    print(f"{clock} {d.directory.name}: {text}", file=sys.stderr, flush=True)
    with (d.directory / "events.log").open("a") as log:
        log.write(f"{clock} {time.monotonic():.2f} {text}\n")


def run_scenario(d: Deployment, faults: Sequence[Fault]) -> Result:
    """Start each fault halfway through the previous one, and repair all of them together."""
    d.begin_scenario()
    d.expected.is_only_fault = len(faults) == 1
    for each in faults:
        if each.prepare is not None:
            each.prepare(d)
    began = next_start = repair_at = time.monotonic()
    with contextlib.ExitStack() as repairs:
        for each in faults:
            _sleep_until(next_start)
            note(d, f"applying {each.name}")
            repairs.enter_context(each.applied(d))
            next_start = time.monotonic() + each.seconds / 2
            repair_at = max(repair_at, time.monotonic() + each.seconds)
        _sleep_until(repair_at)
        note(d, "repairing")
    defect = d.wait_until_healed(_HEAL_S)
    heal_s = None if defect else time.monotonic() - repair_at
    reports = None if defect or d.is_quick else d.expect_reports()
    time.sleep(_AFTER_S)
    ended = time.monotonic()

    def have_calls_ended() -> bool:
        recent = d.calls.since(ended - _FINISH_S)
        return not any(call.error == UNFINISHED and call.began < ended for call in recent)

    poll(have_calls_ended, _FINISH_S)
    calls = d.calls.since(began - _AFTER_S)
    d.calls.forget_before(began)
    findings = judge(calls, began, ended, d.expected)
    if defect:
        findings.append(f"The deployment did not heal in {_HEAL_S:g} s: {defect}.")
    elif not d.expected.may_end_rollout and (change := d.rollout_change()):
        findings.append(change)
    if reports and not poll(lambda: not reports.missing(), _HEAL_S):
        findings.append(f"No report arrived in {_HEAL_S:g} s from {', '.join(reports.missing())}.")
    if not d.is_quick:
        findings += (f"{name} has logged a traceback." for name in d.take_tracebacks())
    judged = [call for call in calls if call.client != "control" and began <= call.began < ended]
    return Result(
        name_of(faults),
        findings,
        str(d.directory),
        calls=len(judged),
        failed=sum(bool(call.error) for call in judged),
        canary_calls=sum(call.version == CANARY for call in judged),
        heal_s=heal_s,
    )


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))
