"""Checks the health of the programs whose versions are already accepted.

A deploy keeps a program's replicas on each machine that already has the right version, which are
the step's ``unchanged`` machines. If those replicas are unhealthy, the step is *doubtful*, and is
checked again at the end of the deploy. An *obstacle* is a sentence that says what is wrong.

A method that returns ``Waiting`` is a generator, which yields whenever it has to wait.
"""

from collections.abc import Mapping, Sequence

from waypost._deploy.messages import BOOT_S
from waypost._deploy.planning.context import DeployContext
from waypost._deploy.planning.plan import listed
from waypost._deploy.planning.reporting import report_step, report_unchanged
from waypost._deploy.planning.schedule import Waiting
from waypost._deploy.planning.step import Step


class HealthChecks:
    """Checks and reports the replicas that a deploy keeps, and those that it has accepted."""

    def __init__(
        self, context: DeployContext, done: Sequence[Step], restarts: Mapping[str, list[str]]
    ) -> None:
        """Initialize the checks. The caller adds to ``done`` and ``restarts`` during the deploy.

        Args:
            context: The deploy.
            done: The steps whose new version at least one machine has accepted.
            restarts: For each program whose old version the deploy has started, the reasons.
        """
        self._context = context
        self._fleet = context.fleet
        self._plan = context.plan
        self._reporter = context.reporter
        self._progress = context.progress
        self._clock = context.clock
        self._timeout_s = context.timeout_s

        self._done = done
        self._restarts = restarts
        self._doubtful = list[Step]()

    def check_unchanged(self, step: Step) -> Waiting[None]:
        """Report the unchanged replicas if they are healthy, or leave them to ``check_doubtful``.

        Unhealthy replicas are no failure yet, because a later step may repair a service that they
        call. The deploy waits for them now only if a later step needs them, and they may recover.
        """
        if not step.unchanged:
            return

        if step.kind == "service" and self._is_needed_later(step) and self._may_recover(step):
            obstacle = yield from self._await_unchanged(step, self._clock.now())
        else:
            obstacle = self._obstacle_of(step)

        if obstacle:
            self._doubtful.append(step)
        else:
            self._report_kept(step)

    def check_doubtful(self) -> Waiting[bool]:
        """Return True if the unchanged programs are healthy, now that the others are new."""
        began_s = self._clock.now()

        are_healthy = True
        for step in self._doubtful:
            obstacle = yield from self._await_unchanged(step, began_s)
            if obstacle:
                are_healthy = False
                self._report_unhealthy(step, obstacle)
            else:
                self._report_kept(step)
        return are_healthy

    def check_started(self) -> bool:
        """Return True if no replica that this deploy has started and accepted has crashed."""
        steps = [step for step in self._done if step.kind != "job"]

        crashes = dict[str, str]()
        for machine in dict.fromkeys(name for step in steps for name in step.changing):
            names = [step.name for step in steps if machine in step.changing]
            for name, ending in self._fleet.machines[machine].crashes(names).items():
                if ending:
                    crashes.setdefault(name, f"It {ending} on {machine}")

        for step in steps:
            if crash := crashes.get(step.name):
                why = f"{crash} after its successful start. Deploy a fix, or roll back."
                self._report_unhealthy(step, why)
        return not crashes

    def _is_needed_later(self, step: Step) -> bool:
        """Return True if a later step starts a program that depends on this one."""
        later_steps = self._plan.steps[self._plan.steps.index(step) + 1 :]
        return any(
            later.starts_replicas and step.name in later.prerequisites for later in later_steps
        )

    def _may_recover(self, step: Step) -> bool:
        """Return True if unhealthy replicas may still become healthy by themselves.

        That is so if they are starting, or if this deploy has started the program or a
        prerequisite.
        """
        started = {done.name for done in self._done}.union(self._restarts)
        if not started.isdisjoint((step.name, *step.prerequisites)):
            return True
        return self._context.is_starting(step, step.unchanged)

    def _await_unchanged(self, step: Step, since_s: float) -> Waiting[str]:
        """Give the replicas that stay time to start. Return their last obstacle, or ""."""
        # A program that this deploy has started again gets as much time as a new version.
        patience_s = self._timeout_s if step.name in self._restarts else BOOT_S

        while obstacle := self._obstacle_of(step):
            if self._clock.now() > since_s + patience_s:
                break
            self._progress.show(f"{step.name} {listed(step.versions.values())}", obstacle)
            yield None
        return obstacle

    def _obstacle_of(self, step: Step) -> str:
        """Return the reason why the replicas that stay are not all running and healthy, or ""."""
        for machine in step.unchanged:
            if fault := self._fleet.machines[machine].fault(step.name):
                return f"It {fault} on {machine}."

            if step.kind == "service":
                ids = self._context.instance_ids(step, machine)
                verdict = self._fleet.lead.verdict(step.name, step.versions[machine], ids)
                if verdict.state == "rejected":
                    return f"Its version gets no calls. See 'waypost describe {step.service}'."
                if verdict.state in ("unknown", "unhealthy"):
                    return verdict.why
        return ""

    def _report_kept(self, step: Step) -> None:
        """Report that a program keeps its version, unless the step has changed some machine."""
        if step.starts_replicas:
            return

        if step.name in self._restarts:
            report_step(self._reporter, step, "restarted", " ".join(self._restarts[step.name]))
        else:
            report_unchanged(self._reporter, step)

    def _report_unhealthy(self, step: Step, why: str) -> None:
        log = self._context.logs_command(step.name)
        report_step(self._reporter, step, "not healthy", f"{why} Log: {log}")
