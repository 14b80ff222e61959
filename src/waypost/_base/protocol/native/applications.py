"""The record of a deployed application, which says what should run where.

Each deploy has a higher number than all earlier ones. It puts the application's files into a
release folder on each machine, runs the programs from there as systemd units, and writes the
record.

The registry only stores the record, and starts nothing. A deployed program regularly asks the
nodes whether a later deploy has replaced it, and stops if so (see ``supersession_of``).

Several fields hold the number of a deploy. Each names the latest deploy that has done something:

    ApplicationRecord.deploy      begun
    ApplicationRecord.completed   succeeded
    RecordedProgram.deploy        changed the program's version or its machines
    Placement.deploy              confirmed the program's version on one machine
    Confirmation.deploy           the same, according to the machine's own file

The structs are encoded by field name, because machines store them as JSON and a program can run an
older build than the nodes. A record holds no secret. It refers to a machine by its short host name
(see ``short_name``), and to a program by a name such as ``api``, which is the same whichever
``--namespace`` the application is deployed to.
"""

import re
from typing import Annotated, Final, Literal

import msgspec

from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import V1, V2, V4
from waypost.model import ServiceName, namespace_of

# The maximum size of a record, which fits 30 programs on 50 machines with their histories.
RECORD_BYTES_MAX: Final = 512 << 10

APPLICATIONS_MAX: Final = 256  # The maximum number of records, which together stay below 128 MiB.

# The most replicas of one program on one machine. Each needs 30 MB, so more suggest a mistake.
MACHINE_REPLICAS_MAX: Final = 50

# How often a deploy writes its record while it waits, which shows that it is still running.
WRITE_INTERVAL_S: Final = 30.0

# The hexadecimal digits that end a version. They are a hash of the program's definition.
VERSION_DIGITS: Final = 6

# The entry of a record's `rejections` that lists releases, which every cluster version can store.
FAILED_RELEASES: Final = "/releases"

_DEPLOYED_VERSION: Final = re.compile(rf".+-[0-9a-f]{{{VERSION_DIGITS}}}")

# The id of a machine or a record, where it comes from a machine that may be compromised.
Id = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}$")]


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a program that was deployed to one machine."""

    version: str
    folder: str
    replicas: int
    build: str  # The build of Waypost that the program's units run.
    deploy: int  # The number of the latest deploy that has confirmed this version for the machine.
    # The identity that obtained the program's token for the machine, or "" if an admin did.
    holder: str = ""
    # The machine's id, by which a deploy recognizes it under another name, or "" if unknown.
    machine_id: Annotated[str, since(V2)] = ""
    # The machine's earlier names, which its running replicas and its tokens may still have.
    former_names: Annotated[tuple[str, ...], since(V2)] = ()
    # For a scheduled job, the time until its timer next elapses, by the machine's clock. It counts
    # from the first write that has it for this version, so measure it just before that write, and
    # not before the timer runs. Later writes may repeat it. It is None if no run is expected.
    due_in_ms: Annotated[int | None, since(V4)] = None
    # The longest time between two runs of the schedule, or 0 if that is unknown or the schedule
    # ends. After an outage of the registry, a run is expected within this time.
    gap_ms: Annotated[int, since(V4)] = 0


class RecordedProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program on all its machines."""

    service: ServiceName  # The name under which the program is declared.
    kind: Literal["service", "worker", "job"]
    is_scheduled: bool = False
    machines: dict[str, Placement] = {}  # The machines on which the program should run.
    # The machines that may still have the program's units, but must not run them.
    retired: dict[str, Placement] = {}
    # The number of the latest deploy that has given the program a new version or moved it.
    deploy: int = 0
    data: tuple[str, ...] = ()  # The machines that have the program's data.
    history: tuple[str, ...] = ()  # The latest versions of the program that were accepted.
    # How often a deploy has restarted the program because the files in its folder had changed. The
    # program then starts from the current release folder, on the same machines. That needs a new
    # version name. If the program sets its own version, this count goes into the hash that ends the
    # name. Other programs use `RecordedRelease.revision` there.
    relocations: int = 0
    volumes: dict[str, tuple[str, ...]] = {}  # The paths of the program's volumes, by machine.

    @property
    def is_paused(self) -> bool:
        """Whether the program has no replicas on any of its machines."""
        return bool(self.machines) and not any(each.replicas for each in self.machines.values())

    def current_name(self, machine: str) -> str:
        """Return the name of a replica's machine, which may have been renamed since its start."""
        if machine not in self.machines:
            for name, placement in (self.retired | self.machines).items():
                if machine in placement.former_names:
                    return name
        return machine


class RecordedRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A release folder that a deploy has tried to run, with or without success."""

    folder: str
    is_accepted: bool = False  # Whether a deploy of the folder has had all its programs accepted.
    # The edition of the folder's contents. It grows when a deploy finds the files changed.
    revision: int = 0
    # The record's `last_good` when `--from` deployed this folder, apart from rollbacks.
    previous: Annotated[str, since(V2)] = ""


class ApplicationRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a deploy must know about the earlier ones."""

    source: str
    # The number of the latest deploy that has begun. The numbers increase, with gaps.
    deploy: int = 0

    # How often the latest deploy has written the record, which lets the registry order its writes.
    serial: int = 0

    # Whether the latest deploy was still running. An interrupted deploy leaves this set.
    is_deploying: bool = False

    # The longest time that a program may take to stop. A deploy cannot write the record while it
    # stops old programs, so it may be silent that long.
    stop_ms: int = 0
    completed: int = 0  # The number of the latest deploy that has succeeded.

    # The folder of the latest successful deploy, or "" if that deploy has removed the application.
    current: str = ""

    # The folders of the deploys since the latest successful one that have replaced some programs,
    # but not all.
    unfinished: tuple[str, ...] = ()

    # The latest folders. The accepted ones are in the order of their first acceptance.
    releases: tuple[RecordedRelease, ...] = ()

    programs: dict[str, RecordedProgram] = {}
    # The machines on which each one-time job has succeeded, as `successes[job][key]`. A job runs
    # once for each key. The key is a text such as "version 3" if the job sets a version, and
    # otherwise the release folder. Example: `{"migrate": {"version 3": ("m1",)}}`. The deploy's
    # `job_rounds` describes what a rollback or a removal adds.
    successes: dict[str, dict[str, tuple[str, ...]]] = {}
    # The latest versions of each service whose rejection a deploy has seen, and `failed_folders`.
    rejections: dict[str, tuple[str, ...]] = {}
    # A random text that tells this record from another cluster's record of the same source.
    id: Annotated[str, since(V2)] = ""
    # The last part of the Git origin of the project that `--from` has deployed, or "".
    origin: Annotated[str, since(V2)] = ""
    # A keyed hash of the `--env-file` that is in force, or "" if none is.
    variables: Annotated[str, since(V2)] = ""

    @property
    def accepted_folders(self) -> list[str]:
        """The accepted releases, in the order of their first acceptance."""
        return [release.folder for release in self.releases if release.is_accepted]

    @property
    def failed_folders(self) -> tuple[str, ...]:
        """The accepted releases that have not passed the checks at the end of their deploy."""
        return self.rejections.get(FAILED_RELEASES, ())

    @property
    def last_good(self) -> str:
        """The current release, or ``previous_good`` if the current one has failed."""
        return self.previous_good if self.current in self.failed_folders else self.current

    @property
    def previous_good(self) -> str:
        """The nearest release before the current one that has not failed, or "" if none is."""
        previous = {release.folder: release.previous for release in self.releases}

        # Each link is followed once, because deploys of earlier releases can form a circle.
        folder = previous.pop(self.current, "")
        while folder in self.failed_folders:
            folder = previous.pop(folder, "")
        return "" if folder == self.current else folder

    @property
    def is_removed(self) -> bool:
        """Whether the latest deploy that has changed any program was a complete removal."""
        return self.completed > 0 and not self.current and not self.unfinished


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """A program that was removed from a machine, or whose machine a deploy has left out."""

    program: str  # The name of the program's identity.
    service: ServiceName
    machine: str
    holder: str  # The `holder` of the placement that has ended.
    # Whether the machine is not in the deploy, in which case its certificates end too.
    is_left_out: Annotated[bool, since(V2)] = False


