"""What a simulated machine needs from the world around it."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from simulator.network_messages import Reply
from waypost._consensus.core.contract import Nid, Ns
from waypost._consensus.epochs.member import MemberStatus

if TYPE_CHECKING:
    from simulator.machine import Machine


class MachineEnvironment(Protocol):
    """The world, as a machine sees it."""

    now: Ns

    def call(self, at: Ns, what: Callable[[Ns], None]) -> None:
        """Call a function at a given time."""
        ...

    def post(self, source: int, target: Nid, parcel: object) -> None:
        """Send something to the machine of a node."""
        ...

    def name_of(self, nid: Nid) -> str:
        """Return the name of a node."""
        ...

    def life_of(self, nid: Nid) -> int:
        """Return the number of a node's present process; 0 if it has none."""
        ...

    def answer(self, machine: int, reply: Reply) -> None:
        """Send an answer to a client."""
        ...

    def retired(self, machine: "Machine") -> None:
        """A removed node has stopped, because it is no longer needed."""
        ...

    def ended(self, machine: "Machine") -> None:
        """The process on a machine has ended, and the machine is still up."""
        ...

    def status_changed(self, machine: "Machine", status: MemberStatus) -> None:
        """The role, leader or epoch of a node has changed."""
        ...

    def story(self, what: str) -> None:
        """Add a line to the story of the run."""
        ...
