"""Releases one program on all its machines, with one procedure for each kind of program.

A deploy finishes one program on all machines, rather than one machine with all programs. Otherwise,
a new caller would meet another machine's old callee, and a good release would be rejected.

Each procedure yields whenever it has to wait, so that ``schedule`` can give other steps a turn.

A *trial* is a new version that runs on a machine, but is not accepted yet. A *verdict* is the
registry's view of its instances. ``plan.Step`` defines the groups of machines, such as
``changing``, ``leaving`` and ``superseded``.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from waypost._deploy.fleet import Fleet
from waypost._deploy.inventory import title_of
from waypost._deploy.messages import BOOT_S, STEADY_S, Verdict
from waypost._deploy.plan import Plan, Step, listed
from waypost._deploy.record_writer import RecordWriter
from waypost._deploy.reporting import (
    ProgressLines,
    Reporter,
    describe_run,
    report_removal,
    report_step,
    report_unchanged,
)
from waypost._deploy.schedule import Waiting
from waypost._protocol.native.applications import instance_id_of
from waypost._protocol.reports.traffic import REPORT_S
from waypost.errors import WaypostError

_POLL_S: Final = 0.5
"""The pause between two looks at a new version, which adds little to a start of several seconds."""
_LAST_REPORTS_S: Final = REPORT_S + 1
"""The time in which the last reports on a stopped version arrive, with a second for the network."""
_WORST_FIRST: Final = "unknown", "unhealthy", "canary", "accepted"


class Clock(NamedTuple):
    """The time in seconds, which a test can replace."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep


class Failed(Exception):
    """A new version has failed, and must be withdrawn.

    ``result`` is "rejected" if the registry has rejected the version, and otherwise "failed".
    ``machine`` is the one whose log explains the failure, or "" if there is none.
    """

    def __init__(self, result: str, why: str, version: str, machine: str = "") -> None:
        self.result = result
        self.why = why
        self.version = version
        self.machine = machine


