"""The lines in which a deploy describes its steps."""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Protocol

from waypost._apps.deploy.messages import PROGRESS_S, OngoingRun
from waypost._apps.deploy.planning.plan import listed
from waypost._apps.deploy.planning.step import Step


class Reporter(Protocol):
    """Shows the course of a deploy."""

    def result(self, program: str, version: str, result: str, why: str = "") -> None: ...

    def progress(self, text: str) -> None: ...

    def note(self, text: str) -> None: ...

    def warning(self, text: str) -> None: ...


class ProgressLines:
    """Shows a line of progress when a subject's phase changes, and otherwise every ``PROGRESS_S``.

    A subject is the name at the beginning of the line, such as that of a program.
    """

    def __init__(self, reporter: Reporter, now: Callable[[], float]) -> None:
        self._reporter = reporter
        self._now = now

        self._phases = dict[str, str]()
        self._shown_s = dict[str, float]()

    def reset(self, subject: str) -> None:
        """Restart a subject's interval, so that a short wait shows no line."""
        self._phases[subject] = ""
        self._shown_s[subject] = self._now()

    def is_due(self, subject: str) -> bool:
        return self._now() >= self._shown_s[subject] + PROGRESS_S

    def show(self, subject: str, text: str, phase: str = "") -> None:
        if subject not in self._phases:
            self.reset(subject)

        if phase != self._phases[subject] or self.is_due(subject):
            self._phases[subject] = phase
            self._shown_s[subject] = self._now()
            self._reporter.progress(f"{subject}: {text}")


def report_step(reporter: Reporter, step: Step, result: str, why: str = "") -> None:
    """Show the result for all versions of a program."""
    reporter.result(step.name, listed(step.versions.values()), result, why)


def report_unchanged(reporter: Reporter, step: Step) -> None:
    if step.paused_service:
        why = f"It runs after {step.paused_service}, which is paused."
        report_step(reporter, step, "skipped", why)
    else:
        report_step(reporter, step, "done before" if step.runs_once else "unchanged")


def report_pause(reporter: Reporter, step: Step, result: str = "paused") -> None:
    """Name the machines on which a program has no replicas, if any."""
    if step.paused:
        report_step(reporter, step, result, f"It has replicas = 0 on {', '.join(step.paused)}.")


def report_removal(reporter: Reporter, step: Step) -> None:
    """Name the machines that a program has left, if any."""
    if not step.leaving:
        return

    why = f"From {', '.join(step.leaving)}."
    if any(step.old[machine].has_data for machine in step.leaving):
        why += " Its data stays."
    reporter.result(step.name, "", "removed", why)


def describe_run(step: Step, machine: str, run: OngoingRun) -> str:
    """Say what a job's run holds up, and how to stop it."""
    if machine not in step.versions:
        effect = "although the job has left that machine"
    elif run.version == step.versions[machine]:
        effect = "and holds up the next run"
    elif step.is_singleton and not run.is_singleton:
        effect = "and takes no lock, so the next run may overlap it"
    else:
        effect = "and holds up the new version"

    return (
        f"A run of {step.name} {run.version} is still going on {machine}, {effect}. "
        f"If it hangs, run 'systemctl stop {run.unit}' there."
    )


def report_intention(reporter: Reporter, step: Step) -> None:
    """Show what a step would change."""
    is_stopped_somewhere = any(machine in step.unchanged for machine in step.superseded)
    if step.batches:  # Some machines would change.
        why = f"On {', '.join(step.changing)}."
        if step.is_canary and step.old_versions:
            why += " It is a canary."
        if step.stops_first:
            why += " The old version stops first."
        report_step(reporter, step, _intention_of(step), why)
    elif not step.runs_once and is_stopped_somewhere:
        report_step(reporter, step, "would start", "An earlier deploy has stopped it.")
    elif step.unchanged:
        report_unchanged(reporter, step)

    report_pause(reporter, step, "would be paused" if step.pausing else "paused")
    if step.leaving:
        reporter.result(step.name, "", "would be removed", f"From {', '.join(step.leaving)}.")


def _intention_of(step: Step) -> str:
    if step.runs_once:
        return "would run"
    return "would restart" if step.is_restart else "would start"


def describe_removal(source: str, namespace: str) -> str:
    """Name an application that ends, with its namespace."""
    place = f"the namespace {namespace}" if namespace else "the default namespace"
    return f"This ends the whole application {source}, in {place}."


def describe_withdrawal(
    failed: Step | None,
    done: Sequence[Step],
    suspended: Collection[str],
    log: str,
    *,
    is_complete: bool,
) -> Iterator[str]:
    """Yield one sentence for each thing that the operator must know after a failure.

    ``failed`` is None if no step had begun, and ``log`` is the command that shows its log.
    ``Releaser`` describes ``done`` and ``suspended``. With ``is_complete``, all machines have
    returned to their accepted versions.
    """
    begun = list(done)
    if failed is not None and failed not in done:
        begun.append(failed)
        is_replacement = failed.spec is not None and not failed.runs_once
        if is_complete and failed.old_versions and is_replacement:
            has_stopped = failed.stops_first or failed.name in suspended
            verb = "runs again" if has_stopped else "still runs"
            yield f"{failed.name} {listed(failed.old_versions)} {verb}."

    if updated := [step.name for step in done if not step.runs_once]:
        yield f"These programs are already new: {', '.join(updated)}."
    if jobs := [step.name for step in begun if step.runs_once]:
        yield f"Nothing undoes the work of {', '.join(jobs)}."

    if failed is not None:
        yield f"Log: {log}"
    if not is_complete:
        yield "Run the command again when all machines can be reached."
