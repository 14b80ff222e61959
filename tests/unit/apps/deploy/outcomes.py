"""The questions that several tests ask about a fleet after a deploy."""

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from waypost._apps.deploy.state import MachineState
from waypost._base.protocol.native.applications import ApplicationRecord, supersession_of


class Violation(AssertionError):
    """A check of a generated history has failed."""


def record_of(fleet: Fleet) -> ApplicationRecord:
    assert fleet.registry.record is not None
    return fleet.registry.record


def started(fleet: Fleet) -> list[str]:
    """Return the programs that the latest deploy has started, in their order."""
    return [event.split()[1] for event in fleet.events if event.startswith("start")]


def is_rollback(fleet: Fleet) -> bool:
    return any(line.startswith("This is an earlier release") for line in fleet.output)


def may_run(host: Host, program: str) -> bool:
    """Return True unless the record stops the version that a machine has accepted."""
    (file,) = host.root.glob(f"etc/waypost-deploy/shop/{program}@*.json")
    version = file.stem.partition("@")[2]
    confirmation = MachineState(host.root, "shop").confirmation(program, version)
    assert confirmation is not None

    return supersession_of(record_of(host.fleet), confirmation) is None
