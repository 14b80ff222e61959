"""The values that ``waypost deploy`` and its processes on the machines exchange.

A *program* is a service, a worker or a job, and is described by a *table* in the application's
file. A *release* is a folder with that file and the code. Its *revision* grows when a deploy finds
its files changed. The *record* is the registry's account of the application's deploys.
"""

from typing import Annotated, Final, Literal

import msgspec

from waypost._application.programs import ProgramKind
from waypost._deploy.manifests import Comparison
from waypost._protocol.native.applications import MACHINE_REPLICAS_MAX, ApplicationRecord

STEADY_S: Final = 10.0
"""How long a worker must stay up. Most faults of a configuration show within seconds."""
BOOT_S: Final = 30.0
"""How long an accepted version may take to become healthy after its start, as after a boot."""
PROGRESS_S: Final = 10.0
"""The longest time without a line, after which a pipeline's log would look stuck."""
TEXT_CHARS_MAX: Final = 256
"""The length of a machine's text in the record. Longer ones could push out earlier releases."""

_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
_Replicas = Annotated[int, msgspec.Meta(ge=1, le=MACHINE_REPLICAS_MAX)]


class AcceptedVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a program that a machine runs after a boot, or a job's latest success."""

    kind: ProgramKind
    version: _Text
    folder: _Text
    """The release folder from which this version runs."""
    replicas: _Replicas
    has_data: bool
    is_scheduled: bool
    prerequisites: tuple[str, ...]
    revision: int = 0
    """The revision that the folder had."""
    build: _Text = ""
    """The build of Waypost that the units run."""
    job_key: str = ""
    """The key under which the record has a one-time job's success, or ""."""

    @property
    def runs_once(self) -> bool:
        """Whether the program is a job that the deploy has run, and that no boot starts."""
        return self.kind == "job" and not self.is_scheduled


class ProgramSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, as far as it is the same on all machines."""

    kind: ProgramKind
    service: str
    """The name under which the program is declared."""
    version: str | None
    """The table's version or "", or None if this machine's ``.env`` lacks one of its variables."""
    machines: tuple[str, ...] | Literal["all"] | None
    """The host names on which the program runs, or None if the table does not say."""
    has_data: bool
    is_scheduled: bool
    prerequisites: tuple[str, ...]
    """The services that it calls and the jobs in its ``after``, without cycles."""
    volumes: tuple[str, ...] = ()

    @property
    def runs_once(self) -> bool:
        """Whether the deploy itself runs the program to its end."""
        return self.kind == "job" and not self.is_scheduled

    def is_placed_on(self, machine: str) -> bool:
        return not isinstance(self.machines, tuple) or machine in self.machines


class LocalSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, with the variables of one machine."""

    label: _Text
    """The table's version, or else the name of the release folder."""
    is_pinned: bool
    """Whether the table has a version, so that the program can stay in an earlier folder."""
    digest: str
    """The hash of the definition. It depends on secrets, so it must not be stored or shown."""
    replicas: _Replicas
    stop_s: float
    """How long a replica may take to stop."""
    stops_first: bool
    """Whether the old version must stop before the new one starts, for its data or its port."""
    is_canary: bool
    """Whether a new version of the service should be compared with the old one."""
    has_mtls: bool
    has_host: bool
    has_data_folder: bool
    """Whether the folder for ``data = true`` exists."""
    has_user: bool = False
    """Whether a deploy has created the program's user here. If not, no folder is its own yet."""
    missing_volumes: tuple[str, ...] = ()
    """The program's volumes that have no folder here."""


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a deploy must know about a machine before it changes anything."""

    source: str
    folder: str
    """The path of the release, without links."""
    file_digest: str
    comparison: Comparison | None
    """How the release's files have changed since its previous deploy here, if there was one."""
    specs: dict[str, ProgramSpec]
    local: dict[str, LocalSpec]
    """The programs that the file places on this machine."""
    unused_variables: tuple[str, ...]
    """The names in ``.env`` that no table uses."""

    accepted: dict[str, AcceptedVersion]
    confirmed: dict[str, int]
    """The number of the deploy that last confirmed each accepted program."""
    damaged: tuple[str, ...]
    """The accepted programs whose folders no longer hold the files that were judged."""
    unrecorded_runs: dict[str, dict[str, _Text]]
    """The runs of each one-time job that an interrupted deploy has left, as versions by job key."""
    holder: _Text
    """The identity with which the machine obtains its programs' tokens, or "" for an admin."""
    namespace: str = ""
    """The namespace of the application, or "" for the default one."""

    # The remaining fields are empty unless the machine can apply the file.
    key: str = ""
    """The secret for the hashes in versions."""
    node_proof: str = ""
    """A secret that only the machines with a node share."""
    nodes: int = 0
    """The number of the registry's members."""
    time_ms: int = 0
    """The machine's Unix time."""
    copy: ApplicationRecord | None = None
    """The machine's copy of the record."""


class Beginning(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a machine needs before a deploy's first change."""

    deploy: int
    """The deploy's number."""
    revision: int
    """The revision of the release folder."""
    confirmed: tuple[str, ...]
    """The accepted programs that should keep running here."""
    folders: tuple[str, ...]
    """The releases that the record remembers, with the latest accepted one last."""


class Trial(msgspec.Struct, frozen=True):
    """The state of a program's new replicas on one machine."""

    state: Literal["waiting", "running", "done", "failed"]
    """They are ``waiting`` while the old version stops, and only a job can be ``done``."""
    why: str = ""
    """How a replica has ended, such as "was killed by signal 9"."""


class OngoingRun(msgspec.Struct, frozen=True):
    """A process of a job on one machine."""

    version: str
    unit: str


class Verdict(msgspec.Struct, frozen=True):
    """The registry's view of some new instances."""

    state: Literal["unknown", "unhealthy", "canary", "accepted", "rejected"]
    why: str = ""
    phase: str = ""
    """The step of a canary, or "passed" for a version that was compared and accepted."""
    loopback: str = ""
    """The host of an instance that only its own machine can reach, or ""."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of applying the whole file."""

    warnings: tuple[str, ...] = ()
    unenforced: str = ""
    """The reason why mutual TLS is not enforced as the file demands, or ""."""
