"""Releases one program on all its machines, with one procedure for each kind of program.

Machine by machine, a new caller would meet another machine's old callee, and a good release would
be rejected.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from waypost._deploy.machine import Machine
from waypost._deploy.messages import Survey, Verdict
from waypost._deploy.plan import Plan, Step
from waypost._deploy.reporting import Reporter, report_removal, report_step, report_unchanged

WORKER_S: Final = 10.0
"""How long a new worker must stay up. Most faults of a configuration show within seconds."""
_POLL_S: Final = 0.5
"""The pause between two looks at a new version, which adds little to a start of several seconds."""
_PROGRESS_S: Final = 10.0
"""The longest time without a line, after which a pipeline's log would look stuck."""
_BOOT_S: Final = 30.0
"""How long to wait for an accepted version, which may still be starting after a boot."""
_WORST_FIRST: Final = "unknown", "unhealthy", "canary", "accepted"


class Clock(NamedTuple):
    """The time in seconds, which a test can replace."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep


class Failed(Exception):
    """A new version must go. ``machine`` has the log that explains it, if any."""

    def __init__(self, result: str, why: str, version: str, machine: str = "") -> None:
        self.result = result
        self.why = why
        self.version = version
        self.machine = machine


class Fleet(NamedTuple):
    """The machines of a deploy, by their host names."""

    machines: dict[str, Machine]
    surveys: dict[str, Survey]

    @property
    def lead(self) -> Machine:
        """The first machine, which alone applies the file and reads the verdicts."""
        return next(iter(self.machines.values()))

    @property
    def lead_survey(self) -> Survey:
        return next(iter(self.surveys.values()))

    @property
    def is_spread(self) -> bool:
        """Whether a caller may be on another machine than its callee."""
        return len(self.machines) > 1 or self.lead_survey.nodes > 1


class Releaser:
    """Performs the steps of a plan.

    Attributes:
        done: The steps whose new version at least one machine has accepted.
        suspended: The programs that were stopped on the machines that they leave.
    """

    def __init__(
        self, fleet: Fleet, plan: Plan, reporter: Reporter, timeout_s: float, clock: Clock
    ) -> None:
        self._fleet = fleet
        self._plan = plan
        self._reporter = reporter
        self._timeout_s = timeout_s
        self._clock = clock

        self._shown_phase = ""
        self._shown_s = 0.0
        self.done = list[Step]()
        self.suspended = set[str]()

    def perform(self, step: Step) -> None:
        """Bring a program into the state that the file describes, or raise ``Failed``."""
        if step.spec is None:
            self._remove_from_old_machines(step)
            self._store_placement(step, ())
        elif step.kind == "service":
            self._release_service(step)
        elif step.kind == "worker":
            self._release_worker(step)
        elif step.spec.is_scheduled:
            self._release_scheduled_job(step)
        else:
            self._release_one_time_job(step)

        report_removal(self._reporter, step)

    # The four kinds of program

    def _release_service(self, step: Step) -> None:
        """Start the new version beside the old one, and let the registry judge it."""
        if step.has_data:
            self._stop_on_old_machines(step)

        if step.is_canary and step.batches and step.old:
            # Without a healthy old version, the registry would skip the canary.
            self._await_healthy(step.name, min(step.old_versions))

        verdicts = list[Verdict]()
        for batch in step.batches:
            version = step.versions[batch[0]]
            self._fleet.lead.forget_attempt(step.name, version, step.is_canary)
            instance_ids = self._start(step, batch)
            verdicts.append(self._await_verdict(step, version, instance_ids))

        if step.has_data:  # Remove it first, so that an interruption cannot make it run twice.
            self._remove_from_old_machines(step)
            self._accept(step, step.changing)
        else:
            self._accept(step, step.changing)
            self._remove_from_old_machines(step)
        self._store_placement(step, step.versions)

        if verdicts:
            result = "accepted" if verdicts[0].phase == "passed" else "running, not judged"
            report_step(self._reporter, step, result, verdicts[0].why)
            return

        if self._is_needed_later(step):
            self._await_healthy(step.name, min(step.versions.values()))
        report_unchanged(self._reporter, step)

    def _release_worker(self, step: Step) -> None:
        """Start the new version beside the old one, and accept it if it stays up."""
        self._stop_on_old_machines(step)

        for batch in step.batches:
            self._start(step, batch)
            self._await_uptime(step, batch)

        self._remove_from_old_machines(step)
        self._accept(step, step.changing)
        self._store_placement(step, step.versions)

        if step.batches:
            why = f"It has stayed up for {WORKER_S:g} s."
            report_step(self._reporter, step, "running, not judged", why)
        else:
            report_unchanged(self._reporter, step)

    def _release_scheduled_job(self, step: Step) -> None:
        """Replace the timers. No run takes place, so nothing can be judged."""
        self._stop_on_old_machines(step)

        for batch in step.batches:
            self._start(step, batch)

        self._remove_from_old_machines(step)
        self._accept(step, step.changing)
        self._store_placement(step, step.versions)

        if step.batches:
            report_step(self._reporter, step, "scheduled")
        else:
            report_unchanged(self._reporter, step)

    def _release_one_time_job(self, step: Step) -> None:
        """Run the job to its end, on one machine after another."""
        if step.has_data:
            self._stop_on_old_machines(step)

        for machine in step.changing:
            self._start(step, [machine])
            self._await_success(step, machine)
            self._accept(step, [machine])  # A run cannot be undone, so it counts at once.

        self._remove_from_old_machines(step)
        self._store_placement(step, ())

        if step.batches:
            report_step(self._reporter, step, "done")
        else:
            report_unchanged(self._reporter, step)

    # Changing the machines

    def _start(self, step: Step, batch: Sequence[str]) -> dict[str, list[str]]:
        """Start the trial of a version, and return the ids of its instances on each machine."""
        instance_ids = dict[str, list[str]]()
        for machine in batch:
            version = step.versions[machine]
            instance_ids[machine] = self._fleet.machines[machine].start(step.name, version)

        self._shown_phase = ""
        self._shown_s = self._clock.now()
        return instance_ids

    def _accept(self, step: Step, machines: Sequence[str]) -> None:
        if machines and step not in self.done:
            self.done.append(step)

        for machine in machines:
            self._fleet.machines[machine].accept(step.name)

    def _stop_on_old_machines(self, step: Step) -> None:
        for machine in step.leaving:
            self.suspended.add(step.name)
            self._fleet.machines[machine].suspend(step.name)

    def _remove_from_old_machines(self, step: Step) -> None:
        for machine in step.leaving:
            self._fleet.machines[machine].remove(step.name)

    def _store_placement(self, step: Step, machines: Iterable[str]) -> None:
        placement = tuple(machines)
        for name, survey in self._fleet.surveys.items():
            if survey.placement.get(step.name, ()) != placement:
                self._fleet.machines[name].store_placement(step.name, placement)

    # Waiting for a new version

    def _await_verdict(
        self, step: Step, version: str, instance_ids: Mapping[str, list[str]]
    ) -> Verdict:
        """Return the acceptance of a service's new instances, or raise ``Failed``."""
        subject = f"{step.name} {version}"
        deadline_s = self._clock.now() + self._timeout_s

        while True:
            if "waiting" in self._trial_states(step, instance_ids):
                deadline_s = self._clock.now() + self._timeout_s
                self._pause(subject, f"It is starting on {', '.join(instance_ids)}.")
                continue

            machine, verdict = self._worst_verdict(step, version, instance_ids)
            if verdict.state == "accepted":
                return verdict

            if verdict.state == "canary":
                deadline_s = self._clock.now() + self._timeout_s
            elif self._clock.now() > deadline_s:
                why = f"It was not healthy on {machine} within {self._timeout_s:g} s (--timeout)."
                raise Failed("failed", f"{why} {verdict.why}", version, machine)
            self._pause(subject, verdict.why, verdict.phase)

    def _await_uptime(self, step: Step, batch: Sequence[str]) -> None:
        """Return once a worker's new replicas have stayed up long enough, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[batch[0]]}"
        up_since_s = self._clock.now()

        while True:
            if "waiting" in self._trial_states(step, batch):
                up_since_s = self._clock.now()
            elif self._clock.now() >= up_since_s + WORKER_S:
                return
            self._pause(subject, f"It is starting on {', '.join(batch)}.")

    def _await_success(self, step: Step, machine: str) -> None:
        """Return once a job has succeeded, however long that takes, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[machine]}"

        while self._trial_states(step, [machine]) != {"done"}:
            sentences = [f"It is running on {machine}."]
            if self._is_progress_due():
                sentences += self._fleet.machines[machine].last_output(step.name)[-1:]
            self._pause(subject, " ".join(sentences))

    def _await_healthy(self, name: str, version: str) -> None:
        """Give a running version time to start, but do not let its outage block a fix."""
        deadline_s = self._clock.now() + _BOOT_S

        while True:
            verdict = self._fleet.lead.verdict(name, version, [])
            if verdict.state not in ("unknown", "unhealthy"):
                return

            if self._clock.now() > deadline_s:
                self._reporter.warning(f"{name} {version} is not healthy. {verdict.why}")
                return
            self._pause(f"{name} {version}", verdict.why, verdict.phase)

    def _trial_states(self, step: Step, machines: Iterable[str]) -> set[str]:
        """Return the states of the new replicas, or raise ``Failed`` if one has ended."""
        states = set[str]()
        for machine in machines:
            trial = self._fleet.machines[machine].trial(step.name)
            if trial.state == "failed":
                why = f"It {trial.why} on {machine}."
                raise Failed("failed", why, step.versions[machine], machine)
            states.add(trial.state)
        return states

    def _worst_verdict(
        self, step: Step, version: str, instance_ids: Mapping[str, list[str]]
    ) -> tuple[str, Verdict]:
        """Return the least favorable verdict with its machine, or raise ``Failed``."""
        verdicts = dict[str, Verdict]()
        for machine, ids in instance_ids.items():
            verdict = self._fleet.lead.verdict(step.name, version, ids)
            if verdict.state == "rejected":
                self._fleet.lead.store_rejection(step.name, version)
                raise Failed("rejected", verdict.why, version)

            has_chosen_host = self._fleet.surveys[machine].local[step.name].has_host
            if verdict.loopback and self._fleet.is_spread and not has_chosen_host:
                why = (
                    f"It listens only on {verdict.loopback} on {machine}, where other machines "
                    f'cannot reach it. Add mtls = "enforced" to [services.{step.name}], or let it '
                    "listen on 0.0.0.0."
                )
                raise Failed("failed", why, version, machine)
            verdicts[machine] = verdict

        worst = min(verdicts, key=lambda machine: _WORST_FIRST.index(verdicts[machine].state))
        return worst, verdicts[worst]

    def _is_needed_later(self, step: Step) -> bool:
        """Return True if a later step starts a program that depends on this one."""
        later_steps = self._plan.steps[self._plan.steps.index(step) + 1 :]
        return any(later.batches and step.name in later.prerequisites for later in later_steps)

    def _is_progress_due(self) -> bool:
        return self._clock.now() >= self._shown_s + _PROGRESS_S

    def _pause(self, subject: str, text: str, phase: str = "") -> None:
        """Sleep until the next look. First show a line if the phase is new, or if one is due."""
        if phase != self._shown_phase or self._is_progress_due():
            self._shown_phase = phase
            self._shown_s = self._clock.now()
            self._reporter.progress(f"{subject}: {text}")

        self._clock.sleep(_POLL_S)
