"""The record of a deployed application, which says what should run where.

An *application* is a set of programs (services, workers and jobs), and its name is its ``source``.
Each run of ``waypost deploy`` is a *deploy*, and has a higher number than all earlier ones. It puts
the application's files into a release *folder* on each machine, runs the programs from there as
systemd *units*, and writes the record.

The registry only stores the record, and starts nothing. A deployed program regularly asks the
nodes whether a later deploy has replaced it, and stops if so (see ``supersession_of``).

The structs are encoded by field name, because machines store them as JSON and a program can run an
older build than the nodes. A record holds no secret. A program is listed under its identity's name,
without the application's namespace. A machine is listed under its short host name.
"""

import re
from typing import Final, Literal

import msgspec

from waypost.model import ServiceName

RECORD_BYTES_MAX: Final = 512 << 10
"""The maximum size of a record, which fits 30 programs on 50 machines with their histories."""
APPLICATIONS_MAX: Final = 256
"""The maximum number of records, which together stay below 128 MiB."""
MACHINE_REPLICAS_MAX: Final = 50
"""The maximum replicas of a program on one machine. Each needs 30 MB, so more suggest a mistake."""
WRITE_INTERVAL_S: Final = 30.0
"""How often a deploy writes its record while it waits, which shows that it is still running."""
VERSION_DIGITS: Final = 6
"""The hexadecimal digits that end a version. They are a hash of the program's definition."""
_DEPLOYED_VERSION: Final = re.compile(rf".+-[0-9a-f]{{{VERSION_DIGITS}}}")


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a program that was deployed to one machine."""

    version: str
    folder: str
    replicas: int
    build: str
    """The build of Waypost that the program's units run."""
    deploy: int
    """The number of the latest deploy that has confirmed this version for the machine."""
    holder: str = ""
    """The identity that obtained the program's token for the machine, or "" if an admin did."""


class RecordedProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program on all its machines."""

    service: ServiceName
    """The name under which the program is declared."""
    kind: Literal["service", "worker", "job"]
    is_scheduled: bool = False
    machines: dict[str, Placement] = {}
    """The machines on which the program should run."""
    retired: dict[str, Placement] = {}
    """The machines that may still have the program's units, but must not run them."""
    deploy: int = 0
    """The number of the latest deploy that has given the program a new version or moved it."""
    data: tuple[str, ...] = ()
    """The machines that have the program's data."""
    history: tuple[str, ...] = ()
    """The latest versions of the program that were accepted."""
    relocations: int = 0
    """How often the program had to start again because the files in its folder had changed.

    Despite its name, this does not count moves to other machines. If the program sets its own
    version, the hash includes this number, so that it still changes.
    """
    volumes: dict[str, tuple[str, ...]] = {}
    """The paths of the program's volumes, by machine."""


class RecordedRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A release folder that a deploy has tried to run, with or without success."""

    folder: str
    is_accepted: bool = False
    """Whether a deploy of the folder has succeeded."""
    revision: int = 0
    """The number of times that a deploy has found the folder's files changed, and has gone on."""


class ApplicationRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a deploy must know about the earlier ones."""

    source: str
    deploy: int = 0
    """The number of the latest deploy that has begun. The numbers increase, with gaps."""
    serial: int = 0
    """The number of times that this deploy has written the record."""
    is_deploying: bool = False
    """Whether this deploy was still running. An interrupted deploy leaves it set."""
    stop_ms: int = 0
    """The longest time that a program may take to stop.

    A deploy cannot write the record while it stops old programs, so it may be silent that long.
    """
    completed: int = 0
    """The number of the latest deploy that has succeeded."""
    current: str = ""
    """The folder of that deploy, or "" if it has removed the application."""
    unfinished: tuple[str, ...] = ()
    """The folders of the deploys since then that have replaced some programs, but not all."""
    releases: tuple[RecordedRelease, ...] = ()
    """The latest folders. The accepted ones are in the order of their first acceptance."""
    programs: dict[str, RecordedProgram] = {}
    successes: dict[str, dict[str, tuple[str, ...]]] = {}
    """The machines on which each one-time job has succeeded, as ``successes[job][key]``.

    A job runs once for each key. The key names its version if it sets one, and else the folder.
    """
    rejections: dict[str, tuple[str, ...]] = {}
    """The latest versions of each service whose rejection a deploy has seen."""

    @property
    def is_removed(self) -> bool:
        """Whether the latest deploy that has changed any program was a complete removal."""
        return self.completed > 0 and not self.current and not self.unfinished


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """A program that was removed from a machine, or whose machine a deploy has left out."""

    program: str
    """The name of the program's identity."""
    service: ServiceName
    machine: str
    holder: str
    """The ``holder`` of the placement that has ended."""


class ApplicationState(msgspec.Struct, frozen=True, kw_only=True):
    """A record, and the registry's view of its programs."""

    record: ApplicationRecord | None
    alive: dict[str, tuple[str, ...]] = {}
    """The record's programs that still renew their leases, on each machine that has any."""


class Confirmation(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy's statement that a machine should run a version. The machine stores it in a file."""

    source: str
    program: str
    machine: str
    version: str
    deploy: int


Supersession = Literal["replaced", "moved", "left out"]
"""The reason why a program must stop on its machine.

- ``replaced``: a later deploy has given the machine another version of the program.
- ``left out``: a later deploy has succeeded, and the record no longer has the program there.
- ``moved``: no later deploy has succeeded yet, but one has already given the program a new version
  or other machines, and the record no longer has it on this machine.
"""


def supersession_of(record: ApplicationRecord, own: Confirmation) -> Supersession | None:
    """Return the reason why a program must stop, or None if it may run.

    ``own`` is the confirmation that the program's machine stores. Only a deploy with a higher
    number than ``own.deploy`` stops the program. An outdated record, as on a node that has just
    returned or after a restore, therefore never stops a program that a later deploy confirmed.
    """
    program = record.programs.get(own.program)

    if program is not None and own.machine in program.machines:
        placement = program.machines[own.machine]
        is_replaced = placement.version != own.version and placement.deploy > own.deploy
        return "replaced" if is_replaced else None

    if record.completed > own.deploy:
        return "left out"
    if program is not None and program.deploy > own.deploy:
        return "moved"
    return None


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


def identity_of(service: str) -> str:
    """Return the name of the identity of a program that is declared under a full name."""
    return service.lower().replace("/", ".")
