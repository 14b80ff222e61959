"""The values that ``waypost deploy`` and its processes on the machines exchange."""

import re
from typing import Annotated, Final, Literal

import msgspec

from waypost._apps.deploy.manifests import Comparison
from waypost._apps.file.programs import ProgramKind
from waypost._base.protocol.native.applications import (
    MACHINE_REPLICAS_MAX,
    ApplicationRecord,
    Confirmation,
    Id,
    environment_of,
)
from waypost.errors import Invalid

# How long a worker must stay up. Most faults of a configuration show within seconds.
STEADY_S: Final = 10.0
# How long an accepted version may take to become healthy after its start, as after a boot.
BOOT_S: Final = 30.0
# Ends the verdict on an instance of which nothing is known yet, as is usual during its start.
NOT_SERVING: Final = "does not accept connections, or has not registered."

# How often a long wait prints its progress, so that the log of a CI job does not look stuck.
PROGRESS_S: Final = 10.0

# The maximum length of a text that a machine reports for the record. The record forgets its oldest
# releases when it grows too large, which huge texts could provoke.
TEXT_CHARS_MAX: Final = 256

# The maximum length of a version's label. It fits a full hash of Git, and keeps the names of units
# and instances below their limits.
_LABEL_CHARS_MAX: Final = 48

_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]

# A number of replicas. With 0, a program is paused.
_Replicas = Annotated[int, msgspec.Meta(ge=0, le=MACHINE_REPLICAS_MAX)]


class AcceptedVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a program that a machine runs after a boot, or a job's latest success."""

    kind: ProgramKind
    version: _Text
    folder: _Text
    replicas: _Replicas
    has_data: bool
    is_scheduled: bool
    prerequisites: tuple[str, ...]
    revision: int = 0  # The revision that the folder had.
    build: _Text = ""  # The build of Waypost that the units start, or "" if they have format 1.
    # What a one-time job has run for, such as "version 3" or a folder. It runs once per key.
    job_key: str = ""

    # The machine's name in the ids of the replicas, which a rename does not change.
    machine: _Text = ""

    # It is unset unless it is true, which keeps it out of the other programs' targets.
    is_singleton: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def runs_once(self) -> bool:
        return self.kind == "job" and not self.is_scheduled


class ProgramSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, as far as it is the same on all machines."""

    kind: ProgramKind
    service: str  # The program's name in the registry, which includes the namespace.
    # The `version` in the table, with its variables expanded, or "" if the table has none. It is
    # None if it uses a variable that this machine's `.env` lacks.
    version: str | None

    # The host names on which the program runs, or None if the table does not say.
    machines: tuple[str, ...] | Literal["all"] | None

    has_data: bool
    is_scheduled: bool

    # The services that it calls and the programs in its `after`, without cycles.
    prerequisites: tuple[str, ...]

    # The services after which a one-time job runs, directly or through other jobs.
    follows: tuple[str, ...] = ()

    volumes: tuple[str, ...] = ()
    is_singleton: bool = False

    @property
    def runs_once(self) -> bool:
        return self.kind == "job" and not self.is_scheduled

    def is_placed_on(self, machine: str) -> bool:
        return not isinstance(self.machines, tuple) or machine in self.machines


class LocalSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A program of the file, with the variables of one machine."""

    # How the names of its versions begin: the table's `version`, or else the folder's name.
    label: _Text

    # Whether the table sets `version`, so that a new folder alone does not restart it.
    is_pinned: bool

    # The hash of the definition. It depends on secrets, so it must not be stored or shown.
    digest: str

    # The hash with the entries in the order of this machine's accepted version, or "" if that order
    # is the file's, or would mean something else. See ``entry_order``.
    reordered_digest: str = ""

    # The hashes that format 1 may have computed for the same definition.
    earlier_digests: tuple[str, ...] = ()

    # The Unix time of the last change of a script in its command, or 0 if it has none.
    scripts_changed_ns: int = 0

    replicas: _Replicas
    stop_s: float  # How long a replica may take to stop.

    # Whether the old version must stop before the new one starts, for its data or its port.
    stops_first: bool

    is_canary: bool  # Whether a new version of the service should be compared with the old one.
    has_mtls: bool

    # Whether the user has chosen its `host`, so that a loopback address is no mistake.
    has_host: bool

    has_data_folder: bool  # Whether the folder for `data = true` exists.
    # The services that neighbors could call through its ports, since nftables does not work.
    exposed: tuple[_Text, ...] = ()
    # Whether a deploy has created the program's user here. If not, the program has never run here,
    # so an existing data folder cannot be its own.
    has_user: bool = False
    missing_volumes: tuple[str, ...] = ()  # The program's volumes that have no folder here.

    # For a pinned program, a file in its `directory` that its accepted version lacks in this form.
    changed_file: str = ""

    # The keys of a job's `env` that may have new values, if its `version` is a variable.
    missed_values: tuple[str, ...] = ()

    # For a singleton whose schedule names no time zone, the machine's zone, such as "UTC+08:00".
    time_zone: _Text = ""


