"""Decide when a member that does not lead starts its next election.

Normally, the timer expires after a random delay of one to two election timeouts, and each message
from the leader restarts it. The timeout adapts to the observed pauses (see ``election_timeout``).
The timer expires sooner if the leader is known to be gone or cut off.

Slow disks need extra care. An election takes two disk writes in a row, because first the candidate
and then the voters store their promises (votes). That can take much longer than the timeout, and a
new election would then interrupt each attempt. A member therefore neither starts nor answers a
pre-vote while its own promise is slow to reach the disk. Afterward, it waits about as long again,
so that its peers can store their promises (see ``awaits_disks``).
"""

from waypost._consensus.core.entry import Nid, Ns
from waypost._consensus.core.member_state import MemberState


class ElectionTimer:
    """The time of a member's next election, and the reasons to hold that election back."""

    __slots__ = ("_peers_write_until", "_state", "at")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self._peers_write_until: Ns = 0
        """The time until which the peers are probably still writing their promises to disk."""

        # If no leader has been promised in this epoch, there is no need to wait for its heartbeat.
        election = state.settings.election
        is_new = state.journal.promised.round == 0
        wait = int(state.random() * election)
        self.at: Ns = state.now + (wait if is_new else election + wait)
        """The time at which the timer expires."""

    def reset(self) -> None:
        """Restart the timer with a random delay of one to two election timeouts."""
        state = self._state
        limit = state.election_timeout.limit
        self.at = state.now + limit + int(state.random() * limit)

    def postpone_after_pause(self) -> None:
        """Leave time to read the messages that arrived while this process was paused."""
        state = self._state
        half_timeout = state.settings.election // 2
        wait = half_timeout + int(state.random() * half_timeout)
        self.at = max(self.at, state.now + wait)

    def expire_soon(self) -> None:
        """Let the timer expire within ``Settings.stagger``, unless it is due even earlier."""
        state = self._state
        soon = state.now + int(state.random() * state.settings.stagger)
        self.at = min(self.at, soon)

    def expire_in_turn(self, ended_leader: Nid) -> None:
        """Schedule an early election, because the process of ``ended_leader`` has exited.

        To avoid split votes, the remaining members take turns in the order of their node ids.
        """
        state = self._state
        earlier_candidates = [nid for nid in state.peers if nid < state.me and nid != ended_leader]
        turn = len(earlier_candidates) + state.random() / 2
        soon = state.now + int(turn * state.settings.stagger)
        self.at = min(self.at, soon)

    # Slow disks

    @property
    def is_disk_stalled(self) -> bool:
        """True if a disk write has been in flight for at least the election timeout."""
        state = self._state
        return state.journal.waited(state.now) >= state.settings.election

    @property
    def awaits_disks(self) -> bool:
        """True while an election must wait for this member's disk, or probably for a peer's."""
        state = self._state
        return (
            self.is_disk_stalled
            or state.is_promise_write_slow
            or state.now < self._peers_write_until
        )

    def wait_for_peer_disks(self) -> None:
        """Wait as long for the peers' disks as this member has waited for its own disk."""
        state = self._state
        journal = state.journal
        # Take the shorter of two writes, because a single stall says nothing about other disks.
        self._peers_write_until = state.now + min(journal.waited(state.now), journal.last_latency)
        self.reset()
