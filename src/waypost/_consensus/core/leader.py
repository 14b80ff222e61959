"""A leader: it replicates its log, counts acks, confirms reads, and steps down if it must.

This is the same for Raft and Multi-Paxos.  They differ in two numbers given at the start: ``base``,
the end of the log that the leader took over (Paxos), and ``counts_from``, the lowest index that may
be committed by counting acks (Raft, section 5.4.2: only entries of the leader's own term).

A ``Leader`` exists for one ballot, so nothing from an earlier leadership can count.  Every member,
including the leader itself, counts only with what its disk has.
"""

from waypost._consensus.core.contract import Token
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import Ack, Append, Handoff, LogHello, LogHelloAck, ReadAt
from waypost._consensus.core.progress import Progress
from waypost._consensus.core.quorum import reached
from waypost._consensus.core.reads import ReadRounds

_PROBE_BYTES_MAX = 16 << 10
"""A probe contains the next entries if they are small, because it usually succeeds at once."""
_SNAPSHOT_TIMEOUT = 4
"""How long the receiver of a snapshot has, in T, to report that it uses it."""


class Leader:
    """One leadership."""

    __slots__ = (
        "_base",
        "_confirmed_when",
        "_counts_from",
        "_handed_over",
        "_peers",
        "_rounds",
        "_state",
        "_was_connected",
        "ballot",
        "barrier",
        "next_heartbeat",
        "retry_space",
        "target",
        "target_until",
    )

    def __init__(
        self, state: MemberState, ballot: Ballot, *, barrier: Index, base: Index, counts_from: Index
    ) -> None:
        now = state.now
        self._state = state
        self._confirmed_when = now
        self.ballot = ballot
        self.barrier = barrier
        """Reads must include at least this: what earlier leaders may have committed."""
        self._base = base
        self._counts_from = counts_from
        self._peers = {nid: Progress(nid, base + 1, now) for nid in state.peers}
        self._rounds = ReadRounds()
        self.next_heartbeat: Ns = now + state.settings.heartbeat
        self.target: Nid = 0
        """The next leader during a handover; 0 if there is none."""
        self.target_until: Ns = 0
        self._handed_over = False
        self._was_connected = True  # at the time of the last appends
        self.retry_space: Ns = 0
        """When to try again to hand over because the disk is full."""
        self._begin_round()

    # Progress of the peers

    @property
    def matches(self) -> tuple[tuple[Nid, Index], ...]:
        """The index up to which each peer has the log durably."""
        return tuple((peer.nid, peer.match) for peer in self._peers.values())

    @property
    def heard(self) -> Ns:
        """When a majority had last acknowledged this leadership."""
        state = self._state
        times = [peer.heard for peer in self._peers.values()]
        return reached([state.now, *times], state.quorum)

    @property
    def is_connected(self) -> bool:
        """Whether a majority was heard from recently."""
        return self._state.now - self.heard < self._state.election_timeout.limit

    @property
    def committed(self) -> Index:
        """The index that a majority has durably, or 0 if that does not commit anything."""
        state = self._state
        matches = [peer.match for peer in self._peers.values()]
        # The leader's own log counts once it is on disk that the log was accepted in this ballot.
        matches.append(state.durable if state.journal.hard_is_durable else 0)
        index = reached(matches, state.quorum)
        return index if index >= self._counts_from else 0

    def on_ack(self, src: Nid, ack: Ack) -> bool:
        """Handle an ack of this very ballot; returns whether the peer's disk has more now."""
        peer = self._peers[src]
        match = peer.match
        peer.echo = ack.sent
        if ack.round:
            peer.heard = self._state.now
            if ack.round > peer.acked_round:
                peer.acked_round = ack.round
                if ack.round > self._rounds.confirmed:
                    self._confirm()
        if peer.snapshot:
            if max(ack.match, ack.held) < self._state.log.base:
                return False
            peer.probe(ack.held + 1)
        if ack.ok:
            peer.matched(ack.match, ack.held)
            return peer.match > match
        peer.match = max(peer.match, ack.match)
        # "The leader can decrement nextIndex to bypass all of the conflicting entries in that
        # term" (Raft, section 5.3); it always goes back by one at least.
        meeting = self._state.log.hint(ack.hint, ack.hint_ballot)
        refused = peer.next
        peer.probe(min(refused - 1, meeting + 1))
        # It refuses although it has acknowledged these entries: it is repairing its disk.
        peer.is_paused = peer.next >= refused
        return peer.match > match

    def forget(self, src: Nid, hello: LogHello) -> None:
        """A peer's disk may have lost data: tell the peer what it must catch up with."""
        self._peers[src].forget()
        last = self._state.log.last
        self._state.send(src, LogHelloAck(self.ballot, hello.nonce, leads=True, last=last))

    def resend_from(self, src: Nid, index: Index) -> None:
        """Send to a peer from ``index`` on again, because it has lost that entry."""
        peer = self._peers[src]
        index = min(index, self._state.log.last + 1)
        peer.match = min(peer.match, index - 1)
        if not peer.snapshot:
            peer.probe(index)

    # Timers

    def tick(self) -> bool:
        """Send heartbeats if they are due.  Returns False if this leadership must end."""
        state, now = self._state, self._state.now
        election = state.settings.election
        if now < self.next_heartbeat:
            return True
        self.next_heartbeat = now + state.settings.heartbeat
        for peer in self._peers.values():
            peer.is_paused = False
            if peer.snapshot and 0 < peer.resume <= now:
                peer.probe(peer.next)
        self._begin_round()
        if now - self.heard > state.election_timeout.limit * 3 // 2:  # CheckQuorum
            return False
        self._handed_over = False  # the ``Handoff`` may have been lost
        if now >= self.target_until:
            self.target = 0
        # A leader that cannot write cannot lead, even if its heartbeats arrive
        # (hashicorp/raft#503). It hands over first, and then steps down.
        stalled = now - (now if state.journal.oldest is None else state.journal.oldest)
        if stalled > 2 * election:
            if stalled > 5 * election // 2:
                return False
            self._hand_over_to_anyone()
        elif not state.has_space and now >= self.retry_space:
            self.retry_space = now + 20 * election
            self._hand_over_to_anyone()
        return True

    def resume(self) -> None:
        """The process was paused: give the majority half a T to confirm that it still follows."""
        state = self._state
        grace = state.now - state.settings.election
        for peer in self._peers.values():
            peer.heard = max(peer.heard, grace)
        self.next_heartbeat = state.now

    # Handover

    def transfer(self, to: Nid) -> None:
        """Let ``to`` catch up, then ask it to start an election (Raft thesis, section 3.10)."""
        state = self._state
        self.target, self._handed_over = to, False
        self.target_until = state.now + state.settings.election
        self._peers[to].is_due = True

    def _hand_over_to_anyone(self) -> None:
        if self._peers and not self.target:
            best = max(self._peers.values(), key=lambda peer: (peer.match, peer.heard, peer.nid))
            self.transfer(best.nid)

    # Reads

    def read(self, requester: Nid, token: Token) -> None:
        """Confirm a read with the next round.  ``requester`` is 0 for a read of this node."""
        state = self._state
        if state.sealed or len(self._rounds) >= state.settings.reads_max:
            self._answer(requester, token, ok=False)
        else:
            self._rounds.read(requester, token, state.commit)

    def serve(self) -> None:
        """Answer the reads that are confirmed."""
        if self._state.sealed:
            self.fail_reads()
            return
        for requester, token, index in self._rounds.take(self.barrier, self._state.commit):
            self._answer(requester, token, ok=True, index=index)

    def fail_reads(self) -> None:
        """Fail all reads, because nothing can be confirmed any more."""
        for requester, token in self._rounds.give_up():
            self._answer(requester, token, ok=False)

    def _answer(self, requester: Nid, token: int, *, ok: bool, index: Index = 0) -> None:
        state = self._state
        if requester:
            state.send(requester, ReadAt(self.ballot, token, ok, index))
        elif ok:
            state.reads.append((token, index))
        else:
            state.reads_failed.append(token)

    def _begin_round(self) -> None:
        self._rounds.begin(self._state.now, self._state.commit)
        for peer in self._peers.values():
            peer.is_due = True
        self._confirm()

    def _confirm(self) -> None:
        state, rounds = self._state, self._rounds
        acked = [peer.acked_round for peer in self._peers.values()]
        acked.append(rounds.newest)
        round_ = reached(acked, state.quorum)
        if round_ > rounds.confirmed:
            rounds.confirm(round_)
            state.election_timeout.note_pause(state.now - self._confirmed_when, state.now)
            self._confirmed_when = state.now
            if state.commit >= self.barrier:
                commit = max(rounds.confirmed_commit, self.barrier)
                state.freshness.offer(rounds.confirmed_at, commit)

    # Replication

    def flush(self) -> None:
        """Send each peer what it lacks: entries, the commit index, a heartbeat."""
        if self._rounds.is_wanted and self._rounds.is_idle:
            self._begin_round()
            self.serve()
        state = self._state
        last = state.log.last
        self._was_connected = self.is_connected
        for peer in self._peers.values():
            if not peer.snapshot and peer.next <= last and not peer.is_paused:
                self._stream(peer, last)
            # A peer that has no other message under way learns about a commit at once.
            if peer.is_due or (
                peer.sent_commit < state.commit and not peer.window and not peer.is_probing
            ):
                self._append(peer, ())
            if peer.nid == self.target and not self._handed_over and peer.match >= last:
                self._handed_over = True
                state.send(peer.nid, Handoff(self.ballot))

    def _stream(self, peer: Progress, last: Index) -> None:
        state = self._state
        settings = state.settings
        if peer.next <= state.log.base:
            # The entries before its next one are compacted, so appends cannot help it.
            peer.await_snapshot(state.snap.index)
            state.send_snapshot.append((peer.nid, state.snap.index))
            return
        bytes_max = _PROBE_BYTES_MAX if peer.is_probing else settings.append_bytes_max
        while peer.next <= last and (not peer.window or peer.window_bytes < settings.window_bytes):
            frames, size = state.log.frames(peer.next, bytes_max)
            if peer.is_probing:
                self._append(peer, frames if size <= bytes_max else ())
                peer.is_paused = True
                return
            end = peer.next + len(frames) - 1
            self._append(peer, frames)
            peer.sent(end, size)

    def _append(self, peer: Progress, frames: tuple[bytes, ...]) -> None:
        state, rounds = self._state, self._rounds
        log = state.log
        prev = max(peer.next - 1, log.base)
        knows_time = rounds.confirmed > 0 and state.commit >= self.barrier
        peer.is_due = False
        peer.sent_commit = state.commit
        state.outbox.append(
            (
                peer.nid,
                Append(
                    self.ballot,
                    prev,
                    log.ballot_at(prev),
                    frames,
                    state.commit,
                    rounds.newest,
                    self._base,
                    self._was_connected,
                    state.now - rounds.confirmed_at if knows_time else 0,
                    peer.echo if knows_time else 0,
                ),
            )
        )

    def snapshot_sent(self, to: Nid, index: Index, *, ok: bool) -> None:
        """Set the time for another attempt, in case the peer does not report the snapshot."""

        state = self._state
        peer = self._peers.get(to)
        if peer is not None and peer.snapshot == index:
            elections = _SNAPSHOT_TIMEOUT if ok else 1
            peer.resume = state.now + elections * state.settings.election
