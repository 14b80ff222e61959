"""The course of a whole deploy: the checks, the steps, and then the file or the withdrawal."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from waypost._deploy.machine import Machine
from waypost._deploy.plan import Step, listed, make_plan
from waypost._deploy.release import Clock, Failed, Fleet, Releaser
from waypost._deploy.reporting import Reporter, describe_withdrawal, report_intention
from waypost.errors import Rejected, WaypostError


class Deploy:
    """One run of the command. Creating it makes all checks, and changes nothing."""

    def __init__(
        self,
        machines: Sequence[Machine],
        folder: str,
        reporter: Reporter,
        *,
        is_dry: bool,
        leaves_data: Collection[str],
        timeout_s: float,
        clock: Clock = Clock(),  # noqa: B008  (it is immutable)
    ) -> None:
        surveys = [machine.survey(folder, is_dry, list(leaves_data)) for machine in machines]
        if not surveys[0].key:
            raise Rejected(
                f"{surveys[0].machine} has no node, so it cannot apply the file. Begin --ssh with "
                "a machine that has one."
            )

        names = [survey.machine for survey in surveys]
        self._fleet = Fleet(
            machines=dict(zip(names, machines, strict=True)),
            surveys=dict(zip(names, surveys, strict=True)),
        )
        self._plan = make_plan(surveys, leaves_data)
        self._differences = self._check_registry()
        self._reporter = reporter
        self._releaser = Releaser(self._fleet, self._plan, reporter, timeout_s, clock)

        for warning in self._plan.warnings:
            reporter.warning(warning)
        if self._plan.is_rollback:
            reporter.note(
                "This is an earlier release, so the callers switch first, without a canary."
            )

    def describe(self) -> None:
        """Show what ``run`` would change."""
        for step in self._plan.steps:
            report_intention(self._reporter, step)

        lines = "The registry would change as follows:", *self._differences
        self._reporter.note("\n".join(lines))

    def run(self) -> bool:
        """Deploy the release, and return True if it runs as its file says."""
        canaries = [step.name for step in self._plan.steps if step.is_canary]
        self._fleet.lead.prepare_registry(canaries)

        step = None
        try:
            for machine in self._fleet.machines.values():
                machine.begin()
            for step in self._plan.steps:
                self._releaser.perform(step)
        except Failed as failure:
            assert step is not None
            self._report_failure(step, failure)
            self._abort_rollout(step, failure)
            self._withdraw(step)
            return False
        except WaypostError as error:
            self._reporter.warning(error.message)
            self._withdraw(step)
            return False

        try:
            return self._finish()
        except WaypostError as error:
            self._reporter.warning(
                f"The release runs, but its file is not applied. {error.message}"
            )
            return False

    def _check_registry(self) -> list[str]:
        """Raise the registry's objections, or return the lines that describe its changes."""
        new_versions = dict[str, list[str]]()
        without_mtls = list[str]()

        for step in self._plan.steps:
            if step.kind != "service" or not step.batches:
                continue

            new_versions[step.name] = sorted({step.versions[name] for name in step.changing})
            surveys = [self._fleet.surveys[name] for name in step.changing]
            if not all(survey.local[step.name].has_mtls for survey in surveys):
                without_mtls.append(step.name)

        return self._fleet.lead.check_registry(new_versions, without_mtls)

    def _report_failure(self, step: Step, failure: Failed) -> None:
        self._reporter.result(step.name, failure.version, failure.result, failure.why)
        if not failure.machine:
            return

        with suppress(WaypostError):
            lines = self._fleet.machines[failure.machine].last_output(step.name)
            if lines:
                self._reporter.note("\n    ".join(("Its last output was:", *lines)))

        unused = self._fleet.surveys[failure.machine].unused_variables
        if unused:
            self._reporter.note(
                "No program gets these variables of .env, because no table names them under env: "
                f"{', '.join(unused)}."
            )

    def _abort_rollout(self, step: Step, failure: Failed) -> None:
        """Tell the registry about a failure that only a machine has seen."""
        if step.kind == "service" and failure.machine:
            self._attempt(lambda: self._fleet.lead.abort(step.name, failure.version))

    def _withdraw(self, failed: Step | None) -> None:
        """Return to the accepted versions on every machine that can still be reached."""
        machines = self._fleet.machines.values()
        done = self._releaser.done

        results = [self._attempt(machine.withdraw) for machine in machines]
        is_complete = all(results)

        if is_complete:  # Otherwise, a trial might run on, which needs its grants and its canary.
            for machine in machines:
                self._attempt(machine.resume)
            self._attempt(lambda: self._fleet.lead.restore_registry([step.name for step in done]))

        source = self._fleet.lead_survey.source
        suspended = self._releaser.suspended
        sentences = describe_withdrawal(failed, done, suspended, source, is_complete=is_complete)
        self._reporter.note(" ".join(sentences))

    def _attempt(self, action: Callable[[], None]) -> bool:
        """Return True if an action succeeds. Otherwise, show its error."""
        try:
            action()
        except WaypostError as error:
            self._reporter.warning(error.message)
            return False
        return True

    def _finish(self) -> bool:
        """Apply the exact file, and return True if all of it is in force."""
        outcome = self._fleet.lead.finish_registry(self._job_versions())
        for warning in outcome.warnings:
            self._reporter.warning(warning)

        folders = list[str]()
        for machine in self._fleet.machines.values():
            folders += machine.folders()
        self._reporter.note(f"Folders in use: {listed(folders) or 'none'}")

        if outcome.unenforced:
            self._reporter.warning(
                f"The release runs, but mutual TLS is not enforced. {outcome.unenforced} Then run "
                "the command again."
            )
        return not outcome.unenforced

    def _job_versions(self) -> dict[str, list[str]]:
        """Return the versions of each job whose failure should remain a problem."""
        jobs = dict[str, list[str]]()
        for step in self._plan.steps:
            if step.kind != "job" or step.spec is None:
                continue

            versions = set(step.versions.values())
            # A timer's failure stays until a run succeeds, unless its release is abandoned.
            if step.spec.is_scheduled and not self._plan.is_rollback:
                for accepted in step.old.values():
                    versions.update(accepted.history)
            jobs[step.name] = sorted(versions)
        return jobs
