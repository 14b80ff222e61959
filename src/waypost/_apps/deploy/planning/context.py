"""The objects that all parts of a running deploy share."""

import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.options import DeployOptions
from waypost._apps.deploy.planning.plan import Plan
from waypost._apps.deploy.planning.record_writer import RecordWriter
from waypost._apps.deploy.planning.reporting import ProgressLines, Reporter
from waypost._apps.deploy.planning.step import Step
from waypost._apps.deploy.units import title_of
from waypost._base.protocol.native.applications import instance_id_of


class Clock(NamedTuple):
    """The time in seconds, which a test can replace."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep


class DeployContext(NamedTuple):
    options: DeployOptions
    fleet: Fleet
    plan: Plan
    writer: RecordWriter
    reporter: Reporter
    progress: ProgressLines
    clock: Clock

    differences: list[str]  # The lines that describe the changes in the registry.
    # Each service that keeps a `version` of its own and already fails its calls, with that version.
    failing_before: set[tuple[str, str]]
    split_services: set[str]  # The services that have a split when the deploy begins.

    def logs_command(self, name: str) -> str:
        """Return the command that shows a program's log where this deploy was started."""
        command = f"waypost logs {title_of(self.fleet.lead_survey.namespace, name)}"
        targets = ",".join(self.options.ssh_targets)
        return f"{command} --ssh {targets}" if targets else command

    def instance_ids(self, step: Step, machine: str) -> list[str]:
        """Return the ids under which a service's wanted replicas on a machine register."""
        count = self.fleet.surveys[machine].local[step.name].replicas
        version = step.versions[machine]
        name = step.old[machine].machine if step.keeps_version(machine) else ""
        return [instance_id_of(name or machine, version, number) for number in range(1, count + 1)]

    def is_starting(self, step: Step, machines: Iterable[str]) -> bool:
        """Return True if the accepted version has only just started on any of the machines."""
        return any(self.fleet.machines[name].is_starting(step.name) for name in machines)
