"""Watches the new version of a program until it has passed its trial or has failed.

A *trial* is a new version that runs on a machine, but is not accepted yet. The machine reports the
state of its processes. For a service, the registry also gives a *verdict* on the instances, usually
after a *canary*, in which it compares their calls with those of the old version.

A method that returns ``Waiting`` is a generator, which yields whenever it has to wait.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from waypost._deploy.messages import BOOT_S, STEADY_S, Trial, Verdict
from waypost._deploy.planning.context import DeployContext
from waypost._deploy.planning.reporting import describe_run
from waypost._deploy.planning.schedule import Failed, Waiting
from waypost._deploy.planning.step import Step
from waypost._protocol.reports.traffic import REPORT_S

_LAST_REPORTS_S: Final = REPORT_S + 1
"""The time in which the last reports on a stopped version arrive, with a second for the network."""
_WORST_FIRST: Final = "unknown", "unhealthy", "canary", "accepted"
"""The states of a verdict, other than "rejected", from the least to the most favorable."""


class TrialWatcher:
    """Waits for the outcome of trials, and shows their progress."""

    def __init__(self, context: DeployContext) -> None:
        self._context = context
        self._fleet = context.fleet
        self._writer = context.writer
        self._reporter = context.reporter
        self._progress = context.progress
        self._clock = context.clock
        self._timeout_s = context.timeout_s

        self._polled = dict[str, dict[str, Trial]]()
        """The trials on each machine, which one request has fetched for all steps of a turn."""

    def end_turn(self) -> None:
        """Make the next polls ask the machines again."""
        self._polled.clear()

    def forget_attempt(self, step: Step, version: str) -> Waiting[None]:
        """Keep the calls of an earlier attempt from counting against a version's new start."""
        lead = self._fleet.lead  # The machine that sends the deploy's requests to the registry.
        needs_new_canary = lead.forget_attempt(step.name, version, step.is_canary)
        if not needs_new_canary:
            return

        text = "Waiting for the last reports on its earlier canary."
        deadline_s = self._clock.now() + _LAST_REPORTS_S
        while self._clock.now() < deadline_s:
            self._progress.show(f"{step.name} {version}", text, "forgetting")
            yield None

        self._fleet.lead.restart_rollout(step.name, version)

    def await_verdict(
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

            self._progress.show(subject, verdict.why, verdict.phase)
            yield None

    def await_uptime(self, step: Step, batch: Sequence[str]) -> Waiting[None]:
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

    def await_success(self, step: Step, machine: str) -> Waiting[None]:
        """Return once a job has succeeded, however long that takes, or raise ``Failed``."""
        subject = f"{step.name} {step.versions[machine]}"

        while self._trial_states(step, [machine]) != {"done"}:
            text = f"It is running on {machine}."
            if self._progress.is_due(subject):
                text = self._progress_of_job(step, machine)
            self._progress.show(subject, text)
            yield None

    def await_old_version(self, step: Step) -> Waiting[None]:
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

    def require_no_crash(self, step: Step) -> None:
        """Raise ``Failed`` if a new replica has ended, even one that has already passed."""
        self._trial_states(step, step.changing)

    def without_crash(self, steps: Iterable[Step]) -> list[Step]:
        """Return the steps whose new replicas have not ended, with one request to each machine."""
        self._polled.clear()
        return [
            step
            for step in steps
            if all(self._poll(step, machine).state != "failed" for machine in step.changing)
        ]

    def _progress_of_job(self, step: Step, machine: str) -> str:
        """Describe a one-time job's run, or the earlier run behind which it waits."""
        for run in self._fleet.machines[machine].ongoing_runs(step.name):
            if run.version != step.versions[machine]:
                return describe_run(step, machine, run)

        last_line = self._fleet.machines[machine].last_output(step.name)[-1:]
        return " ".join((f"It is running on {machine}.", *last_line))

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

            if trial.state == "failed":
                why = f"It {trial.why} on {machine}."
                raise Failed("failed", why, step.versions[machine], machine)
            states.add(trial.state)
        return states

    def _poll(self, step: Step, machine: str) -> Trial:
        if step.name not in self._polled.get(machine, ()):
            self._polled[machine] = self._fleet.machines[machine].trials()
        return self._polled[machine][step.name]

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


def _waiting_text(step: Step, machines: Iterable[str]) -> str:
    if step.stops_first:
        return f"It starts on {', '.join(machines)} once the old version has stopped."
    return f"It is starting on {', '.join(machines)}."
