"""Performs the steps of a plan, one program at a time on all its machines.

Machine by machine, a new caller would meet another machine's old callee, and a good release would
be rejected.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

from waypost._deploy.machine import Machine
from waypost._deploy.messages import Verdict
from waypost._deploy.plan import Step, make_plan
from waypost.errors import Rejected, WaypostError

WORKER_S: Final = 10.0
"""How long a new worker must stay up. Most faults of a configuration show within seconds."""
_POLL_S: Final = 0.5
_PROGRESS_S: Final = 10.0
"""The longest time without a line, after which a pipeline's log would look stuck."""
_BOOT_S: Final = 30.0
"""How long to wait for an accepted version, which may still be starting after a boot."""


class Reporter(Protocol):
    """Shows the course of a deploy."""

    def result(self, program: str, version: str, result: str, why: str = "") -> None: ...

    def progress(self, text: str) -> None: ...

    def note(self, text: str) -> None: ...

    def warning(self, text: str) -> None: ...


class _Failed(Exception):
    """A new version must go. ``machine`` has the log that explains it, if any."""

    def __init__(self, result: str, why: str, version: str, machine: str = "") -> None:
        self.result, self.why, self.version, self.machine = result, why, version, machine


class Deploy:
    """One run of the command. Creating it makes all checks, and changes nothing."""

    def __init__(
        self,
        machines: Iterable[Machine],
        folder: str,
        reporter: Reporter,
        *,
        is_dry: bool,
        leaves_data: Collection[str],
        timeout_s: float,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._reporter, self._timeout_s = reporter, timeout_s
        self._clock, self._sleep = clock, sleep
        surveyed = [(each, each.survey(folder, is_dry, list(leaves_data))) for each in machines]
        self._machines = {survey.machine: each for each, survey in surveyed}
        self._surveys = {survey.machine: survey for _, survey in surveyed}
        self._lead, first = surveyed[0]
        if not first.key:
            raise Rejected(
                f"{first.machine} has no node, so it cannot apply the file. Begin --ssh with a "
                "machine that has one."
            )
        self._source, self._is_spread = first.source, max(first.nodes, len(surveyed)) > 1
        self._plan = make_plan([survey for _, survey in surveyed], leaves_data)
        services = [step for step in self._plan.steps if step.kind == "service" and step.batches]
        versions = {
            step.name: sorted({step.versions[e] for e in step.changing}) for step in services
        }
        plain = [
            step.name
            for step in services
            if not all(self._surveys[e].local[step.name].has_mtls for e in step.changing)
        ]
        self._differences = self._lead.check_registry(versions, plain)
        self._phase: str = ""
        self._shown_s = 0.0
        self._done = list[Step]()
        for each in self._plan.warnings:
            reporter.warning(each)
        if self._plan.is_rollback:
            reporter.note(
                "This is an earlier release, so the callers switch first, without a canary."
            )

    def describe(self) -> None:
        """Show what ``run`` would change."""
        for step in self._plan.steps:
            action = "would run" if step.runs_once else "would start"
            why = f"On {', '.join(step.changing)}."
            if step.is_canary and step.old:
                why += " It is a canary."
            if self._stops_first(step):
                why += " The old version stops first."
            if step.batches:
                self._reporter.result(step.name, _version_text(step), action, why)
            elif step.wanted:
                self._report_unchanged(step)
            if step.leaving:
                self._reporter.result(
                    step.name, "", "would be removed", f"From {', '.join(step.leaving)}."
                )
        self._reporter.note(
            "\n".join(("The registry would change as follows:", *self._differences))
        )

    def run(self) -> bool:
        """Deploy the release, and return True if it runs as its file says."""
        self._lead.prepare_registry([step.name for step in self._plan.steps if step.is_canary])
        step = None
        try:
            for machine in self._machines.values():
                machine.begin()
            for step in self._plan.steps:
                self._perform(step)
        except _Failed as failure:
            assert step is not None
            self._report_failure(step, failure)
            self._withdraw(step, failure.version if failure.machine else "")
            return False
        except WaypostError as error:
            self._reporter.warning(error.message)
            self._withdraw(step, "")
            return False
        try:
            return self._finish()
        except WaypostError as error:
            self._reporter.warning(
                f"The release runs, but its file is not applied. {error.message}"
            )
            return False

    def _perform(self, step: Step) -> None:
        if step.is_exclusive:
            for name in step.leaving:
                self._machines[name].suspend(step.name)
        if (
            step.is_canary and step.batches and step.old
        ):  # Otherwise, the registry skips the canary.
            self._await_healthy(step.name, min(each.version for each in step.old.values()))
        verdicts = list[Verdict]()
        for batch in step.batches:
            verdicts.append(self._try(step, batch))
            if step.runs_once:  # A run cannot be undone, so it counts at once.
                self._accept(step, batch)
        # An interruption between the two must not leave a database on both machines.
        for name in step.leaving if step.is_exclusive else ():
            self._machines[name].remove(step.name)
        self._accept(step, [] if step.runs_once else step.changing)
        for name in () if step.is_exclusive else step.leaving:
            self._machines[name].remove(step.name)
        placed = () if step.runs_once else tuple(step.versions)
        for name, machine in self._machines.items():
            if self._surveys[name].placement.get(step.name, ()) != placed:
                machine.store_placement(step.name, placed)
        if step.batches:
            self._reporter.result(step.name, _version_text(step), *_result_of(step, verdicts[0]))
        elif step.wanted:
            self._await_unchanged(step)
            self._report_unchanged(step)
        if step.leaving:
            data = (
                " Its data stays." if any(step.old[each].has_data for each in step.leaving) else ""
            )
            self._reporter.result(
                step.name, "", "removed", f"From {', '.join(step.leaving)}.{data}"
            )

    def _stops_first(self, step: Step) -> bool:
        replaced = (each for each in step.changing if each in step.old)
        return any(self._surveys[each].local[step.name].stops_first for each in replaced)

    def _accept(self, step: Step, machines: Sequence[str]) -> None:
        if machines and step not in self._done:
            self._done.append(step)
        for name in machines:
            self._machines[name].accept(step.name)

    def _try(self, step: Step, batch: Sequence[str]) -> Verdict:
        """Start a version on some machines, and return its acceptance, or raise ``_Failed``."""
        version = step.versions[batch[0]]
        if step.kind == "service":
            self._lead.forget_attempt(step.name, version, step.is_canary)
        ids = {name: self._machines[name].start(step.name, version) for name in batch}
        good_s = self._shown_s = self._clock()
        self._phase = ""
        while step.kind != "job" or step.runs_once:
            states = self._states(step, version, batch)
            verdict = Verdict("unknown", f"It is starting on {', '.join(batch)}.")
            if "waiting" in states:
                good_s = self._clock()
            elif states == {"done"} or (
                step.kind == "worker" and self._clock() >= good_s + WORKER_S
            ):
                break
            elif step.kind == "job" and self._clock() >= self._shown_s + _PROGRESS_S:
                latest = self._machines[batch[0]].last_output(step.name)[-1:]
                verdict = Verdict("unknown", " ".join((f"It is running on {batch[0]}.", *latest)))
            elif step.kind == "service":
                machine, verdict = self._verdict(step, version, ids)
                if verdict.state == "accepted":
                    return verdict
                if verdict.state == "canary":
                    good_s = self._clock()
                elif self._clock() > good_s + self._timeout_s:
                    why = (
                        f"It was not healthy on {machine} within {self._timeout_s:g} s (--timeout)."
                    )
                    raise _Failed("failed", f"{why} {verdict.why}", version, machine)
            self._pause(f"{step.name} {version}", verdict)
        return Verdict("accepted")

    def _states(self, step: Step, version: str, batch: Sequence[str]) -> set[str]:
        states = set[str]()
        for name in batch:
            if (trial := self._machines[name].trial(step.name)).state == "failed":
                raise _Failed("failed", f"It {trial.why} on {name}.", version, name)
            states.add(trial.state)
        return states

    def _verdict(
        self, step: Step, version: str, ids: Mapping[str, list[str]]
    ) -> tuple[str, Verdict]:
        """Return the least favorable verdict, with its machine."""
        verdicts = dict[str, Verdict]()
        for name, listed in ids.items():
            verdict = self._lead.verdict(step.name, version, listed)
            if verdict.state == "rejected":
                self._lead.store_rejection(step.name, version)
                raise _Failed("rejected", verdict.why, version)
            is_meant = self._surveys[name].local[step.name].has_host
            if verdict.loopback and self._is_spread and not is_meant:
                why = (
                    f"It listens only on {verdict.loopback} on {name}, where other machines cannot "
                    f'reach it. Add mtls = "enforced" to [services.{step.name}], or let it listen '
                    "on 0.0.0.0."
                )
                raise _Failed("failed", why, version, name)
            verdicts[name] = verdict
        order = "unknown", "unhealthy", "canary", "accepted"
        return min(verdicts.items(), key=lambda item: order.index(item[1].state))

    def _await_unchanged(self, step: Step) -> None:
        later = self._plan.steps[self._plan.steps.index(step) + 1 :]
        is_needed = any(
            e.batches and e.wanted and step.name in e.wanted.prerequisites for e in later
        )
        if step.kind == "service" and is_needed:
            self._await_healthy(step.name, min(step.versions.values()))

    def _await_healthy(self, name: str, version: str) -> None:
        """Give a running version time to start, but do not let its outage block a fix."""
        ends_s = self._clock() + _BOOT_S
        while (verdict := self._lead.verdict(name, version, [])).state in ("unknown", "unhealthy"):
            if self._clock() > ends_s:
                self._reporter.warning(f"{name} {version} is not healthy. {verdict.why}")
                return
            self._pause(f"{name} {version}", verdict)

    def _pause(self, subject: str, verdict: Verdict) -> None:
        if verdict.phase != self._phase or self._clock() >= self._shown_s + _PROGRESS_S:
            self._phase, self._shown_s = verdict.phase, self._clock()
            self._reporter.progress(f"{subject}: {verdict.why}")
        self._sleep(_POLL_S)

    def _report_unchanged(self, step: Step) -> None:
        result = "done before" if step.runs_once else "unchanged"
        self._reporter.result(step.name, _version_text(step), result)

    def _report_failure(self, step: Step, failure: _Failed) -> None:
        self._reporter.result(step.name, failure.version, failure.result, failure.why)
        if not failure.machine:
            return
        with suppress(WaypostError):
            if lines := self._machines[failure.machine].last_output(step.name):
                self._reporter.note("\n    ".join(("Its last output was:", *lines)))
        if unused := self._surveys[failure.machine].unused_variables:
            self._reporter.note(
                f"No program gets these variables of .env, because no table names them under env: "
                f"{', '.join(unused)}."
            )

    def _withdraw(self, step: Step | None, failed_version: str) -> None:
        """Return to the accepted versions on every machine that can still be reached."""
        if step is not None and step.kind == "service" and failed_version:
            self._attempt(lambda: self._lead.abort(step.name, failed_version))
        is_withdrawn = all([self._attempt(each.withdraw) for each in self._machines.values()])  # noqa: C419
        if is_withdrawn:  # Otherwise, a trial might run on, which needs its grants and its canary.
            for machine in self._machines.values():
                self._attempt(machine.resume)
            self._attempt(lambda: self._lead.restore_registry([each.name for each in self._done]))
        parts = list[str]()
        if (
            step is not None
            and step not in self._done
            and step.old
            and not step.runs_once
            and is_withdrawn
        ):
            old = ", ".join(sorted({each.version for each in step.old.values()}))
            has_stopped = (step.is_exclusive and step.leaving) or self._stops_first(step)
            parts.append(f"{step.name} {old} {'runs again' if has_stopped else 'still runs'}.")
        if new := [each.name for each in self._done if not each.runs_once]:
            parts.append(f"These programs are already new: {', '.join(new)}.")
        ran = [
            each.name
            for each in self._plan.steps
            if each.runs_once and (each in self._done or each is step)
        ]
        if ran:
            parts.append(f"Nothing undoes the work of {', '.join(ran)}.")
        if step is not None:
            parts.append(f"Log: journalctl -t {self._source}-{step.name}")
        if not is_withdrawn:
            parts.append("Run the command again when all machines can be reached.")
        self._reporter.note(" ".join(parts))

    def _attempt(self, action: Callable[[], None]) -> bool:
        try:
            action()
        except WaypostError as error:
            self._reporter.warning(error.message)
            return False
        return True

    def _finish(self) -> bool:
        # A timer's failure stays a problem until a run succeeds, unless its release is abandoned.
        jobs = {
            step.name: sorted({*step.versions.values(), *self._earlier_versions(step)})
            for step in self._plan.steps
            if step.kind == "job" and step.wanted
        }
        outcome = self._lead.finish_registry(jobs)
        for each in outcome.warnings:
            self._reporter.warning(each)
        folders = sorted({folder for each in self._machines.values() for folder in each.folders()})
        self._reporter.note(f"Folders in use: {', '.join(folders) or 'none'}")
        if outcome.unenforced:
            self._reporter.warning(
                f"The release runs, but mutual TLS is not enforced. {outcome.unenforced} Then run "
                "the command again."
            )
        return not outcome.unenforced

    def _earlier_versions(self, step: Step) -> list[str]:
        if step.runs_once or self._plan.is_rollback:
            return []
        return [version for each in step.old.values() for version in each.history]


def _version_text(step: Step) -> str:
    return ", ".join(sorted(set(step.versions.values())))


def _result_of(step: Step, verdict: Verdict) -> tuple[str, str]:
    if step.kind == "job":
        return "done" if step.runs_once else "scheduled", ""
    if step.kind == "worker":
        return "running, not judged", f"It has stayed up for {WORKER_S:g} s."
    return "accepted" if verdict.phase == "passed" else "running, not judged", verdict.why