class Inheritance(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine remembers of the deploys of format 1, which wrote no record."""

    # The versions that the machine has accepted, by program.
    versions: dict[str, tuple[_Text, ...]] = {}

    # The keys for which each one-time job has certainly succeeded here.
    job_keys: dict[str, tuple[_Text, ...]] = {}
    # The one-time jobs whose history is lost, because a deploy of format 2 has run them since.
    overwritten: tuple[str, ...] = ()
    releases: tuple[_Text, ...] = ()  # The accepted folders, ordered by their first acceptance.
    # The folders from which the programs without a `version` ran at the end.
    running: tuple[_Text, ...] = ()

    # All machines of each program, apart from the one-time jobs.
    machines: dict[str, tuple[_Text, ...]] = {}

    rejections: dict[str, tuple[_Text, ...]] = {}  # The rejected versions of each service.
    ended_ns: int = 0  # A Unix time from which no deploy had format 1, or 0 if none is known.


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a deploy must know about a machine before it changes anything."""

    source: str
    folder: str  # The path of the release, without links.
    file_digest: str  # The hash of the application's file, which must be the same on all machines.
    # How the release's files have changed since its previous deploy here, if there was one.
    comparison: Comparison | None
    specs: dict[str, ProgramSpec]  # All programs of the file.
    local: dict[str, LocalSpec]  # The programs that the file places on this machine.
    unused_variables: tuple[str, ...]  # The names in `.env` that no table uses.

    accepted: dict[str, AcceptedVersion]

    # The confirmation of each accepted program that has one.
    confirmations: dict[str, Confirmation]

    # The accepted programs whose release folders have changed since their acceptance.
    damaged: tuple[str, ...]

    # The runs of one-time jobs that an interrupted deploy left, as {job: {job_key: version}}.
    unrecorded_runs: dict[str, dict[str, _Text]]
    # The keys of those runs that have succeeded, by job.
    unrecorded_successes: dict[str, set[str]]

    # The identity with which the machine obtains its programs' tokens, or "" for an admin.
    token_holder: _Text

    namespace: str = ""  # The namespace of the application, or "" for the default one.
    machine_id: Id = ""
    # The programs that must restart, because their release or data folder was replaced.
    uprooted: tuple[str, ...] = ()

    # The folder names of the volumes that hold files, and that the release does not use here.
    unused_volumes: tuple[str, ...] = ()

    inheritance: Inheritance = Inheritance()
    # Whether the release folder may be older than the last deploy of format 1.
    is_folder_old: bool = False
    new_release_errors: tuple[str, ...] = ()  # The mistakes that are refused only in a new release.

    # The remaining fields are empty unless the machine has an admin's access to the registry.
    version_key: str = ""  # The secret for the hashes in versions.
    # A secret that only machines with a registry node know. The deploy trusts those machines.
    node_proof: str = ""
    nodes: int = 0  # The number of the registry's members.

    # The addresses of the registry's members, if this machine has a node.
    members: tuple[_Text, ...] = ()

    time_ms: int = 0  # The machine's Unix time.
    # The machine's copy of the record, which repairs a record that is lost or out of date.
    record_copy: ApplicationRecord | None = None


class Beginning(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a machine needs before a deploy's first change."""

    deploy: int
    record_id: str = ""
    # The secret for the hashes in versions, which only a trusted machine gets, and stores.
    version_key: str = ""

    # Whether the units and the tokens here are those of another machine, and must go.
    is_copy: bool = False

    revision: int
    # The accepted programs that should keep running here, and which the machine confirms.
    staying: tuple[str, ...]
    kept: tuple[str, ...]  # The accepted programs whose version this deploy does not change here.
    # The programs whose tokens have a former name of the machine, which another one now has.
    stale_tokens: tuple[str, ...] = ()
    folders: tuple[str, ...]  # The releases in the record, with the latest accepted one last.


class Trial(msgspec.Struct, frozen=True):
    """The state of a program's new replicas on one machine."""

    # The state of the replicas, which are `waiting` while the old version stops. Only a job can be
    # `done`.
    state: Literal["waiting", "running", "done", "failed"]

    why: str = ""  # How a replica has ended, such as "was killed by signal 9".
    refusal: str = ""  # The error with which `waypost run` refused or stopped the program, or "".


class OngoingRun(msgspec.Struct, frozen=True):
    """A process of a job on one machine."""

    version: str
    unit: str
    is_singleton: bool = False  # Whether the process may only be waiting for the lock.


class ActiveRun(msgspec.Struct, frozen=True):
    """The process that holds a singleton's lock."""

    id: str
    machine: str
    version: str


class Due(msgspec.Struct, frozen=True):
    """When a machine's timer will elapse. ``Placement`` describes the fields."""

    due_in_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None
    gap_ms: Annotated[int, msgspec.Meta(ge=0)] = 0


class Verdict(msgspec.Struct, frozen=True):
    """The registry's view of some new instances."""

    # A `canary` is a version that the registry is still comparing with the old one.
    state: Literal["unknown", "unhealthy", "canary", "accepted", "rejected"]

    why: str = ""
    phase: str = ""  # The step of a canary, or "passed" once it was compared and accepted.
    loopback: str = ""  # The host of an instance that only its own machine can reach, or "".


class Outcome(msgspec.Struct, frozen=True):
    """The result of applying the whole file."""

    warnings: tuple[str, ...] = ()
    unenforced: str = ""  # The reason why mutual TLS is not enforced as the file demands, or "".


def label_of(name: str) -> str:
    """Return how the versions begin for a table's ``version``, or for the name of a folder."""
    return re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)[:_LABEL_CHARS_MAX]


def label_in(version: str) -> str:
    """Return a version without its hash."""
    return version.rpartition("-")[0]


def job_key_of(version: str, folder: str) -> str:
    """Return what a one-time job runs once for. ``version`` is "" if its table has none."""
    return f"version {version}" if version else folder


def is_key_of_version(job_key: str) -> bool:
    return job_key.startswith("version ")


def namespace_change(source: str, old: str, new: str) -> Invalid:
    """Return the error for a file whose namespace differs from that of its deployed programs."""
    environment = environment_of(source)
    option = f" --namespace {environment}" if environment else ""
    return Invalid(
        f"{source} is deployed in the namespace {old or '/'}, but this file would put it into "
        f"{new or '/'}. If this is another application, give it another source. To change the "
        f"namespace, first run 'waypost deploy{option} --remove' with the current "
        "services.toml, which keeps the data."
    )
