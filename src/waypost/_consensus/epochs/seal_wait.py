"""Delay a node's move to the next epoch until an external log has delivered its last entry.

An epoch ends with a *Seal* entry. If the log is stored in an external system such as etcd, a node
learns the outcome of its writes in flight only when that system delivers the Seal. A peer may
announce the next epoch before that. The node then waits briefly for the Seal, which is safe because
it has not started the next epoch yet.
"""

from waypost._consensus.core.contract import FOREVER, Ns
from waypost._consensus.core.epoch import Epoch

SEAL_TIMEOUT: Ns = 300_000_000
"""How long to wait for the Seal after a peer has announced the next epoch.

The node cannot join the next epoch while it is waiting, so the timeout is short.
"""


class SealWait:
    """The announced epoch whose start is being delayed, and the end of the delay."""

    def __init__(self) -> None:
        self.next_epoch: Epoch | None = None
        """The epoch that a peer has announced, or None if the node is not waiting."""
        self.deadline: Ns = FOREVER
        """The time at which to stop waiting."""

    def wait(self, now: Ns, next_epoch: Epoch) -> None:
        """Start waiting. If the node is already waiting, the deadline stays the same."""
        self.next_epoch = next_epoch
        if self.deadline == FOREVER:
            self.deadline = now + SEAL_TIMEOUT

    def stop(self) -> None:
        """Stop waiting, because the node is leaving its epoch."""
        self.next_epoch = None
        self.deadline = FOREVER