class ApplicationState(msgspec.Struct, frozen=True, kw_only=True):
    """A record, and the registry's view of its programs."""

    record: ApplicationRecord | None
    # The record's programs that still renew their leases, on each machine that has any.
    alive: dict[str, tuple[str, ...]] = {}
    cluster_version: int = V1  # The cluster version, which limits the fields of the next record.
    # The address of a live instance of each service, as `hosts[machine][program]`.
    hosts: dict[str, dict[str, str]] = {}

    # Whether the registry has no record of the application, and no room for one.
    is_full: bool = False


class Confirmation(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy's statement that a machine should run a version. The machine stores it in a file."""

    source: str
    program: str
    machine: str
    version: str
    deploy: int
    machine_id: Id = ""  # The id that the machine had at the confirmation, or "" if it is unknown.
    record_id: Id = ""  # The `id` of the deploy's record, or "" if that had none.


# The reason why a program must stop on its machine:
# - "replaced": The record has another version of the program on this machine, or has another
#   machine under its name.
# - "left out": The record no longer has the program on this machine, and a later deploy has
#   succeeded.
# - "moved": Like "left out", but the later deploy is still running or has failed. It got far
#   enough to change the program's version or its machines.
Supersession = Literal["replaced", "moved", "left out"]


def supersession_of(record: ApplicationRecord, own: Confirmation) -> Supersession | None:
    """Return the reason why a program must stop, or None if it may run.

    ``own`` is the confirmation that the program's machine stores. Only a deploy with a higher
    number than ``own.deploy`` stops the program. An outdated record, as on a node that has just
    returned or after a restore, therefore never stops a program that a later deploy confirmed.
    """
    if _differ(record.id, own.record_id):
        return None  # The registry has another cluster's backup.

    program = record.programs.get(own.program)

    if program is not None and own.machine in program.machines:
        placement = program.machines[own.machine]
        has_other_version = placement.version != own.version
        is_replaced = has_other_version or _differ(placement.machine_id, own.machine_id)
        if is_replaced and placement.deploy > own.deploy:
            return "replaced"
        return None

    # The record does not have the program on this machine.
    later_deploy_succeeded = record.completed > own.deploy
    if later_deploy_succeeded:
        return "left out"

    later_deploy_changed_program = program is not None and program.deploy > own.deploy
    if later_deploy_changed_program:
        return "moved"
    return None


def _differ(first_id: str, second_id: str) -> bool:
    """Return True if two ids are known, and are not the same."""
    return bool(first_id and second_id) and first_id != second_id


def instance_id_of(machine: str, version: str, number: int) -> str:
    """Return the id of a service's replica. The numbers begin at 1."""
    return f"{machine}-{version}-{number}"


def machine_of_instance(instance_id: str, version: str) -> str:
    """Return the machine of a service's replica, or "" if no deploy has started the instance."""
    name, _, number = instance_id.rpartition("-")
    if is_deployed_version(version) and number.isdecimal() and name.endswith(f"-{version}"):
        return name.removesuffix(f"-{version}")
    return ""


def is_deployed_version(version: str) -> bool:
    """Return True if a version has the form of those that a deploy gives to its programs."""
    return _DEPLOYED_VERSION.fullmatch(version) is not None


def short_name(host: str) -> str:
    """Return the name by which a file and a record refer to a machine."""
    return host.partition(".")[0].lower()


def source_in(source: str, environment: str) -> str:
    """Return the name of an application in an environment, such as ``shop.staging``."""
    return f"{source}.{environment}" if environment else source


def environment_of(source: str) -> str:
    """Return the ``--namespace`` with which an application is deployed, or "" for production."""
    return source.partition(".")[2]


def namespaces_of(record: ApplicationRecord) -> set[str]:
    """Return the namespaces of an application's programs, where "" stands for none."""
    of_programs = {namespace_of(program.service) for program in record.programs.values()}
    return of_programs or {environment_of(record.source)}


def identity_of(service: str) -> str:
    """Return the name of the identity of a program that is declared under a full name."""
    return service.lower().replace("/", ".")
