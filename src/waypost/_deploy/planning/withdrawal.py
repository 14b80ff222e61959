"""Reports a failed deploy, and returns the machines and the registry to the accepted versions.

A deploy consists of *steps*, each of which changes one program on all machines. To *withdraw* means
to remove the new versions that are not accepted yet. Versions that earlier steps have accepted
stay. The *lead* is the machine that sends the requests to the registry.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from waypost._deploy.planning.context import DeployContext
from waypost._deploy.planning.release import Releaser
from waypost._deploy.planning.reporting import describe_withdrawal, report_step
from waypost._deploy.planning.schedule import Failed, Schedule
from waypost._deploy.planning.step import Step
from waypost.errors import WaypostError

_READ_ONLY: Final = re.compile(r"read-only file ?system|\bEROFS\b", re.IGNORECASE)


class Withdrawal:
    """Ends a deploy that has failed."""

    def __init__(self, context: DeployContext, releaser: Releaser, schedule: Schedule) -> None:
        self._context = context
        self._fleet = context.fleet
        self._plan = context.plan
        self._writer = context.writer
        self._reporter = context.reporter
        self._releaser = releaser
        self._schedule = schedule

    def after_failed_version(self, step: Step, failure: Failed) -> None:
        """Explain why a step's new version has failed, and then withdraw."""
        self._report_failure(step, failure)
        self._abort_rollout(step, failure)
        self.withdraw(step)

        if failure.result == "rejected":
            self._reporter.note("To deploy this release anyway, without canaries, add --now.")

    def withdraw(self, failed: Step | None) -> None:
        """Return to the accepted versions on every machine that can still be reached.

        ``failed`` is the step that was running, or None if no step had begun.
        """
        machines = self._fleet.machines.values()
        done = self._releaser.done

        # A step without batches changes no machine, so it has no version to judge.
        unjudged = [step for step in self._schedule.ongoing if step.batches and step not in done]
        for step in unjudged:
            if step is not failed and not step.runs_once:  # A job's run continues.
                report_step(self._reporter, step, "canceled", "It is removed without a verdict.")

        self._schedule.wait_for(self._releaser.end_trials())
        results = [self._attempt(machine.withdraw) for machine in machines]
        is_complete = all(results)

        # A machine that could not withdraw may still run a new version. That version needs its
        # grants and its canary, so the registry is restored only if all machines have withdrawn.
        if is_complete:
            for step in unjudged:
                self._attempt(partial(self._cancel_rollout, step))
            for step in self._plan.steps:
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
        if not failure.machine:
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

        unused = self._fleet.surveys[failure.machine].unused_variables
        if unused:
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
        """Run a program with data on its old machines again, unless it has left them."""
        has_removal_begun = step.name in self._releaser.removed
        if has_removal_begun:
            return

        for machine in step.leaving:  # The machines from which the step would remove the program.
            was_stopped_by_earlier_deploy = machine in step.superseded
            if step.old[machine].has_data and not was_stopped_by_earlier_deploy:
                self._fleet.machines[machine].resume([step.name])
                self._writer.place_again(step, machine)

    def _attempt(self, action: Callable[[], None]) -> bool:
        """Return True if an action succeeds. Otherwise, show its error."""
        try:
            action()
        except WaypostError as error:
            self._reporter.warning(error.message)
            return False
        return True
