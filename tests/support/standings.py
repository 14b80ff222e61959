"""The records and confirmations of an application "shop", whose program runs on the machine m1."""

from pathlib import Path

import msgspec

from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    Confirmation,
    Placement,
    RecordedProgram,
)
from waypost._server.app import Server
from waypost._server.catalog.state import StoredApplication


def confirmation(deploy: int = 1, version: str = "r1") -> Confirmation:
    return Confirmation(source="shop", program="db", machine="m1", version=version, deploy=deploy)


def confirm(path: Path, deploy: int, **changes: str) -> None:
    """Replace a confirmation as a later build would, which may add fields."""
    content = msgspec.to_builtins(confirmation(deploy)) | changes | {"unknown": 1}
    temporary = path.with_suffix(".new")
    temporary.write_bytes(msgspec.json.encode(content))
    temporary.replace(path)


def record_on(machine: str, deploy: int) -> ApplicationRecord:
    """Return the record of a deploy that has placed the program on a machine."""
    placement = Placement(version="r1", folder="/srv/r1", replicas=1, build="1", deploy=deploy)
    program = RecordedProgram(
        service="db",
        kind="service",
        machines={machine: placement},
        retired={} if machine == "m1" else {"m1": placement},
        deploy=deploy,
    )
    return ApplicationRecord(
        source="shop", deploy=deploy, completed=deploy, programs={"db": program}
    )


def put_record(record: ApplicationRecord, *servers: Server) -> None:
    """Store a record without the log, so that a test decides which nodes have it."""
    for server in servers:
        server.node.catalog.applications[record.source] = StoredApplication(record, 0)
