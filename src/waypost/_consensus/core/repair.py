"""Recover a member whose disk has lost individual entries or an unknown amount of data.

Faulty entries were once durable but are now unreadable. They are fetched from any member that has
them, and verified against their own header or the ``prev`` field of the next entry (Alagappan et
al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018). Until then, they are neither
dropped nor acknowledged, and the member does not start elections.

If ``HardState.suspect`` is set, the disk may have lost acknowledged entries or promises (votes).
The member then does not count toward a quorum until it has taken these steps:

1. It asks every other member for its highest promised ballot, in a ``LogHello`` message. A
   candidate always promises its own ballot, so the maximum covers any promise that was lost.
2. It waits until a leader of at least that ballot has replicated and committed every entry that
   the leader had at the time of the request. At that point, no data is missing.
"""

from waypost._consensus.core.contract import FOREVER
from waypost._consensus.core.entry import Ballot, Nid, Ns, parse
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import LogHello, LogHelloAck, Repair, Repaired

# The maximum number of entries to repair per request. The limit keeps the messages small.
_REPAIRS_AT_ONCE = 64


class DiskRepair:
    def __init__(self, state: MemberState) -> None:
        self._state = state

        # A random number that peers repeat, so that responses to an earlier repair are ignored.
        self._nonce = int(state.random() * (1 << 52))

        # The highest promised ballot that each peer reported.
        self._responses: dict[Nid, Ballot] = {}

        # The response of the newest leader. This node must catch up to its `last` index.
        self._leader_ack: LogHelloAck | None = None

        # The time at which to send the next repair requests.
        self.at: Ns = state.now if self._is_needed else FOREVER

    @property
    def _is_needed(self) -> bool:
        return self._state.journal.suspect or bool(self._state.log.faulty)

    @property
    def highest_promise(self) -> Ballot | None:
        """The highest ballot promised by any member, or None until all peers have responded."""
        if len(self._responses) < len(self._state.peers):
            return None
        return max(self._responses.values(), default=self._state.journal.promised)

    def tick(self) -> None:
        """Request the peers' ballots and copies of damaged entries, if a retry is due."""
        state = self._state
        if not self._is_needed:
            self.at = FOREVER
        if state.now < self.at:
            return

        self.at = state.now + state.settings.election
        promised = state.journal.promised
        if state.journal.suspect:
            for nid in state.peers:
                state.send(nid, LogHello(promised, self._nonce))

        if state.log.faulty:
            # An entry with an unreadable header can only be verified against the checksum in the
            # next entry, so entries are repaired from last to first. Request the last damaged
            # entries. Also include the first damaged index, so that the leader can resend its log
            # from there.
            first, *later = state.log.faulty
            indexes = (first, *later[-_REPAIRS_AT_ONCE:])
            for nid in state.peers:
                state.send(nid, Repair(promised, indexes))

    def on_hello_ack(self, src: Nid, message: LogHelloAck) -> None:
        if message.nonce != self._nonce or not self._state.journal.suspect:
            return
        self._responses[src] = max(message.ballot, self._responses.get(src, message.ballot))
        is_newest = self._leader_ack is None or message.ballot > self._leader_ack.ballot
        if message.leads and is_newest:
            self._leader_ack = message

    def has_caught_up(self, follower: Follower) -> bool:
        """Return True if this node has recovered every entry that it may have acknowledged."""
        state = self._state
        leader_ack = self._leader_ack
        if leader_ack is None or self.highest_promise is None:
            return False  # No leader has responded yet, or some peer has not.
        if state.log.faulty or state.has_unwritten_repairs:
            return False  # Some entries are still damaged, or are repaired only in memory.

        return (
            follower.ballot == leader_ack.ballot
            and follower.is_synchronised
            and min(follower.match, state.commit) >= leader_ack.last
        )

    def on_repair(self, src: Nid, message: Repair) -> None:
        """Respond to a repair request with the requested entries that are intact on this node."""
        state = self._state
        log = state.log
        frames: list[bytes] = []
        size = 0
        for index in message.indexes:
            if log.base < index <= log.last and index not in log.faulty:
                frame = log.at(index).frame
                size += len(frame)
                if frames and size > state.settings.append_bytes_max:
                    break
                frames.append(frame)

        if frames:
            state.send(src, Repaired(state.journal.promised, tuple(frames)))

    def on_repaired(self, message: Repaired) -> None:
        """Replace damaged entries with the copies from a peer, after verifying each copy."""
        state = self._state
        is_healed = False
        entries = [parse(frame) for frame in message.frames]
        # Go from last to first, because an entry may need the checksum in the next one.
        for entry in reversed(entries):
            if state.log.repair(entry):
                state.note_repaired(entry.index)
                is_healed = True

        if is_healed:
            state.write_repairs()
            self.at = state.now  # Request the remaining damaged entries immediately.
