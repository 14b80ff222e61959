"""Keeps every token that a driver or another node waits for, so that each gets exactly one answer.

A core answers the tokens that it was given.  When its epoch ends, the remaining ones are answered
here or move to the next epoch.  Batches that arrive while a Seal is under way are held back: they
are not in the log of this epoch, and are not refused either.
"""

from waypost._consensus.core.contract import Core, Done, Index, Nid, Ns, Token
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import IndexAt

HELD_BYTES_MAX = 16 << 20
OPENING_ENTRY: Token = -1
"""The token of the empty first entry of an epoch.  Its commit releases everything before it."""
_FIRST_REMOTE: Token = 1 << 62
"""Tokens from here on are reads for other nodes, which have no core."""


class Tokens:
    """The tokens without an answer at one node."""

    def __init__(self, me: Nid, lineage: int, outbox: Outbox) -> None:
        self._me = me
        self._lineage = lineage
        self._outbox = outbox
        self._proposed: dict[Token, None] = {}
        self._reading: dict[Token, None] = {}
        self._confirmed: list[tuple[Token, Index]] = []  # at indexes that are not applied yet
        self._remote: dict[Token, tuple[Nid, int]] = {}
        self._last_remote = _FIRST_REMOTE
        self._seal: Token | None = None
        self._held: list[tuple[bytes, Token]] = []
        self._held_bytes = 0

    @property
    def is_sealing(self) -> bool:
        """Whether this node has proposed a Seal that is not committed yet."""
        return self._seal is not None

    @property
    def has_confirmed(self) -> bool:
        """Whether confirmed reads wait until their index is handed out."""
        return bool(self._confirmed)

    def append(self, core: Core | None, now: Ns, payload: bytes, token: Token, hint: Nid) -> None:
        """Propose a batch, hold it back, or refuse it."""
        if core is None:
            self._outbox.done.append(Done(token, "refused", 0, hint))
        elif self._seal is None:
            self._proposed[token] = None
            core.propose(now, payload, token)
        elif self._held_bytes + len(payload) > HELD_BYTES_MAX:
            self._outbox.done.append(Done(token, "refused", 0, self._me))
        else:
            self._held.append((payload, token))
            self._held_bytes += len(payload)

    def seal(self, core: Core, now: Ns, payload: bytes, token: Token) -> None:
        """Propose the Seal.  From now on, batches are held back."""
        self._seal = token
        self._proposed[token] = None
        core.seal(now, payload, token)

    def read(self, core: Core, now: Ns, token: Token) -> None:
        """Have the core confirm a read."""
        self._reading[token] = None
        core.read(now, token)

    def read_for(self, core: Core | None, now: Ns, nid: Nid, number: int) -> None:
        """Have the core confirm a read for a node that has none."""
        if core is None or core.status.role != "leader":
            self._outbox.send(nid, IndexAt(self._lineage, number, 0))
            return
        self._last_remote = token = self._last_remote + 1
        self._remote[token] = (nid, number)
        self.read(core, now, token)

    # Answers

    def take_answers(self, core: Core, now: Ns, done: tuple[Done, ...]) -> tuple[Done, ...]:
        """Return the answers that the driver must pass on."""
        if len(done) == 1 and done[0].token != OPENING_ENTRY and self._seal is None:
            del self._proposed[done[0].token]
            return done
        ours: list[Done] = []
        is_lost = False
        for each in done:
            if each.token != OPENING_ENTRY:
                del self._proposed[each.token]
                is_lost = is_lost or (each.token == self._seal and each.what != "committed")
                ours.append(each)
        if is_lost:
            self._release_held(core, now, 0)
        return tuple(ours)

    def confirmed(self, reads: tuple[tuple[Token, Index], ...]) -> None:
        """Note the reads that a core has confirmed."""
        for token, index in reads:
            del self._reading[token]
            if token in self._remote:
                nid, number = self._remote.pop(token)
                self._outbox.send(nid, IndexAt(self._lineage, number, index))
            else:
                self._confirmed.append((token, index))

    def confirmed_by_leader(self, token: Token, index: Index) -> None:
        """Note a read of this node that the leader has confirmed."""
        self._confirmed.append((token, index))

    def failed(self, reads: tuple[Token, ...]) -> tuple[Token, ...]:
        """Return the driver's reads among those that a core gave up, and refuse the others."""
        ours: list[Token] = []
        for token in reads:
            del self._reading[token]
            if token in self._remote:
                nid, number = self._remote.pop(token)
                self._outbox.send(nid, IndexAt(self._lineage, number, 0))
            else:
                ours.append(token)
        return tuple(ours)

    def take_reads(self, handed: Index) -> tuple[tuple[Token, Index], ...]:
        """Return the reads whose index has been handed out."""
        if not self._confirmed:
            return ()
        reads = tuple([read for read in self._confirmed if read[1] <= handed])
        if reads:
            self._confirmed = [read for read in self._confirmed if read[1] > handed]
        return reads

    # From one epoch to the next

    def enter_epoch(self, core: Core | None, now: Ns, hint: Nid) -> None:
        """Move to the next epoch.  ``core`` is None if this node has no core in it yet."""
        self._outbox.done += [Done(token, "unknown") for token in self._proposed]
        self._proposed.clear()
        if core is None:
            self._outbox.reads_failed += self.failed(tuple(self._reading))
        else:
            for token in self._reading:
                core.read(now, token)
        self._release_held(core, now, hint)

    def _release_held(self, core: Core | None, now: Ns, hint: Nid) -> None:
        """Propose or refuse the batches that were held back for a Seal."""
        held, self._held = self._held, []
        self._held_bytes = 0
        self._seal = None
        for payload, token in held:
            self.append(core, now, payload, token, hint)
