"""Store the declared services, workers and jobs."""

from typing import Final, Literal

import msgspec

from waypost._base.protocol.native.declarations import (
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    EntryKey,
    EntrySource,
)
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost.errors import repr_without
from waypost.model import ServiceName, SessionId

_UNDECLARED: Final = DeclaredService()


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A process of a worker or a job. The first six fields come from ``RecordRun``."""

    id: str
    host: str
    version: str
    session: SessionId
    exit_code: int | None
    failure: str
    since_ms: int  # The cluster time at which the run started or ended.
    time_ms: int  # The Unix time at which the run started or ended.

    # The time from the run's start or end until the next run of a scheduled job is due.
    due_in_ms: int | None = None

    # The crashes in a row of a worker's version on this host, including this run's.
    crashes: int = 0

    first_crash_ms: int = 0  # The cluster time of the first of the crashes in a row.


class DeclarationTable(msgspec.Struct, eq=False):
    """The declarations by name. They are independent of instances and identities.

    Invariant: A name is in at most one of ``services``, ``workers`` and ``jobs``, and a worker or
    a job has no instances.
    """

    services: dict[ServiceName, DeclaredService] = {}
    workers: dict[ServiceName, DeclaredWorker] = {}
    jobs: dict[ServiceName, DeclaredJob] = {}
    runs: dict[ServiceName, tuple[Run, ...]] = {}

    # The source of each declaration, and of the identities and trust rules that have one. Code
    # that deletes an identity or a trust rule must also delete its source.
    sources: dict[EntryKey, EntrySource] = {}

    __repr__ = repr_without("services")  # A webhook's URL can hold a secret.

    def of(self, name: ServiceName) -> DeclaredService:
        """Return the declaration of a service, or the defaults if it has none."""
        return self.services.get(name, _UNDECLARED)

    def program_kind(self, name: ServiceName) -> Literal["worker", "job"] | None:
        """Return the kind of a declared program that is no service, or None for any other name."""
        if name in self.workers:
            return "worker"
        return "job" if name in self.jobs else None

    def plan_of(self, name: ServiceName) -> RolloutPlan:
        return self.of(name).rollout or RolloutPlan()
