"""Transfer leadership to another member, on request or because the leader's disk has a problem.

The leader chooses a *target* and rejects new proposals, so that the target can catch up. Once the
target has the whole log, a ``Handoff`` message tells it to start an election immediately. The
leader abandons a transfer that has not succeeded within the election timeout.

See Ongaro's Raft thesis, section 3.10.
"""

from waypost._consensus.core.entry import Ballot, Nid, Ns
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import Handoff
from waypost._consensus.core.progress import Progress

_FULL_DISK_RETRY = 20
"""How often a leader with a full disk tries to hand over, as a multiple of the election timeout.

Proposals are rejected during each attempt, so attempts are rare.
"""
_FASTER_DISK = 4
"""How many times faster a peer's disk must be before it takes over from a slow leader.

On equal disks, one write can take three times as long as another, because it may wait for the
previous sync and start a new log segment.
"""


class LeadershipTransfer:
    """Starts and tracks the attempts of one leader to hand over its role."""

    __slots__ = (
        "_abandon_at",
        "_ballot",
        "_full_disk_retry_at",
        "_has_sent_handoff",
        "_peers",
        "_state",
        "target",
    )

    def __init__(self, state: MemberState, ballot: Ballot, peers: dict[Nid, Progress]) -> None:
        self._state = state
        self._ballot = ballot
        self._peers = peers
        self.target: Nid = 0
        """The target of the current transfer, or 0 if no transfer is in progress."""
        self._abandon_at: Ns = 0
        self._has_sent_handoff = False  # True if a Handoff was sent since the last heartbeat.
        self._full_disk_retry_at: Ns = 0
        """The earliest time at which a leader with a full disk starts another transfer."""

    def start(self, to: Nid) -> None:
        """Start transferring leadership to node ``to``."""
        state = self._state
        self.target = to
        self._has_sent_handoff = False
        self._abandon_at = state.now + state.settings.election
        self._peers[to].is_due = True  # Send the target an append without waiting for a heartbeat.

    def hand_off_if_ready(self, target: Progress) -> None:
        """Ask the target to start its election, if it has stored the whole log."""
        if not self._has_sent_handoff and target.match >= self._state.log.last:
            self._has_sent_handoff = True
            self._state.send(target.nid, Handoff(self._ballot))

    def on_heartbeat(self) -> None:
        """Allow the ``Handoff`` to be repeated in case it was lost, and end an overdue transfer."""
        self._has_sent_handoff = False
        if self._state.now >= self._abandon_at:
            self.target = 0

    # Problems with the leader's disk

    def check_disk(self) -> bool:
        """Start a transfer if the disk is stalled or full. Return False to step down instead.

        A leader whose disk is stalled can still send heartbeats, so the followers would never
        replace it (see hashicorp/raft#503). It tries to transfer leadership first, and steps down
        if the stall continues. If no peer has a faster disk, a new leader would not help.
        """
        state = self._state
        election = state.settings.election
        stalled = state.journal.waited(state.now)
        successor = None
        if stalled > 2 * election:
            successor = self._peer_with_faster_disk(stalled)

        if successor is not None:
            # A transfer starts once the stall exceeds both two election timeouts and a multiple of
            # the successor's latency. It then has half an election timeout to succeed.
            tolerated_stall = max(2 * election, _FASTER_DISK * successor.disk_latency)
            if stalled > tolerated_stall + election // 2:
                return False
            if not self.target:
                self.start(successor.nid)
        elif not state.has_space and state.now >= self._full_disk_retry_at:
            self._full_disk_retry_at = state.now + _FULL_DISK_RETRY * election
            self._hand_over_to_anyone()
        return True

    def reset_full_disk_retry(self) -> None:
        """Let the next transfer that a full disk causes start without delay."""
        self._full_disk_retry_at = 0

    def _peer_with_faster_disk(self, stalled: Ns) -> Progress | None:
        """Return the best reachable peer whose disk is much faster than the local disk, if any."""
        state = self._state
        # A peer's latency may be out of date until the peer has stored the same entries.
        needed = min(state.log.last, state.journal.durable + 1)
        faster: list[Progress] = []
        for peer in self._peers.values():
            is_faster = _FASTER_DISK * peer.disk_latency < stalled
            is_reachable = state.now - peer.last_contact < state.election_timeout.limit
            if peer.match >= needed and is_faster and is_reachable:
                faster.append(peer)
        return max(
            faster, key=lambda peer: (peer.match, -peer.disk_latency, peer.nid), default=None
        )

    def _hand_over_to_anyone(self) -> None:
        """Transfer leadership to the peer with the most entries, unless a transfer is running."""
        if self._peers and not self.target:
            best = max(
                self._peers.values(), key=lambda peer: (peer.match, peer.last_contact, peer.nid)
            )
            self.start(best.nid)
