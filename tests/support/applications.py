"""Records of deployed applications, and the commands that imitate their replicas."""

from typing import Any, Literal

from msgspec.structs import replace

from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    Placement,
    RecordedProgram,
    instance_id_of,
)
from waypost._base.protocol.native.commands import (
    Apply,
    Attach,
    Command,
    OpenLockSession,
    PutApplication,
    RecordRun,
    Register,
)
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._base.protocol.native.programs import holder_name, memory_failure, singleton_key
from waypost._server.app import Server
from waypost.model import Health, Instance

OLD = "r11-0a1b2c"
CURRENT = "r12-67607c"
FOLDER = "/srv/shop/releases/r12"
BUILD = "1.0.0+g1a2b3c4d"
DECLARATIONS = Apply(
    "shop",
    services={"api": DeclaredService(min_instances=0)},
    workers={"mail": DeclaredWorker(min_instances=0)},
    jobs={"backup": DeclaredJob()},
)
"""The programs of the application "shop". Without a minimum, they cause no other problems."""
_KINDS: dict[str, Literal["service", "worker", "job"]] = {
    "api": "service",
    "mail": "worker",
    "backup": "job",
}


def placed(name: str, *machines: str, replicas: int = 1, **fields: Any) -> RecordedProgram:
    """Return one of the declared programs, whose current version should run on some machines."""
    placement = Placement(version=CURRENT, folder=FOLDER, replicas=replicas, build=BUILD, deploy=1)
    placements = dict.fromkeys(machines, placement)
    return RecordedProgram(service=name, kind=_KINDS[name], machines=placements, **fields)


def shop(*programs: RecordedProgram, deploy: int = 1, **fields: Any) -> ApplicationRecord:
    by_name = {program.service: program for program in programs}
    return ApplicationRecord(source="shop", deploy=deploy, programs=by_name, **fields)


def api_replica(
    machine: str, version: str = CURRENT, number: int = 1, health: Health = "passing"
) -> Register:
    instance_id = instance_id_of(machine, version, number)
    return Register(Instance("api", instance_id, "127.0.0.1", 1, version=version), health=health)


def singleton_commands() -> list[Command]:
    """Return the writes of a singleton that is active on m2, after a kill at its limit on m1."""
    killed = RecordRun("mail", "old", "m1", CURRENT, exit_code=137, failure=memory_failure("500M"))
    key = f"/{singleton_key('mail')}"
    return [
        replace(DECLARATIONS, workers={"mail": DeclaredWorker(singleton=True)}),
        Attach("session", "elsewhere", 600_000, 600_000),
        killed,
        *(RecordRun("mail", machine, machine, CURRENT, "session") for machine in ("m1", "m2")),
        OpenLockSession("/lock", holder_name("mail", "m2"), "m2", 0, "release", 0, key=key),
    ]


async def store_record(server: Server, record: ApplicationRecord) -> None:
    """Give a node the record of an application."""
    await server.registry.write([PutApplication(record, record.deploy)])
