"""Store the records of the deployed applications, and find the replicas that they describe."""

from collections.abc import Iterator
from typing import NamedTuple

from waypost._protocol.native.applications import (
    RecordedProgram,
    is_deployed_version,
    machine_of_instance,
    short_name,
)
from waypost._server.catalog.runs import split_runs
from waypost._server.catalog.state import Catalog
from waypost.model import Health


class Replica(NamedTuple):
    """A process that a deploy has started, as the registry sees it."""

    machine: str
    version: str
    health: Health
    """The health of a service's instance. The running process of a worker or a job is passing."""
    is_silent: bool
    since_ms: int
    """The cluster time at which the process got its present health."""


def replicas_of(catalog: Catalog, program: RecordedProgram) -> Iterator[Replica]:
    """Yield a program's registered instances or running processes, on any machine."""
    if program.kind == "service":
        for record in catalog.records(program.service):
            version = record.instance.version
            if machine := machine_of_instance(record.instance.id, version):
                yield Replica(machine, version, record.health, record.suspect, record.since_ms)
        return

    running, _ = split_runs(catalog, program.service)
    for run in running:
        if is_deployed_version(run.version):
            yield Replica(short_name(run.host), run.version, "passing", False, run.since_ms)
