"""Repairs a member whose disk has lost data: single entries, or an unknown amount.

*Faulty* entries were durable here and are unreadable.  They are fetched from any member that has
them, and identified by their own header or by ``prev`` of the next entry (Alagappan et al.,
"Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018).  Until then they are neither
dropped nor acknowledged, and the member does not start an election.

A *suspect* disk may have lost acknowledged entries or promises.  Its member is ``recovering``, and
its answers do not count.  It asks *every* other member for the highest ballot that this one has
promised.  If the suspect member had made a promise and lost it, the candidate of that promise has
promised its own ballot.  So the member knows below which ballot it must not take part.  Then it
waits until a leader of such a ballot has brought it everything that the leader had when it was
asked, and until that is committed.  Now nothing is missing.
"""

from waypost._consensus.core.contract import FOREVER
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns, parse
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import LogHello, LogHelloAck, Repair, Repaired

_REPAIRS_AT_ONCE = 64


class DiskRepair:
    """The repair of one member's disk."""

    __slots__ = ("_answers", "_nonce", "_state", "_target", "at")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self._nonce = int(state.draw() * (1 << 52))
        self._answers: dict[Nid, Ballot] = {}
        self._target: tuple[Ballot, Index] | None = None  # what a leader had, in its ballot
        self.at: Ns = state.now if self._is_needed else FOREVER
        """When to ask next."""

    @property
    def _is_needed(self) -> bool:
        return self._state.journal.suspect or bool(self._state.log.faulty)

    @property
    def forgotten(self) -> Ballot | None:
        """The highest ballot that any member has promised, once all have answered."""
        if len(self._answers) < len(self._state.peers):
            return None
        return max(self._answers.values(), default=self._state.journal.promised)

    def tick(self) -> None:
        """Ask for what is missing."""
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
            # The last ones, because an unreadable entry is identified by the one after it, and the
            # first one, because a leader continues from there.
            faulty = state.log.faulty
            indexes = (faulty[0], *faulty[1:][-_REPAIRS_AT_ONCE:])
            for nid in state.peers:
                state.send(nid, Repair(promised, indexes))

    def on_hello_ack(self, src: Nid, message: LogHelloAck) -> None:
        """Note what a member has promised."""
        if message.nonce != self._nonce or not self._state.journal.suspect:
            return
        self._answers[src] = max(message.ballot, self._answers.get(src, message.ballot))
        if message.leads and (self._target is None or message.ballot > self._target[0]):
            self._target = (message.ballot, message.last)

    def has_caught_up(self, follower: Follower) -> bool:
        """Whether this disk has everything that it may ever have acknowledged."""
        state, target = self._state, self._target
        if target is None or self.forgotten is None or state.log.faulty or state.repaired_from:
            return False
        ballot, last = target
        return (
            follower.ballot == ballot
            and follower.is_synchronised
            and min(follower.match, state.commit) >= last
        )

    def on_repair(self, src: Nid, message: Repair) -> None:
        """Send the requested entries that are readable here."""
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
        """Restore the entries that are provably the lost ones."""
        state = self._state
        is_healed = False
        for entry in reversed([parse(frame) for frame in message.frames]):
            if state.log.repair(entry):
                state.repaired(entry.index)
                is_healed = True
        if is_healed:
            state.write_repairs()
            self.at = state.now  # ask for the next ones
