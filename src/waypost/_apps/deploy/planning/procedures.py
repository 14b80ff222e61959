"""Releases one program on all its machines, with one procedure for each kind of program.

A deploy finishes one program on all machines, rather than one machine with all programs. Otherwise,
a new caller would meet another machine's old callee, and a good release would be rejected.

A procedure starts the trials, watches them, and accepts them. Each method that returns ``Waiting``
yields whenever it has to wait, so that ``schedule`` can give other steps a turn.

The replicas on a step's ``unchanged`` machines are only checked. If they are unhealthy, they are
checked again at the end of the deploy.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from waypost._apps.deploy.messages import (
    BOOT_S,
    NOT_SERVING,
    STEADY_S,
    ActiveRun,
    OngoingRun,
    Trial,
    Verdict,
)
from waypost._apps.deploy.planning import singletons
from waypost._apps.deploy.planning.call_checks import CallChecks
from waypost._apps.deploy.planning.context import DeployContext
from waypost._apps.deploy.planning.plan import listed
from waypost._apps.deploy.planning.reporting import (
    describe_run,
    report_pause,
    report_removal,
    report_step,
    report_unchanged,
)
from waypost._apps.deploy.planning.schedule import GATHER, Failed, Waiting
from waypost._apps.deploy.planning.splits import Splits
from waypost._apps.deploy.planning.step import Step
from waypost._base.protocol.reports.traffic import REPORT_S
from waypost.errors import Rejected, WaypostError

# The time in which the last reports on a stopped version arrive, with a second for the network.
_LAST_REPORTS_S: Final = REPORT_S + 1
# The states of a verdict, other than "rejected", from the least to the most favorable.
_WORST_FIRST: Final = "unknown", "unhealthy", "canary", "accepted"

# The pause between two polls of a new version, which adds little to a start of several seconds.
_POLL_S: Final = 0.5

# A service's step, with the verdict on each of its batches.
type _Passed = tuple[Step, Sequence[Verdict]]
# A job's process, with its machine.
type _Process = tuple[str, OngoingRun]


class Releaser:
    """Performs the steps of a plan.

    Attributes:
        done: The steps whose new version at least one machine has accepted.
        suspended: The programs that were stopped before their new version could start.
        removed: The programs whose removal from those machines has begun.
        restarts: The programs whose installed version this deploy has started again. Each name maps
            to the reasons, as sentences for the report.
    """

    def __init__(self, context: DeployContext) -> None:
        self._context = context
        self._fleet = context.fleet
        self._plan = context.plan
        self._writer = context.writer
        self._reporter = context.reporter
        self._progress = context.progress
        self._clock = context.clock
        self._timeout_s = context.options.timeout_s

        self.calls = CallChecks(context)
        self.splits = Splits(context)
        self.done = list[Step]()
        self.suspended = set[str]()
        self.removed = set[str]()
        self.restarts = dict[str, list[str]]()

        # The trials that are about to begin, with their machines.
        self._unannounced = list[tuple[Step, Sequence[str]]]()
        # The trials on each machine, which one request has fetched for all steps of a turn.
        self._polled = dict[str, dict[str, Trial]]()
        # The services that have passed their trials, and wait to be accepted together.
        self._passed = dict[str, _Passed]()
        # The steps whose unchanged replicas were unhealthy, and get a second check at the end.
        self._to_recheck = list[Step]()

    def perform(self, step: Step) -> Waiting[None]:
        """Bring a program into the state that the file describes, or raise ``Failed``."""
        if step.kind == "worker" and (step.is_singleton or step.was_singleton):
            yield from self._release_singleton(step)
        elif step.is_removed:
            self._remove_from_old_machines(step)
            if step.kind == "job" and self._context.options.intent == "removal":
                yield from self.await_runs(step.name)
        elif step.kind == "service":
            yield from self._release_service(step)
        elif step.kind == "worker":
            yield from self._release_worker(step)
        elif step.runs_once:
            yield from self._release_one_time_job(step)
        else:
            yield from self._release_scheduled_job(step)
        self._accept_without_replicas(step)

        # Wait until the old version has stopped. The new callers of later steps must not reach it,
        # and it needs its token, which ``finish_step`` may revoke, for as long as it runs.
        yield from self._await_drain(step.name, [*step.changing, *step.pausing, *step.leaving])

        self._writer.finish_step(step)
        report_pause(self._reporter, step)
        report_removal(self._reporter, step)
        if step.kind == "job":
            self._report_ongoing_runs(step)

    def pause(self) -> None:
        """Sleep until the next poll, after telling the registry that the deploy still runs."""
        self._polled.clear()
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
                yield from self._await_drain(program, machines)

    def await_absent_machines(self, names: Collection[str]) -> Waiting[list[str]]:
        """Wait for some programs to stop on the machines that the deploy leaves out.

        Return the machines on which any of them still runs after the timeout.
        """
        deadline_s = self._clock.now() + self._timeout_s

        while late := self._still_running(names):
            if self._clock.now() > deadline_s:
                return late
            self._progress.show(listed(late), "Its programs are stopping.")
            yield None
        return []

    def await_runs(self, name: str) -> Waiting[None]:
        """Return once a job runs nowhere, so that a removal can stop its callees."""
        service = next((step.service for step in self._plan.steps if step.name == name), name)
        while processes := self._processes_of(name, self._fleet.machines):
            # A process that waits for the lock ends by itself, soon after the run.
            machine, run = (self._without_waiting(service, processes) or processes)[0]
            text = (
                f"Waiting for its run to end on {machine}. To stop it, run "
                f"'systemctl stop {run.unit}' there."
            )
            self._progress.show(f"{name} {run.version}", text, "running")
            yield None

    def _processes_of(self, name: str, machines: Iterable[str]) -> list[_Process]:
        return [
            (machine, run)
            for machine in machines
            for run in self._fleet.machines[machine].ongoing_runs(name)
        ]

    def _without_waiting(self, service: str, processes: list[_Process]) -> list[_Process]:
        """Drop those of a job's processes that only wait for a singleton's lock."""
        if not any(run.is_singleton for _, run in processes):
            return processes

        active = self._fleet.lead.active_run(service)
        holder = active and (active.machine, active.version)
        return [
            (machine, run)
            for machine, run in processes
            if not run.is_singleton or (machine, run.version) == holder
        ]

    def _still_running(self, names: Collection[str]) -> list[str]:
        """Return the absent machines that still run any of some programs."""
        absent = self._writer.stopping  # Those that were still running when the deploy began.
        if not absent:
            return []

        alive = self._fleet.lead.read_record().alive
        stopping = sorted(absent & alive.keys())
        return [machine for machine in stopping if not set(names).isdisjoint(alive[machine])]

    # The kinds of program

    def _release_service(self, step: Step) -> Waiting[None]:
        """Start the new version beside the old one, and let the registry judge it."""
        self.splits.end_if_replaced(step)
        earlier_calls = self.calls.before_stop(step)
        if step.has_data:
            yield from self._stop_on_old_machines(step)

        if step.is_canary and step.starts_replicas and step.old_versions:
            # Without a healthy old version, the registry would skip the canary.
            yield from self._await_old_version(step)

        verdicts = list[Verdict]()
        started_s = dict[str, float]()
        for batch in step.batches:
            version = step.versions[batch[0]]
            if version not in started_s:
                yield from self._forget_attempt(step, version)
                started_s[version] = self._clock.now()

            instance_ids = yield from self._start(step, batch)
            verdict = yield from self._await_verdict(step, version, instance_ids)
            verdicts.append(verdict)
            self.splits.share_among(step, {*step.old_versions, version})

            # An operator who promotes a canary has overruled its calls.
            if not (step.is_canary and verdict.phase in ("passed", "promoted")):
                yield from self.calls.judge(step, batch[0], started_s[version], earlier_calls)

        if step.changing:
            self._passed[step.name] = step, verdicts
            yield GATHER
            if step.name in self._passed:  # The first step to continue accepts all that passed.
                self._accept_services(self._take_passed(step))
        else:
            self._accept_services([(step, verdicts)])
        self.splits.share_among(step, set(step.versions.values()))
        yield from self._check_unchanged(step)

    def _take_passed(self, first: Step) -> list[_Passed]:
        """Return the services to accept now. One that has crashed fails in its own turn."""
        self._require_no_crash(first)
        others = [step for step, _ in self._passed.values() if step is not first]
        passed = first, *self._without_crash(others)
        return [self._passed.pop(step.name) for step in passed]

    def _accept_services(self, passed: Sequence[_Passed]) -> None:
        """Accept some services on all their machines, and report them.

        This never yields, so another step cannot fail while only some of the machines have accepted
        a version.
        """
        steps = [step for step, _ in passed]
        for step in steps:
            if step.has_data:  # Remove it first, so that an interruption cannot leave it twice.
                self._remove_from_old_machines(step)

        self._accept_everywhere(steps)

        for step, verdicts in passed:
            if not step.has_data:  # Remove it last, so that an interruption leaves it somewhere.
                self._remove_from_old_machines(step)
            self._report_service(step, verdicts)

    def _report_service(self, step: Step, verdicts: Sequence[Verdict]) -> None:
        """Say how a service's new version was accepted, if it has one."""
        if not step.is_canary:
            verdicts = [_without_earlier_rollout(verdict) for verdict in verdicts]

        passed = [verdict for verdict in verdicts if verdict.phase == "passed"]
        if passed:
            report_step(self._reporter, step, "accepted", passed[0].why)
        elif step.is_restart:
            report_step(self._reporter, step, "restarted", self.calls.counted(step))
        elif verdicts:
            reasons = f"{step.why_no_canary} {verdicts[0].why}".strip()
            why = reasons or "No old version was running to compare it with."
            why = f"{why} {self.calls.counted(step)}".strip()
            report_step(self._reporter, step, "running, not measured", why)

    def _release_worker(self, step: Step) -> Waiting[None]:
        """Start the new version beside the old one, and accept it if it stays up."""
        yield from self._stop_on_old_machines(step)

        for batch in step.batches:
            yield from self._start(step, batch)
            yield from self._await_uptime(step, batch)
        self._require_no_crash(step)

        # Remove it first, so that an interruption cannot leave it on its old and its new machines.
        self._remove_from_old_machines(step)
        self._accept_everywhere([step])

        if step.starts_replicas:
            why = f"It has stayed up for {STEADY_S:g} s."
            result = "restarted" if step.is_restart else "running, not measured"
            report_step(self._reporter, step, result, why)
        yield from self._check_unchanged(step)

    def _release_singleton(self, step: Step) -> Waiting[None]:
        """Release a worker that is or was a singleton: stop it everywhere, and then start it."""
        stopped = singletons.machines_to_stop(step)
        yield from self._stop_singleton(step, stopped)

        why = ""
        if step.starts_replicas:
            first, *later = step.batches
            why = yield from self._try_singleton(step, first)
            self._remove_from_old_machines(step)
            for machine in first:
                self._accept([step], machine)

            for batch in later:  # These replicas are standbys, so they have nothing to prove.
                yield from self._start(step, batch)
                while "waiting" in self._trial_states(step, batch):
                    yield None
                for machine in batch:
                    self._accept([step], machine)
        else:
            self._remove_from_old_machines(step)

        for machine in step.unchanged:
            self._resume_if_superseded(step, machine)
            if machine in stopped:
                self._fleet.machines[machine].resume([step.name])

        if why:
            result = "restarted" if step.is_restart else "running, not measured"
            report_step(self._reporter, step, result, why)
        yield from self._check_unchanged(step)

    def _try_singleton(self, step: Step, batch: Sequence[str]) -> Waiting[str]:
        """Start the new version, and return how it has proved itself, or raise ``Failed``."""
        yield from self._start(step, batch)
        if step.is_singleton:
            active = yield from self._await_active(step, batch)
            return f"It has been active on {active.machine} for {STEADY_S:g} s."

        yield from self._await_uptime(step, batch)
        return f"It has stayed up for {STEADY_S:g} s."

    def _release_scheduled_job(self, step: Step) -> Waiting[None]:
        """Replace the timers. No run takes place, so nothing can be judged."""
        if step.changes_singleton:  # No lock keeps an old and a new timer from running one time.
            replaced = [machine for machine in step.old if machine not in step.unchanged]
            yield from self._suspend(step, replaced)
        yield from self._stop_on_old_machines(step)

        for batch in step.batches:
            yield from self._start(step, batch)

        # Remove it first, so that an interruption cannot leave it on its old and its new machines.
        self._remove_from_old_machines(step)
        self._accept_everywhere([step])

        if step.starts_replicas:
            report_step(self._reporter, step, "scheduled")
        yield from self._check_unchanged(step)

    def _release_one_time_job(self, step: Step) -> Waiting[None]:
        """Run the job to its end, on one machine after another."""
        if step.has_data:
            yield from self._stop_on_old_machines(step)

        for machine in step.changing:
            yield from self._start(step, [machine])
            yield from self._await_success(step, machine)
            self._accept([step], machine)  # A run cannot be undone, so it counts at once.

        self._remove_from_old_machines(step)

        if step.starts_replicas:
            report_step(self._reporter, step, "done")
        else:
            report_unchanged(self._reporter, step)

    def _report_ongoing_runs(self, step: Step) -> None:
        """Name the runs of a job that the deploy neither waits for nor interrupts."""
        processes = self._processes_of(step.name, sorted({*step.old, *step.versions}))
        for machine, run in self._without_waiting(step.service, processes):
            self._reporter.warning(describe_run(step, machine, run))

    # Changing the machines

    def _start(self, step: Step, batch: Sequence[str]) -> Waiting[dict[str, list[str]]]:
        """Start the trial of a version, and return the ids of its instances on each machine."""
        if not step.runs_once:
            self._unannounced.append((step, batch))
            yield GATHER  # The first step to continue records the trials of all gathered steps.
            self._writer.announce_trials(self._unannounced)
            self._unannounced.clear()

        instance_ids = dict[str, list[str]]()
        for machine in batch:
            self._resume_if_superseded(step, machine)
            self._fleet.machines[machine].prepare(step.name, step.versions[machine], step.job_key)
            instance_ids[machine] = self._context.instance_ids(step, machine)

        if not step.runs_once:  # A withdrawal relies on a prepared job having started.
            yield GATHER  # The first step to continue starts the trials of all gathered steps.
        for machine in batch:
            self._fleet.machines[machine].start()

        self._progress.reset(f"{step.name} {step.versions[batch[0]]}")
        return instance_ids

    def _accept_everywhere(self, steps: Sequence[Step]) -> None:
        for machine in dict.fromkeys(name for step in steps for name in step.changing):
            self._accept([step for step in steps if machine in step.changing], machine)

        for step in steps:
            for machine in step.unchanged:
                self._resume_if_superseded(step, machine)

    def _accept_without_replicas(self, step: Step) -> None:
        """Install the wanted version where the program is paused, which stops the old replicas."""
        self._writer.announce_trials([(step, step.pausing)])
        for machine in step.pausing:
            self._fleet.machines[machine].prepare(step.name, step.versions[machine], step.job_key)
            self._fleet.machines[machine].start()
            self._accept([step], machine)

    def _resume_if_superseded(self, step: Step, machine: str) -> None:
        """Start an installed version again that an earlier deploy has stopped on a machine.

        Nothing happens unless this release wants exactly that version there.
        """
        if machine in step.superseded and step.keeps_version(machine):
            self._fleet.machines[machine].resume([step.name])
            self._writer.accept([step], machine, {step.name: step.old[machine]})

            restarts = self.restarts.setdefault(step.name, [])
            restarts.append(f"An earlier deploy had stopped it on {machine}.")

    def _accept(self, steps: Sequence[Step], machine: str) -> None:
        # They count from now on, because a machine that is lost may still have accepted them.
        added = [step for step in steps if step not in self.done]
        self.done.extend(added)

        try:
            versions = self._fleet.machines[machine].accept([step.name for step in steps])
        except Rejected:
            accepted = self._fleet.machines[machine].accepted()
            for step in added:
                current = accepted.get(step.name)
                is_new = current is not None and current.version == step.versions[machine]
                if not is_new and not step.runs_once:  # A job has run in any case.
                    self.done.remove(step)
            raise
        self._writer.accept(steps, machine, versions)

    def _stop_on_old_machines(self, step: Step) -> Waiting[None]:
        """Stop a program that must not run beside its successor on another machine."""
        yield from self._suspend(step, step.leaving)

        if step.has_data:
            # Forbid it there in the record too, so that it stays stopped even after a boot.
            self._writer.retire_old_machines(step)
            yield from self._stop_on_absent_machines(step)

    def _stop_singleton(self, step: Step, machines: Sequence[str]) -> Waiting[None]:
        """Stop a singleton's old replicas, and the active one last, so that none takes over."""
        if step.starts_replicas:
            self._writer.retire_absent_machines(step)
            yield from self._stop_on_absent_machines(step)

        active = self._fleet.lead.active_run(step.service) if machines else None
        last = [machine for machine in machines if active and active.machine == machine]
        yield from self._suspend(step, [machine for machine in machines if machine not in last])
        yield from self._suspend(step, last)

        if step.changes_singleton or step.has_data:
            # A machine that it leaves could otherwise start it again, as after a boot.
            self._writer.retire_old_machines(step)

    def _suspend(self, step: Step, machines: Sequence[str]) -> Waiting[None]:
        """Stop the accepted version on some machines. A withdrawal starts it again."""
        for machine in machines:
            self.suspended.add(step.name)
            self._fleet.machines[machine].suspend(step.name)
        yield from self._await_drain(step.name, machines)

    def _stop_on_absent_machines(self, step: Step) -> Waiting[None]:
        """Wait for a singleton or a program with data to stop on the absent machines, or fail.

        The deploy cannot reach those machines. The program stops there by itself when it sees the
        record, and must have done so before it starts anywhere else.
        """
        will_start = step.starts_replicas or bool(step.superseded)
        may_run_elsewhere = bool(self._writer.stopping)
        if not (will_start and may_run_elsewhere):
            return

        late = yield from self.await_absent_machines([step.name])
        self._writer.end_tokens([step.name])  # This also cuts off a program that has not stopped.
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

    def _await_drain(self, name: str, machines: Iterable[str]) -> Waiting[None]:
        """Return once the replicas that some machines have begun to stop have ended."""
        began_s = self._clock.now()

        for machine in machines:
            while versions := self._fleet.machines[machine].finish_stop(name):
                elapsed_s = self._clock.now() - began_s
                text = f"Waiting for it to stop on {machine} ({elapsed_s:.0f} s)."
                self._progress.show(f"{name} {listed(versions)}", text)
                yield None

    # Watching the trials

    def _await_old_version(self, step: Step) -> Waiting[None]:
        """Wait for a service's old version to become healthy, but only while it is starting.

        An old version that stays unhealthy only causes a warning, because the new one may be the
        fix.
        """
        machines = [name for name in step.old if name not in step.superseded]
        version = min(step.old_versions)
        subject = f"{step.name} {version}"
        deadline_s = self._clock.now() + BOOT_S

        while True:
            any_instance = list[str]()
            verdict = self._fleet.lead.verdict(step.name, version, any_instance)
            if verdict.state not in ("unknown", "unhealthy"):
                return

            if self._clock.now() > deadline_s or not self._context.is_starting(step, machines):
                self._reporter.warning(f"{subject} is not healthy. {verdict.why}")
                return
            self._progress.show(subject, verdict.why)
            yield None

    def _forget_attempt(self, step: Step, version: str) -> Waiting[None]:
        """Keep the calls of an earlier attempt from counting against a version's new start."""
        needs_new_canary = self._fleet.lead.forget_attempt(step.name, version, step.is_canary)
        if not needs_new_canary:
            return

        text = "Waiting for the last reports on its earlier canary."
        deadline_s = self._clock.now() + _LAST_REPORTS_S
        while self._clock.now() < deadline_s:
            self._progress.show(f"{step.name} {version}", text, "forgetting")
            yield None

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
            if "waiting" in self._trial_states(step, instance_ids, is_poll=True):
                deadline_s = None
                self._progress.show(subject, _waiting_text(step, instance_ids))
                yield None
                continue

            machine, verdict = self._worst_verdict(step, version, instance_ids)
            if verdict.state == "accepted":
                return verdict

            if verdict.state == "canary":
                deadline_s = None
            elif deadline_s is None:
                # Start the timeout only now, because other steps may have run for a long time since
                # the previous poll.
                deadline_s = self._clock.now() + self._timeout_s
            elif self._clock.now() > deadline_s:
                why = f"It was not healthy on {machine} within {self._timeout_s:g} s (--timeout)."
                raise Failed("failed", f"{why} {verdict.why}", version, machine)

            text = verdict.why
            if deadline_s is not None:
                is_starting = text.endswith(NOT_SERVING)
                state = "still starting" if is_starting else "not healthy yet"
                left_s = deadline_s - self._clock.now()
                wait = f"It is {state} on {machine}, and has {left_s:.0f} s left (--timeout)."
                text = wait if is_starting else f"{wait} {text}"
            self._progress.show(subject, text, verdict.phase)
            yield None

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
            yield None

    def _await_active(self, step: Step, batch: Sequence[str]) -> Waiting[ActiveRun]:
        """Return a new replica that has held the lock for long enough, or raise ``Failed``."""
        versions = {step.versions[machine] for machine in batch}
        subject = f"{step.name} {listed(versions)}"
        deadline_s = self._clock.now() + self._timeout_s
        proving: ActiveRun | None = None
        proved_s = 0.0

        while True:
            # The units come second, so that they show a crash that the registry has not seen yet.
            active = self._active_run(step, versions)
            states = self._trial_states(step, batch)
            now_s = self._clock.now()
            if active and active != proving and now_s <= deadline_s:
                proving = active
                proved_s = now_s + STEADY_S

            if active and active == proving:
                if now_s >= proved_s and "waiting" not in states:
                    return active
                self._progress.show(subject, f"It is active on {active.machine}.")
            elif now_s > max(deadline_s, proved_s):
                why = (
                    f"No replica of it has got the lock within {self._timeout_s:g} s (--timeout) "
                    "and kept it. See 'waypost status', and 'waypost key list' for the holder."
                )
                raise Failed("failed", why, listed(versions), batch[0])
            else:
                self._progress.show(subject, "It is waiting for its lock.")
            yield None

    def _active_run(self, step: Step, versions: Collection[str]) -> ActiveRun | None:
        active = self._fleet.lead.active_run(step.service)
        return active if active and active.version in versions else None

    def _await_success(self, step: Step, machine: str) -> Waiting[None]:
        """Return once a job has succeeded, however long that takes, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[machine]}"

        while self._trial_states(step, [machine]) != {"done"}:
            text = f"It is running on {machine}."
            if self._progress.is_due(subject):
                text = self._progress_of_job(step, machine)
            self._progress.show(subject, text)
            yield None

    def _progress_of_job(self, step: Step, machine: str) -> str:
        """Describe a one-time job's run, or the earlier run behind which it waits."""
        for run in self._fleet.machines[machine].ongoing_runs(step.name):
            if run.version != step.versions[machine]:
                return describe_run(step, machine, run)

        last_line = self._fleet.machines[machine].last_output(step.name)[-1:]
        return " ".join((f"It is running on {machine}.", *last_line))

    def _require_no_crash(self, step: Step) -> None:
        """Raise ``Failed`` if a new replica has ended, even one that has already passed."""
        self._trial_states(step, step.changing)

    def _without_crash(self, steps: Iterable[Step]) -> list[Step]:
        """Return the steps whose new replicas have not ended, with one request to each machine."""
        self._polled.clear()
        return [
            step
            for step in steps
            if all(self._poll(step, machine).state != "failed" for machine in step.changing)
        ]

    def _trial_states(
        self, step: Step, machines: Iterable[str], *, is_poll: bool = False
    ) -> set[str]:
        """Return the states of the new replicas, or raise ``Failed`` if one has ended.

        A poll may get the states from earlier in this turn, so it must not decide an acceptance.
        """
        states = set[str]()
        for machine in machines:
            if is_poll:
                trial = self._poll(step, machine)
            else:
                trial = self._fleet.machines[machine].trial(step.name)

            if trial.refusal:
                why = f"Waypost cannot run it on {machine}. {trial.refusal}"
                raise Failed("failed", why, step.versions[machine], machine, is_explained=True)
            if trial.state == "failed":
                why = f"It {trial.why} on {machine}."
                raise Failed("failed", why, step.versions[machine], machine)
            states.add(trial.state)
        return states

    def _poll(self, step: Step, machine: str) -> Trial:
        if step.name not in self._polled.get(machine, ()):
            self._polled[machine] = self._fleet.machines[machine].trials()
        return self._polled[machine][step.name]

    # Watching the accepted versions

    def _check_unchanged(self, step: Step) -> Waiting[None]:
        """Report the unchanged replicas if healthy, or leave them to ``recheck_unchanged``.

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
            self._to_recheck.append(step)
        else:
            self._report_kept(step)

    def unhealthy_unchanged(self) -> set[str]:
        """Return the programs that start no replica in this deploy, and are unhealthy now."""
        unhealthy = set[str]()
        for step in self._plan.steps:
            if step.kind == "job" or step.starts_replicas:
                continue
            if self._obstacle_of(step) and not self._context.is_starting(step, step.unchanged):
                unhealthy.add(step.name)
        return unhealthy

    def recheck_unchanged(self) -> Waiting[set[str]]:
        """Return the unchanged programs that are unhealthy, now that the others are new."""
        began_s = self._clock.now()

        unhealthy = set[str]()
        for step in self._to_recheck:
            obstacle = yield from self._await_unchanged(step, began_s)
            if obstacle:
                unhealthy.add(step.name)
                self._report_unhealthy(step, obstacle)
            else:
                self._report_kept(step)
        return unhealthy

    def check_started(self) -> set[str]:
        """Return the programs of which a replica has crashed since this deploy accepted it."""
        steps = [step for step in self.done if step.kind != "job"]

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
        return set(crashes)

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
        started = {done.name for done in self.done}.union(self.restarts)
        if not started.isdisjoint((step.name, *step.prerequisites)):
            return True
        return self._context.is_starting(step, step.unchanged)

    def _await_unchanged(self, step: Step, since_s: float) -> Waiting[str]:
        """Give the replicas that stay time to start. Return their last obstacle, or ""."""
        # A program that this deploy has started again gets as much time as a new version.
        patience_s = self._timeout_s if step.name in self.restarts else BOOT_S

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

        needs_holder = step.kind == "worker" and step.is_singleton and step.unchanged
        if needs_holder and not self._active_run(step, step.versions.values()):
            return "No replica is active, because none has got the lock. See 'waypost status'."
        return ""

    def _report_kept(self, step: Step) -> None:
        """Report that a program keeps its version, unless the step has changed some machine."""
        if step.starts_replicas:
            return

        if step.name in self.restarts:
            report_step(self._reporter, step, "restarted", " ".join(self.restarts[step.name]))
        else:
            report_unchanged(self._reporter, step)

    def _report_unhealthy(self, step: Step, why: str) -> None:
        log = self._context.logs_command(step.name)
        report_step(self._reporter, step, "not healthy", f"{why} Log: {log}")


def _waiting_text(step: Step, machines: Iterable[str]) -> str:
    if step.stops_first:
        return f"It starts on {', '.join(machines)} once the old version has stopped."
    return f"It is starting on {', '.join(machines)}."


def _without_earlier_rollout(verdict: Verdict) -> Verdict:
    """Drop the details of a rollout from the verdict on a version that had no canary this time.

    If such a verdict has a phase, it describes the rollout of an earlier deploy.
    """
    return Verdict(verdict.state) if verdict.phase else verdict
