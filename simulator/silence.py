"""The providers of the ``silence`` fault, and the check that they stay registered.

The providers stay alive and never close their connections, and a run is much shorter than the
hold time. Whatever else fails, only a suspect may therefore be evicted, and never the last one.
"""

from typing import Final

from simulator.plan import MS
from simulator.violation import Violation
from waypost._base.protocol.native.commands import Attach, Command, Outcome, Register
from waypost._consensus.core.contract import Ns
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost.errors import WaypostError
from waypost.model import Instance
from waypost.model._limits import TTL_MS_MIN

SILENT: Final = "silent-"
"""The prefix of the providers' session ids and service names."""
SILENT_FOR: Final[Ns] = 2 * TTL_MS_MIN * MS
"""How long a provider stays silent after it has connected, which is twice its lease."""


def silent_providers(name: str, nodes: tuple[str, str]) -> list[Command]:
    """Return the commands that register a new service whose providers use two nodes."""
    commands: list[Command] = []
    for number, node in enumerate(nodes * 3):
        session = f"{SILENT}{name}-{number}"
        instance = Instance(SILENT + name, f"i{number}", f"{name}.invalid", 1 + number)
        commands += [Attach(session, node, TTL_MS_MIN, 100), Register(instance, session)]
    return commands


def check_not_evicted(applied: Applied, catalog: Catalog) -> None:
    """Check that an entry did not remove a provider that is heard or needed."""
    for service, kind, _, row in applied.entry.changes:
        is_evicted = kind == "down" and service.startswith(SILENT)
        if is_evicted and not (unpack(row).suspect and catalog.service(service)):
            raise Violation(
                "silence",
                f"Entry {applied.entry.revision} evicted a live provider of {service}, although "
                "it was not suspect, or the service has no other instance.",
            )


class AnyOutcome:
    """Ignores the outcome of a write."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Ignore that the write was committed."""

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Ignore that the write failed, in which case the fault may have no effect."""
