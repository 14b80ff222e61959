"""Submit the writes that a node makes by itself, and read their outcomes.

No client waits for such a write, so nobody else would notice its refusal. Two kinds of failure are
expected, and the writer handles them by deciding again later:

- The log cannot take the write now, as during an election or on a full disk (``Unavailable``).
- Another write came first, and has changed or removed the target (``Rejected``).

Any other refusal is a bug, and becomes a problem of the node.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._base.protocol.access.identities import OPERATOR
from waypost._base.protocol.native.commands import ActFor, Command, Outcome, Refused, encode_part
from waypost._server.catalog.access.permissions import needs_identity
from waypost._server.registry.writes.errors import error_of
from waypost._server.registry.writes.replica import OutcomeReceiver
from waypost.errors import Invalid, Rejected, Unavailable, WaypostError

# A node writes as the operator, which is the only identity that every catalog accepts. The protocol
# name "cluster" distinguishes the node's own writes from those of a real operator.
_AS_NODE: Final = ActFor(OPERATOR, 0, "cluster")


def _raise(_name: str, error: WaypostError) -> None:
    raise error


class OwnWrites:
    """The one way in which a node writes without a client."""

    def __init__(self, offer: Callable[[bytes, OutcomeReceiver, int, None, str], None]) -> None:
        self._offer = offer
        # Receives the name of a write that was refused unexpectedly, and the refusal.
        self.on_bug: Callable[[str, WaypostError], None] = _raise

    def offer(
        self,
        commands: list[Command],
        receiver: OutcomeReceiver,
        request_id: int = 0,
        protocol: str = "",
    ) -> None:
        """Queue a write with the node's authority, and report its outcome to ``receiver``.

        ``protocol`` names the API through which the node has learned what it writes, if any.
        """
        author = [_AS_NODE] if needs_identity(commands, is_enforced=True) else []
        write = _Write(commands, receiver, self.on_bug)
        self._offer(encode_part([*author, *commands]), write, request_id, None, protocol)


class _Write(NamedTuple):
    commands: list[Command]
    receiver: OutcomeReceiver
    on_bug: Callable[[str, WaypostError], None]

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        for command, outcome in zip(self.commands, outcomes, strict=True):
            if isinstance(outcome, Refused):
                error = error_of(outcome)
                if not isinstance(error, Rejected | Unavailable):
                    self._report(command, error)
        self.receiver.completed(request_id, revision, outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        # A log that has failed for good is already a problem of its own.
        if isinstance(error, Rejected | Invalid):
            self._report(self.commands[0], error)
        self.receiver.failed(request_id, error)

    def _report(self, command: Command, error: WaypostError) -> None:
        self.on_bug(f"write of {type(command).__name__}", error)
