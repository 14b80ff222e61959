"""Runs a deploy: it performs the steps of a checked plan, and then finishes or withdraws.

A withdrawal removes only the trials, so the versions that earlier steps have accepted stay.

``plan.record`` is the record before this deploy, and ``writer.record`` is the current one.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from waypost._apps.deploy.messages import Beginning
from waypost._apps.deploy.planning import lost_machines
from waypost._apps.deploy.planning.context import DeployContext
from waypost._apps.deploy.planning.plan import listed
from waypost._apps.deploy.planning.procedures import Releaser
from waypost._apps.deploy.planning.recognition import stale_tokens
from waypost._apps.deploy.planning.record import cleared, is_retry, runs_failed_release
from waypost._apps.deploy.planning.reporting import (
    describe_removal,
    describe_withdrawal,
    report_intention,
    report_step,
)
from waypost._apps.deploy.planning.schedule import Failed, Schedule
from waypost._apps.deploy.planning.step import Step
from waypost._apps.deploy.units import is_shipped
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost.errors import WaypostError

_READ_ONLY: Final = re.compile(r"read-only file ?system|\bEROFS\b", re.IGNORECASE)


class Deploy:
    """Carries out the plan that ``prepare_deploy`` has checked."""

    def __init__(self, context: DeployContext) -> None:
        self._context = context
        self._fleet = context.fleet
        self._options = context.options
        self.plan = context.plan
        self._reporter = context.reporter
        self._writer = context.writer

        self._releaser = Releaser(context)
        self._schedule = Schedule(context.plan, self._releaser.pause)
        self._shown_errors = set[str]()
        self._unhealthy_before = set[str]()  # The programs whose faults are not this release's.

    @property
    def record(self) -> ApplicationRecord:
        return self._writer.record

    def describe(self) -> None:
        """Show what ``run`` would change."""
        if self._options.intent == "removal":
            survey = self._fleet.lead_survey
            self._reporter.note(describe_removal(survey.source, survey.namespace))

        for step in self.plan.steps:
            report_intention(self._reporter, step)

        lines = "The registry would change as follows:", *self._context.differences
        self._reporter.note("\n".join(lines))

    def run(self) -> bool:
        """Deploy the release, and return True if it runs as its file says."""
        self._writer.open()
        try:
            if not self._perform_steps():
                return False
            if self._options.intent == "removal":
                return self._finish_removal()
            return self._finish()
        finally:
            with suppress(WaypostError):  # The registry also notices when the writes stop.
                self._writer.close()

    # The steps

    def _perform_steps(self) -> bool:
        """Return True if all steps succeed. Otherwise, return to the accepted versions."""
        canaries = [step.name for step in self.plan.steps if step.is_canary]
        self._fleet.lead.prepare_registry(canaries)

        try:
            self._note_old_faults()
            self._begin()
            if self._options.intent == "removal":
                self._await_unrecorded_runs()
            self._schedule.run(self._releaser.perform)
        except Failed as failure:
            step = self._schedule.current
            assert step is not None
            self._after_failed_version(step, failure)
            return False
        except WaypostError as error:
            self._show_error(error)
            self._withdraw(self._schedule.current)
            return False
        return True

    def _note_old_faults(self) -> None:
        """Note the programs that already fail, so that they do not count against this release."""
        unhealthy = self._releaser.unhealthy_unchanged()
        faulty = unhealthy | {name for name, _ in self._context.failing_before}
        if runs_failed_release(self.plan.record):
            faulty &= cleared(self.plan.record)
        self._writer.note_cleared(faulty)

        if not is_retry(self.plan.record, self.plan.attempt.release.folder):
            self._unhealthy_before = unhealthy

    def _begin(self) -> None:
        """Let each machine undo an interrupted deploy, and tell it which programs keep running."""
        # A machine keeps the file hashes of deleted folders only for the last few releases in this
        # list. The accepted releases matter most, so they go last, in their original order.
        releases = sorted(self._writer.record.releases, key=lambda release: release.is_accepted)

        version_key = self._fleet.lead_survey.version_key
        for name, machine in self._fleet.machines.items():
            beginning = Beginning(
                deploy=self._writer.number,
                record_id=self._writer.record.id,
                version_key=version_key if name in self._fleet.trusted else "",
                is_copy=name in self._fleet.copies,
                revision=self.plan.attempt.release.revision,
                staying=tuple(
                    step.name for step in self.plan.steps if name in step.running_old_version
                ),
                kept=tuple(step.name for step in self.plan.steps if step.keeps_version(name)),
                stale_tokens=stale_tokens(self._fleet, self.plan.record, name),
                folders=tuple(release.folder for release in releases),
            )
            for program, cause in machine.begin(beginning).items():
                self._releaser.restarts.setdefault(program, []).append(f"It {cause} on {name}.")

        # An interrupted deploy may have failed to record some versions that the machines run.
        self._writer.place_running_versions()

    def _await_unrecorded_runs(self) -> None:
        """Wait for the jobs that an interrupted deploy has started.

        A removal may have no step for such a job, because no machine has accepted it.
        """
        for survey in self._fleet.surveys.values():
            for name in survey.unrecorded_runs:
                self._schedule.wait_for(self._releaser.await_runs(name))

    # After the last step

    def _finish(self) -> bool:
        """Accept the release, and return True if everything is as its file says."""
        try:
            self._writer.complete()
            self._end_absent_machines()
            is_healthy, has_passed = self._final_check()
            is_applied = self._apply_file()
            if skipped := lost_machines.stranded(self._fleet):
                self._reporter.warning(
                    f"The release runs without {listed(skipped)}. Deploy again with the lost "
                    "machine, or with other 'machines'."
                )
                return False
        except WaypostError as error:
            self._reporter.warning(
                f"The release runs, but its file is not applied. {error.message}"
            )
            return False

        if has_passed and is_applied and not self._record_pass():
            return False
        return is_healthy and is_applied

    def _record_pass(self) -> bool:
        """Return True once the registry knows that the release is good."""
        try:
            self._writer.record_final_check(has_passed=True)
        except WaypostError as error:
            self._reporter.warning(
                f"The release runs, but is not recorded as good. {error.message}"
            )
            return False
        return True

    def _final_check(self) -> tuple[bool, bool]:
        """Return whether all programs work, and whether the release is free of blame."""
        faulty = self._schedule.wait_for(self._releaser.recheck_unchanged())
        faulty |= self._schedule.wait_for(self._releaser.calls.check_accepted())
        crashed = self._releaser.check_started()
        has_passed = not crashed and faulty <= self._unhealthy_before

        # If the release worked until this deploy, the cause is elsewhere, such as in a new secret.
        is_repetition = self.plan.attempt.release.folder == self.plan.record.current
        if not (has_passed or is_repetition):
            self._writer.record_final_check(has_passed=False)

        if runs_failed_release(self.record):  # A release counts as failed until it has passed.
            failing = crashed | faulty | self._releaser.calls.still_failing
            suspects = failing - cleared(self.record)
            self._writer.note_cleared(self.record.programs.keys() - suspects)
            if has_passed and suspects:
                self._reporter.warning(
                    "A plain rollback will skip this release, because it has not repaired "
                    f"{listed(suspects)}, which a failed release may have broken."
                )
                has_passed = False
        return not (crashed or faulty), has_passed

    def _finish_removal(self) -> bool:
        """Record the application's end, and return True if nothing of it remains in force."""
        source = self.plan.record.source
        try:
            self._writer.complete()
            self._end_absent_machines()
            for machine in self._fleet.machines.values():
                machine.remove_remains()
            self._fleet.lead.clear_registry(self._options.anyway)
        except WaypostError as error:
            self._reporter.warning(
                f"The removal of {source} is not complete. {error.message} Then run the command "
                "again."
            )
            return False

        kept = "volumes and users" if self._options.shipping else "volumes, users and releases"
        self._reporter.note(f"{source} is removed. Its data, {kept} stay.")
        return True

    def _end_absent_machines(self) -> None:
        """End the tokens on the absent machines, once their programs have drained."""
        programs = self._writer.record.programs
        retired = [name for name, program in programs.items() if program.retired]
        if not retired:
            return

        if late := self._schedule.wait_for(self._releaser.await_absent_machines(retired)):
            self._reporter.warning(f"Some programs have not stopped yet on {listed(late)}.")
        self._writer.end_tokens(retired)

    def _apply_file(self) -> bool:
        """Apply the exact file, and return True if all of it is in force."""
        outcome = self._fleet.lead.finish_registry(self._reported_job_versions())
        for warning in outcome.warnings:
            self._reporter.warning(warning)

        folders = list[str]()
        for machine in self._fleet.machines.values():
            folders += machine.folders()
        folders = [folder for folder in folders if not is_shipped(folder)]  # The user owns these.
        if folders or not self._options.shipping:
            self._reporter.note(f"Folders in use: {listed(folders) or 'none'}")

        if outcome.unenforced:
            self._reporter.warning(
                f"The release runs, but mutual TLS is not enforced. {outcome.unenforced} Then run "
                "the command again."
            )
        return not outcome.unenforced

    def _reported_job_versions(self) -> dict[str, list[str]]:
        """Return, for each job, the versions whose failed runs the registry should still report.

        The registry shows a failed run to the operator. After a deploy, it should forget failures
        that the new release has made irrelevant.
        """
        jobs = dict[str, list[str]]()
        for step in self.plan.steps:
            if step.kind != "job" or step.spec is None:  # A job without a spec is being removed.
                continue

            versions = set[str]()
            # A one-time job has succeeded by now, even if the registry has missed its report.
            if not step.runs_once:
                versions.update(step.versions.values())
            # The new version of a scheduled job may not have run yet, so the failures of earlier
            # versions still count. After a rollback, they do not.
            if step.spec.is_scheduled and not self.plan.attempt.is_earlier:
                versions.update(self._writer.record.programs[step.name].history)
            jobs[step.name] = sorted(versions)
        return jobs

    # After a failure

    def _after_failed_version(self, step: Step, failure: Failed) -> None:
        """Explain why a step's new version has failed, and then withdraw."""
        self._report_failure(step, failure)
        self._abort_rollout(step, failure)
        self._withdraw(step)

        if failure.result == "rejected":
            self._reporter.note("To deploy this release anyway, without canaries, add --now.")

    def _withdraw(self, failed: Step | None) -> None:
        """Return to the accepted versions on every machine that can still be reached.

        ``failed`` is the step that was running, or None if no step had begun.
        """
        done = self._releaser.done

        # A step without batches changes no machine, so it has no version to judge.
        unjudged = [step for step in self._schedule.ongoing if step.batches and step not in done]
        for step in unjudged:
            if step is not failed and not step.runs_once:  # A job's run continues.
                report_step(self._reporter, step, "canceled", "It is removed without a verdict.")

        for step in unjudged:
            self._attempt(partial(self._releaser.splits.share_among, step, step.old_versions))
        self._schedule.wait_for(self._releaser.end_trials())
        results = [self._attempt(machine.withdraw) for machine in self._fleet.machines.values()]
        is_complete = all(results)

        # A machine that could not withdraw may still run a new version. That version needs its
        # grants and its canary, so the registry is restored only if all machines have withdrawn.
        if is_complete:
            for step in unjudged:
                self._attempt(partial(self._cancel_rollout, step))
            for step in self.plan.steps:
                self._attempt(partial(self._resume, step))
            self._attempt(lambda: self._fleet.lead.restore_registry([step.name for step in done]))

        log = self._context.logs_command(failed.name) if failed else ""
        suspended = self._releaser.suspended
        sentences = describe_withdrawal(failed, done, suspended, log, is_complete=is_complete)
        self._reporter.note(" ".join(sentences))

        if failed is not None:
            self._warn_if_stopped(failed)

    def _report_failure(self, step: Step, failure: Failed) -> None:
        """Show the failure, with the program's last output and hints about likely causes."""
        self._reporter.result(step.name, failure.version, failure.result, failure.why)
        if failure.is_explained or not failure.machine:
            return

        with suppress(WaypostError):
            lines = self._fleet.machines[failure.machine].last_output(step.name)
            if lines:
                self._reporter.note("\n    ".join(("Its last output was:", *lines)))
            if any(_READ_ONLY.search(line) for line in lines):
                self._reporter.note(
                    "The release is read-only. Name the folders to which the program writes in "
                    'its table, as in volumes = ["storage"] or temporary = ["tmp", "log"].'
                )

        if unused := self._fleet.surveys[failure.machine].unused_variables:
            self._reporter.note(
                f"No program gets these variables of {self._fleet.env_file}, because no table "
                f"names them under env: {', '.join(unused)}."
            )

    def _abort_rollout(self, step: Step, failure: Failed) -> None:
        """Tell the registry about a failure that only a machine has seen."""
        if step.kind == "service" and failure.machine:
            self._attempt(lambda: self._fleet.lead.abort(step.name, failure.version))

    def _warn_if_stopped(self, failed: Step) -> None:
        """Warn if a program with data has left its old machines, and has no new one."""
        recorded = self._writer.record.programs.get(failed.name)
        if recorded and recorded.data and not recorded.machines:
            self._reporter.warning(
                f"{failed.name} stays stopped, so that it cannot run on two machines. Deploy "
                "again to start it."
            )

    def _cancel_rollout(self, step: Step) -> None:
        """Cancel the canaries of a service's new versions, so that the next deploy judges them."""
        if step.kind != "service":
            return

        for version in sorted(set(step.versions.values()) - step.old_versions):
            self._fleet.lead.cancel(step.name, version)

    def _resume(self, step: Step) -> None:
        """Run a program again where the record has forbidden it, unless it has left there."""
        has_removal_begun = step.name in self._releaser.removed
        if has_removal_begun:
            return

        for machine in step.leaving:  # The machines from which the step would remove the program.
            was_stopped_by_earlier_deploy = machine in step.superseded
            may_be_forbidden = step.old[machine].has_data or step.changes_singleton
            if may_be_forbidden and not was_stopped_by_earlier_deploy:
                self._fleet.machines[machine].resume([step.name])
                self._writer.place_again(step, machine)

    def _attempt(self, action: Callable[[], None]) -> bool:
        """Return True if an action succeeds. Otherwise, show its error."""
        try:
            action()
        except WaypostError as error:
            self._show_error(error)
            return False
        return True

    def _show_error(self, error: WaypostError) -> None:
        """Show each error once, because every request to a lost machine raises the same one."""
        if error.message not in self._shown_errors:
            self._shown_errors.add(error.message)
            self._reporter.warning(error.message)
