"""What should run on each machine and what does, as the diagnostic requests return it."""

from typing import Final, Literal

import msgspec

from waypost._base.protocol.native.applications import ApplicationRecord
from waypost.model import Health

_KEPT_RELEASES: Final = 5

ReplicaState = Health | Literal["running", "silent"]
PlacementState = Literal[
    "missing",
    "unrecorded",
    "deploying",
    "unhealthy",
    "starting",
    "draining",
    "healthy",
    "running",
    "succeeded",
    "failed",
    "lost",
    "scheduled",
    "done",
]


class ReplicaGroup(msgspec.Struct, frozen=True, gc=False):
    """The replicas of a program on one machine that have the same version and state."""

    version: str
    state: ReplicaState
    """The instances' health, ``silent`` if they are suspect, or ``running`` for a worker or job."""
    count: int


class PlacementHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a deployed program on one machine."""

    machine: str
    program: str
    kind: Literal["service", "worker", "job"]
    state: PlacementState
    """The first that applies of ``missing``, ``unrecorded``, ``deploying`` and the health.

    A job that is not running has the result of its latest run on this machine, which is ``lost`` if
    the run has disappeared without reporting its end. If the registry has no such run, the job is
    ``scheduled``, or ``done`` if it runs once.
    """
    version: str
    """The version that should run, or "" if the program should not run on this machine."""
    wanted: int
    """The number of replicas that should always run, which is 0 for a job."""
    missing: int
    """The number of wanted replicas that do not run, or are suspect."""
    unrecorded: int
    """The number of active replicas whose version or machine is not in the record."""
    replicas: list[ReplicaGroup]
    """The replicas that the registry knows, in any version."""
    age_ms: int | None
    """The time since a replica last started or changed its health, or since a job's latest run."""
    folder: str
    """The folder of the version that should run, or ""."""
    build: str
    """The build of Waypost with which that version was deployed, or ""."""
    is_crashing: bool = False
    """Whether the program keeps crashing here. It is then ``unhealthy``, and not ``missing``."""
    is_paused: bool = False
    """Whether the program has ``replicas = 0`` here. Without a process, it is then ``done``."""
    label: str = ""
    """The state for people: ``crashing``, ``paused``, ``standby``, ``unknown``, ``missed``, or
    ``state``."""
    is_singleton: bool = False
    """Whether the program runs on at most one machine at a time."""
    is_standby: bool = False
    """Whether a singleton worker's replica only waits for the lock here."""
    is_missed: bool = False
    """Whether a scheduled run of the job has not started. The state is then ``failed``."""
    why: str = ""
    """Advice after a recent kill at the memory limit, or for a standby whose worker is down."""
    is_unconfirmed: bool = False
    """Whether the node cannot tell if a singleton worker's replica still has its role here."""

    def __post_init__(self) -> None:
        # Decoding runs this too, which completes the response of a node that sends no label.
        label = self.label or self.state
        if self.is_crashing and label == "unhealthy":
            label = "crashing"
        elif self.is_paused and label == "done":
            label = "paused"
        elif self.is_unconfirmed and label == "running":
            label = "unknown"
        elif self.is_standby and label == "running":
            label = "standby"
        elif self.is_missed and label == "failed":
            label = "missed"
        msgspec.structs.force_setattr(self, "label", label)


class ApplicationHealth(msgspec.Struct, frozen=True):
    """The programs of a deployed application."""

    name: str
    is_deploying: bool
    """Whether a deploy is running. One that was killed counts for a few more minutes."""
    placements: list[PlacementHealth]
    """The programs in the order of their machines, and then of their names."""
    is_unfinished: bool = False
    """Whether a deploy has ended after replacing only some of the programs."""
    release: str = ""
    """The name of the current release, or "" if there is none."""
    releases: list[str] = []
    """The names of the latest accepted releases, newest first, for ``--rollback --to``."""
    last_good_release: str = ""
    """The current release if it is good, or else the last good one before it. It is "" if none is
    known, as after a failed deploy without ``--from``."""


class ApplicationList(msgspec.Struct, frozen=True):
    """The deployed applications."""

    applications: list[ApplicationHealth]
    """The applications in the order of their names."""
    is_cut_off: bool
    """Whether the node is cut off from its cluster, so that the states may be outdated."""


def kept_releases(record: ApplicationRecord) -> list[str]:
    """Return the folders that the machines keep for a rollback, newest first."""
    accepted = [release.folder for release in reversed(record.releases) if release.is_accepted]
    good = [folder for folder in accepted if folder not in record.failed_folders]
    latest = *accepted[:_KEPT_RELEASES], *good[:_KEPT_RELEASES]
    folders = *latest, record.current, record.previous_good
    return list(dict.fromkeys(filter(None, folders))) if record.current else []