class Releaser:
    """Performs the steps of a plan.

    Attributes:
        done: The steps whose new version at least one machine has accepted.
        suspended: The programs that were stopped on the machines that they leave.
        removed: The programs whose removal from those machines has begun.
        restarts: The sentences that say why the deploy has started a program's old version.
    """

    def __init__(
        self,
        fleet: Fleet,
        plan: Plan,
        writer: RecordWriter,
        reporter: Reporter,
        timeout_s: float,
        clock: Clock,
        ssh_targets: Sequence[str] = (),
    ) -> None:
        self._fleet = fleet
        self._plan = plan
        self._writer = writer
        self._reporter = reporter
        self._timeout_s = timeout_s
        self._clock = clock
        self._ssh_targets = ssh_targets

        self._progress = ProgressLines(reporter, clock.now)
        self._doubtful = list[Step]()
        """The steps whose unchanged replicas were not healthy at their turn."""

        self.done = list[Step]()
        self.suspended = set[str]()
        self.removed = set[str]()
        self.restarts = dict[str, list[str]]()

    def perform(self, step: Step) -> Waiting[None]:
        """Bring a program into the state that the file describes, or raise ``Failed``."""
        if step.spec is None:
            self._remove_from_old_machines(step)
            if step.kind == "job" and self._fleet.is_removal:
                yield from self.await_runs(step.name)
        elif step.kind == "service":
            yield from self._release_service(step)
        elif step.kind == "worker":
            yield from self._release_worker(step)
        elif step.spec.is_scheduled:
            yield from self._release_scheduled_job(step)
        else:
            yield from self._release_one_time_job(step)

        # A caller must not meet the old version, which also needs its token until it has drained.
        yield from self._await_stopped(step.name, [*step.changing, *step.leaving])

        self._writer.settle(step)
        report_removal(self._reporter, step)
        if step.kind == "job":
            self._report_ongoing_runs(step)

    def pause(self) -> None:
        """Sleep until the next look."""
        self._writer.refresh()
        self._clock.sleep(_POLL_S)

    def end_trials(self) -> Waiting[None]:
        """Let all versions that are not accepted drain together, on the machines that respond."""
        stopping = dict[str, list[str]]()
        for name, machine in self._fleet.machines.items():
            with suppress(WaypostError):  # The withdrawal that follows reports a lost machine.
                for program in machine.end_trials():
                    stopping.setdefault(program, []).append(name)

        for program, machines in stopping.items():
            with suppress(WaypostError):
                yield from self._await_stopped(program, machines)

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
        have_stayed_up = True
        for step in self.done:
            if step.kind == "job":
                continue

            if crash := self._crash_of(step):
                have_stayed_up = False
                self._report_unhealthy(step, f"{crash} Deploy a fix, or the previous folder.")
        return have_stayed_up

    def _crash_of(self, step: Step) -> str:
        """Return a sentence about a new replica that has crashed, or ""."""
        for machine in step.changing:
            if ending := self._fleet.machines[machine].crash(step.name):
                return f"It {ending} on {machine} after its successful start."
        return ""

    def logs_command(self, name: str) -> str:
        """Return the command that shows a program's log where this deploy was started."""
        command = f"waypost logs {title_of(self._fleet.lead_survey.namespace, name)}"
        return f"{command} --ssh {','.join(self._ssh_targets)}" if self._ssh_targets else command

    def _report_unhealthy(self, step: Step, why: str) -> None:
        log = self.logs_command(step.name)
        report_step(self._reporter, step, "not healthy", f"{why} Log: {log}")

    def await_stop(self, names: Collection[str]) -> Waiting[list[str]]:
        """Let some programs drain on the machines that are left out, and return the late ones."""
        deadline_s = self._clock.now() + self._timeout_s

        while late := self._still_running(names):
            if self._clock.now() > deadline_s:
                return late
            self._progress.show(listed(late), "Its programs are stopping.")
            yield
        return []

    def await_runs(self, name: str) -> Waiting[None]:
        """Return once a job runs nowhere, so that a removal can stop its callees."""
        for host_name, machine in self._fleet.machines.items():
            while runs := machine.ongoing_runs(name):
                text = (
                    f"Waiting for its run to end on {host_name}. To stop it, run "
                    f"'systemctl stop {runs[0].unit}' there."
                )
                self._progress.show(f"{name} {runs[0].version}", text, "running")
                yield

    def _still_running(self, names: Collection[str]) -> list[str]:
        """Return the machines that are left out, and still run any of some programs."""
        if not self._writer.stopping:
            return []

        alive = self._fleet.lead.read_record().alive
        stopping = sorted(self._writer.stopping & alive.keys())
        return [machine for machine in stopping if not set(names).isdisjoint(alive[machine])]

    # The four kinds of program

    def _release_service(self, step: Step) -> Waiting[None]:
        """Start the new version beside the old one, and let the registry judge it."""
        if step.has_data:
            yield from self._stop_on_old_machines(step)

        if step.is_canary and step.batches and step.old_versions:
            # Without a healthy old version, the registry would skip the canary.
            yield from self._await_old_version(step)

        verdicts = list[Verdict]()
        begun_versions = set[str]()
        for batch in step.batches:
            version = step.versions[batch[0]]
            if version not in begun_versions:
                begun_versions.add(version)
                yield from self._forget_attempt(step, version)

            instance_ids = self._start(step, batch)
            verdict = yield from self._await_verdict(step, version, instance_ids)
            verdicts.append(verdict)
        self._require_no_crash(step)

        # Nothing yields until the report, so no other step's failure can split the acceptance.
        if step.has_data:  # Remove it first, so that an interruption cannot make it run twice.
            self._remove_from_old_machines(step)
            self._accept_everywhere(step)
        else:
            self._accept_everywhere(step)
            self._remove_from_old_machines(step)

        self._report_service(step, verdicts)
        yield from self._check_unchanged(step)

    def _report_service(self, step: Step, verdicts: Sequence[Verdict]) -> None:
        """Say how a service's new version was accepted, if it has one."""
        passed = [verdict for verdict in verdicts if verdict.phase == "passed"]
        if passed and step.is_canary:  # Otherwise, the verdict is that of an earlier deploy.
            report_step(self._reporter, step, "accepted", passed[0].why)
        elif step.is_restart:
            report_step(self._reporter, step, "restarted")
        elif verdicts:
            why = _why_unjudged(step, verdicts[0])
            report_step(self._reporter, step, "running, not judged", why)

    def _release_worker(self, step: Step) -> Waiting[None]:
        """Start the new version beside the old one, and accept it if it stays up."""
        yield from self._stop_on_old_machines(step)

        for batch in step.batches:
            self._start(step, batch)
            yield from self._await_uptime(step, batch)
        self._require_no_crash(step)

        self._remove_from_old_machines(step)
        self._accept_everywhere(step)

        if step.batches:
            why = f"It has stayed up for {STEADY_S:g} s."
            result = "restarted" if step.is_restart else "running, not judged"
            report_step(self._reporter, step, result, why)
        yield from self._check_unchanged(step)

    def _release_scheduled_job(self, step: Step) -> Waiting[None]:
        """Replace the timers. No run takes place, so nothing can be judged."""
        yield from self._stop_on_old_machines(step)

        for batch in step.batches:
            self._start(step, batch)

        self._remove_from_old_machines(step)
        self._accept_everywhere(step)

        if step.batches:
            report_step(self._reporter, step, "scheduled")
        yield from self._check_unchanged(step)

    def _release_one_time_job(self, step: Step) -> Waiting[None]:
        """Run the job to its end, on one machine after another."""
        if step.has_data:
            yield from self._stop_on_old_machines(step)

        for machine in step.changing:
            self._start(step, [machine])
            yield from self._await_success(step, machine)
            self._accept(step, machine)  # A run cannot be undone, so it counts at once.

        self._remove_from_old_machines(step)

        if step.batches:
            report_step(self._reporter, step, "done")
        else:
            report_unchanged(self._reporter, step)

    def _report_ongoing_runs(self, step: Step) -> None:
        """Name the runs of a job that the deploy neither waits for nor interrupts."""
        for machine in sorted({*step.old, *step.versions}):
            for run in self._fleet.machines[machine].ongoing_runs(step.name):
                self._reporter.warning(describe_run(step, machine, run))

    # Changing the machines

    def _start(self, step: Step, batch: Sequence[str]) -> dict[str, list[str]]:
        """Start the trial of a version, and return the ids of its instances on each machine."""
        instance_ids = dict[str, list[str]]()
        for machine in batch:
            self._lift_stop(step, machine)
            self._fleet.machines[machine].start(step.name, step.versions[machine], step.job_key)
            instance_ids[machine] = self._instance_ids(step, machine)

        self._progress.reset(f"{step.name} {step.versions[batch[0]]}")
        return instance_ids

    def _instance_ids(self, step: Step, machine: str) -> list[str]:
        count = self._fleet.surveys[machine].local[step.name].replicas
        version = step.versions[machine]
        return [instance_id_of(machine, version, number) for number in range(1, count + 1)]

    def _accept_everywhere(self, step: Step) -> None:
        for machine in step.changing:
            self._accept(step, machine)

        for machine in step.unchanged:
            self._lift_stop(step, machine)

    def _lift_stop(self, step: Step, machine: str) -> None:
        """Start an installed version again that an earlier deploy has stopped on a machine.

        Nothing happens unless this release wants exactly that version there.
        """
        if machine in step.superseded and step.old[machine].version == step.versions[machine]:
            self._fleet.machines[machine].resume([step.name])
            self._writer.accept(step, machine, step.old[machine])

            restarts = self.restarts.setdefault(step.name, [])
            restarts.append(f"An earlier deploy had stopped it on {machine}.")

    def _accept(self, step: Step, machine: str) -> None:
        if step not in self.done:
            self.done.append(step)

        accepted = self._fleet.machines[machine].accept(step.name)
        self._writer.accept(step, machine, accepted)

    def _stop_on_old_machines(self, step: Step) -> Waiting[None]:
        """Stop a program that must not run beside its successor on another machine."""
        for machine in step.leaving:
            self.suspended.add(step.name)
            self._fleet.machines[machine].suspend(step.name)
        yield from self._await_stopped(step.name, step.leaving)

        if not step.has_data:
            return

        self._writer.take_off(step)

        # The program may also still run on a machine that this deploy leaves out. It must stop
        # there before it starts anywhere else.
        will_start = bool(step.batches or step.superseded)
        if not (will_start and self._writer.stopping):
            return

        late = yield from self.await_stop([step.name])
        self._writer.end_tokens([step.name])
        if late:
            why = (
                f"It has not stopped on {listed(late)} within {self._timeout_s:g} s (--timeout), "
                "so its token there has ended. Make sure that it has stopped, and deploy again."
            )
            raise Failed("failed", why, listed(step.versions.values()))

    def _remove_from_old_machines(self, step: Step) -> None:
        for machine in step.leaving:
            self.removed.add(step.name)
            self._fleet.machines[machine].remove(step.name)

    def _await_stopped(self, name: str, machines: Iterable[str]) -> Waiting[None]:
        """Return once the replicas that some machines have begun to stop have ended."""
        began_s = self._clock.now()

        for machine in machines:
            while versions := self._fleet.machines[machine].finish_stop(name):
                elapsed_s = self._clock.now() - began_s
                text = f"Waiting for it to stop on {machine} ({elapsed_s:.0f} s)."
                self._progress.show(f"{name} {listed(versions)}", text)
                yield

    # Checking an unchanged version

    def _check_unchanged(self, step: Step) -> Waiting[None]:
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

    def _may_recover(self, step: Step) -> bool:
        """Return True if the replicas that stay are starting, or may have got a repaired callee."""
        started = {done.name for done in self.done}.union(self.restarts)
        if not started.isdisjoint((step.name, *step.prerequisites)):
            return True
        return self._is_starting(step, step.unchanged)

    def _await_unchanged(self, step: Step, since_s: float) -> Waiting[str]:
        """Give the replicas that stay time to start. Return their last obstacle, or ""."""
        patience_s = self._timeout_s if step.name in self.restarts else BOOT_S

        while obstacle := self._obstacle_of(step):
            if self._clock.now() > since_s + patience_s:
                break
            self._progress.show(f"{step.name} {listed(step.versions.values())}", obstacle)
            yield
        return obstacle

    def _obstacle_of(self, step: Step) -> str:
        """Return the reason why the replicas that stay are not all running and healthy, or ""."""
        for machine in step.unchanged:
            if fault := self._fleet.machines[machine].fault(step.name):
                return f"It {fault} on {machine}."

            if step.kind == "service":
                ids = self._instance_ids(step, machine)
                verdict = self._fleet.lead.verdict(step.name, step.versions[machine], ids)
                if verdict.state == "rejected":
                    return f"Its version gets no calls. See 'waypost describe {step.service}'."
                if verdict.state in ("unknown", "unhealthy"):
                    return verdict.why
        return ""

    def _report_kept(self, step: Step) -> None:
        """Report that a program keeps its version, unless the step has changed some machine."""
        if step.batches:
            return

        if step.name in self.restarts:
            report_step(self._reporter, step, "restarted", " ".join(self.restarts[step.name]))
        else:
            report_unchanged(self._reporter, step)

    # Waiting for a new version

    def _forget_attempt(self, step: Step, version: str) -> Waiting[None]:
        """Keep the calls of an earlier attempt from counting against a version's new start."""
        if not self._fleet.lead.forget_attempt(step.name, version, step.is_canary):
            return

        text = "Waiting for the last reports on its earlier canary."
        deadline_s = self._clock.now() + _LAST_REPORTS_S
        while self._clock.now() < deadline_s:
            self._progress.show(f"{step.name} {version}", text, "forgetting")
            yield

        self._fleet.lead.restart_rollout(step.name, version)

    def _await_verdict(
        self, step: Step, version: str, instance_ids: Mapping[str, list[str]]
    ) -> Waiting[Verdict]:
        """Return the acceptance of a service's new instances, or raise ``Failed``.

        The timeout limits only how long the instances are unhealthy or unknown without a break.
        There is no deadline while they wait for their start, or while their canary runs.
        """
        subject = f"{step.name} {version}"
        deadline_s: float | None = None

        while True:
            if "waiting" in self._trial_states(step, instance_ids):
                deadline_s = None
                self._progress.show(subject, _waiting_text(step, instance_ids))
                yield
                continue

            machine, verdict = self._worst_verdict(step, version, instance_ids)
            if verdict.state == "accepted":
                return verdict

            if verdict.state == "canary":
                deadline_s = None
            elif deadline_s is None:
                # Another step's turn can be long, so the time counts from the first bad look.
                deadline_s = self._clock.now() + self._timeout_s
            elif self._clock.now() > deadline_s:
                why = f"It was not healthy on {machine} within {self._timeout_s:g} s (--timeout)."
                raise Failed("failed", f"{why} {verdict.why}", version, machine)

            self._progress.show(subject, verdict.why, verdict.phase)
            yield

    def _await_uptime(self, step: Step, batch: Sequence[str]) -> Waiting[None]:
        """Return once a worker's new replicas have stayed up long enough, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[batch[0]]}"
        up_since_s = self._clock.now()

        while True:
            if "waiting" in self._trial_states(step, batch):
                up_since_s = self._clock.now()
                self._progress.show(subject, _waiting_text(step, batch))
            elif self._clock.now() >= up_since_s + STEADY_S:
                return
            else:
                self._progress.show(subject, f"It is starting on {', '.join(batch)}.")
            yield

    def _await_success(self, step: Step, machine: str) -> Waiting[None]:
        """Return once a job has succeeded, however long that takes, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[machine]}"

        while self._trial_states(step, [machine]) != {"done"}:
            text = f"It is running on {machine}."
            if self._progress.is_due(subject):
                text = self._progress_of_job(step, machine)
            self._progress.show(subject, text)
            yield

    def _progress_of_job(self, step: Step, machine: str) -> str:
        """Describe a one-time job's run, or the earlier run behind which it waits."""
        for run in self._fleet.machines[machine].ongoing_runs(step.name):
            if run.version != step.versions[machine]:
                return describe_run(step, machine, run)

        last_line = self._fleet.machines[machine].last_output(step.name)[-1:]
        return " ".join((f"It is running on {machine}.", *last_line))

    def _await_old_version(self, step: Step) -> Waiting[None]:
        """Give an old version time to start, but do not let its outage delay a fix."""
        machines = [name for name in step.old if name not in step.superseded]
        version = min(step.old_versions)
        subject = f"{step.name} {version}"
        deadline_s = self._clock.now() + BOOT_S

        while True:
            any_instance = list[str]()
            verdict = self._fleet.lead.verdict(step.name, version, any_instance)
            if verdict.state not in ("unknown", "unhealthy"):
                return

            if self._clock.now() > deadline_s or not self._is_starting(step, machines):
                self._reporter.warning(f"{subject} is not healthy. {verdict.why}")
                return
            self._progress.show(subject, verdict.why)
            yield

    def _is_starting(self, step: Step, machines: Iterable[str]) -> bool:
        return any(self._fleet.machines[name].is_starting(step.name) for name in machines)

    def _require_no_crash(self, step: Step) -> None:
        """Raise ``Failed`` if a new replica has ended, as an early batch may during a later one."""
        self._trial_states(step, step.changing)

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
                self._writer.reject(step.name, version)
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


def _why_unjudged(step: Step, verdict: Verdict) -> str:
    """Return the reason why a service's new version was accepted without passing a canary."""
    is_earlier_rollout = bool(verdict.phase) and not step.is_canary
    why = "" if is_earlier_rollout else verdict.why

    reasons = f"{step.why_no_canary} {why}".strip()
    return reasons or "No old version was running to compare it with."


def _waiting_text(step: Step, machines: Iterable[str]) -> str:
    if step.stops_first:
        return f"It starts on {', '.join(machines)} once the old version has stopped."
    return f"It is starting on {', '.join(machines)}."
