"""The interface between a simulated machine and the rest of the simulation."""

from collections.abc import Callable
from typing import Protocol

from simulator.network_messages import Reply
from waypost._consensus.core.contract import Nid, Ns
from waypost._consensus.epochs.member import MemberStatus
lazy from simulator.machine import Machine


class MachineEnvironment(Protocol):
    """The parts of the simulation that a machine uses."""

    now: Ns

    def call(self, at: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function at a given time."""
        ...

    def post(self, source: int, target: Nid, parcel: object) -> None:
        """Send a message to the machine of node ``target``."""
        ...

    def name_of(self, nid: Nid) -> str:
        """Return the name of a node."""
        ...

    def incarnation_of(self, nid: Nid) -> int:
        """Return the incarnation number of a node's process, or 0 if it is not running."""
        ...

    def respond(self, machine: int, reply: Reply) -> None:
        """Send a response to a client."""
        ...

    def retired(self, machine: Machine) -> None:
        """Handle a removed node that has shut down."""
        ...

    def ended(self, machine: Machine) -> None:
        """Handle a process exit on a machine that is still up."""
        ...

    def status_changed(self, machine: Machine, status: MemberStatus) -> None:
        """Handle a change in a node's role, leader or epoch."""
        ...

    def log_event(self, text: str) -> None:
        """Add a line to the run's event log."""
        ...
