"""The record of a deployed application, which says what should run where.

``waypost deploy`` writes the record, and the registry only stores it. The registry starts nothing.
A deployed program asks the nodes for its *standing*, and stops if a later deploy has replaced it.

The structs are encoded by field name, because machines store them as JSON and a program can run an
older build than the nodes. A record holds no secret. Programs have the names that their identities
would have without the application's namespace, and machines have their short host names.
"""

import re
from typing import Final, Literal

import msgspec

from waypost.model import ServiceName

RECORD_BYTES_MAX: Final = 512 << 10
"""The size of an encoded record, which fits 30 programs on 50 machines with their histories."""
APPLICATIONS_MAX: Final = 256
"""The number of records, which together stay below 128 MiB."""
MACHINE_REPLICAS_MAX: Final = 50
"""The number of a program's replicas on one machine. More are probably a mistake, at 30 MB each."""
WRITE_INTERVAL_S: Final = 30.0
"""How often a deploy writes its record while it waits, which shows that it is still running."""
VERSION_DIGITS: Final = 6
"""The length of the hash in a version. It tells a folder's few definitions apart."""
_DEPLOYED_VERSION: Final = re.compile(rf".+-[0-9a-f]{{{VERSION_DIGITS}}}")


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """A program as one machine has accepted it."""

    version: str
    folder: str
    replicas: int
    build: str
    """The build of Waypost that its units run."""
    deploy: int
    """The number of the deploy that last confirmed it."""
    holder: str = ""
    """The identity that has obtained its token, or "" if an admin has done so for the machine."""


class RecordedProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program on all its machines."""

    service: ServiceName
    """The name under which the program is declared."""
    kind: Literal["service", "worker", "job"]
    is_scheduled: bool = False
    machines: dict[str, Placement] = {}
    """The machines on which it should run."""
    retired: dict[str, Placement] = {}
    """The machines that may still have its units, but must not run them."""
    deploy: int = 0
    """The number of the latest deploy that has given it a new version or moved it."""
    data: tuple[str, ...] = ()
    """The machines that have its data."""
    history: tuple[str, ...] = ()
    """Its latest accepted versions."""
    relocations: int = 0
    """How often it had to leave a damaged folder. Its version's hash includes the number."""
    volumes: dict[str, tuple[str, ...]] = {}
    """The paths of its volumes, by machine."""


class RecordedRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A folder that a deploy has tried."""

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
    """The longest time that a program may take to stop. A cleanup blocks all writes that long."""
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
    """The machines on which each one-time job has succeeded, by folder or by its ``version``."""
    rejections: dict[str, tuple[str, ...]] = {}
    """The latest versions of each service whose rejection a deploy has seen."""

    @property
    def is_removed(self) -> bool:
        """Whether the latest deploy that has changed any program was a complete removal."""
        return self.completed > 0 and not self.current and not self.unfinished


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """A program that has left a machine, or whose machine was left out."""

    program: str
    """The name of the program's identity."""
    service: ServiceName
    machine: str
    holder: str
    """As in ``Placement``."""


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
"""Why a program must stop: its machine should run another version, a deploy has replaced or moved
it without its machine, or a deploy has succeeded without the program on its machine."""


def supersession_of(record: ApplicationRecord, own: Confirmation) -> Supersession | None:
    """Return the reason why a program must stop, or None if it may run.

    Only an entry with a higher number stops a program. An outdated record, as on a node that has
    just returned or after a restore, therefore never stops a program that a later deploy confirmed.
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
