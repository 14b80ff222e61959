"""The leader role: log replication, commitment, read confirmation, handing over and stepping down.

The leader keeps a ``Progress`` for each peer. ``flush`` sends each peer the entries that it lacks,
``on_ack`` records the peer's response, and ``committed`` derives the commit index from those
responses. Only durable entries count toward a quorum, even on the leader itself.

A quorum's acknowledgment confirms a round. It proves that this node was still the leader, so it may
serve the reads that arrived before the round began.

A confirmed round also shows that the leader's data was up to date when the round began. The leader
records that time in ``state.freshness``, and passes it on in each append, so that every member can
tell how stale its data may be. The members share no clock, so an append states the ``age`` of the
round, and returns the timestamp of the follower's latest ack (``echo``) as a point of reference.

Raft and Multi-Paxos share this code. A new ``Leader`` is created for each ballot, so no state
carries over from an earlier leadership.
"""

from collections import deque

from waypost._consensus.core.contract import FOREVER, RequestId
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.member_state import MemberState, reached
from waypost._consensus.core.messages import Ack, Append, Handoff, LogHello, LogHelloAck, ReadAt
from waypost._consensus.core.reads import ReadRounds

# How often a leader with a full disk tries to hand over, as a multiple of the election timeout.
# Proposals are rejected during each attempt, so attempts are rare.
_FULL_DISK_RETRY = 20

# How many times faster a peer's disk must be before it takes over from a slow leader. On equal
# disks, one write can take three times as long as another, because it may wait for the previous
# sync and start a new log segment.
_FASTER_DISK = 4

# The maximum total size of the entries in a probe. A probe is an `Append` message that tests
# whether a follower's log matches the leader's log. Probes usually succeed, so including entries
# saves a round trip. The limit is small so that a rejected probe wastes little bandwidth.
_PROBE_BYTES_MAX = 16 << 10

# How long to wait for a peer to acknowledge a snapshot, as a multiple of the election timeout. The
# peer needs time to install it, and resending it is expensive, so the wait is long.
_SNAPSHOT_TIMEOUT = 4


class Progress:
    """The leader's view of one peer's replication progress.

    There are three states, as in the ``tracker`` package of etcd-io/raft. While probing, the leader
    sends one append at a time until it finds the last common entry. While streaming, it pipelines
    appends up to the window size. While ``snapshot_index`` is nonzero, it waits for an out-of-band
    snapshot transfer. Otherwise, ``is_probing`` selects between the first two states.

    ``match < next`` always holds. ``match`` never decreases unless the peer reports data loss.
    """

    __slots__ = (
        "acked_round",
        "disk_latency",
        "echo",
        "is_due",
        "is_paused",
        "is_probing",
        "last_contact",
        "match",
        "next",
        "nid",
        "sent_commit",
        "snapshot_deadline",
        "snapshot_index",
        "window",
        "window_bytes",
    )

    def __init__(self, nid: Nid, next_: Index, now: Ns) -> None:
        self.nid = nid

        # The index up to which the peer's log is durable and matches the leader's log.
        self.match: Index = 0

        self.next: Index = next_  # The index of the next entry to send.
        self.is_probing = True

        # True while the leader is waiting for the peer to respond before it sends more entries. The
        # next heartbeat resets this flag.
        self.is_paused = False

        self.is_due = True  # True if an append must be sent even when there are no new entries.

        # The index of the snapshot being sent, or 0 if no transfer is in progress.
        self.snapshot_index: Index = 0

        # When to resume replication if the peer never acknowledges the snapshot. It is `FOREVER`
        # while the snapshot is still being sent.
        self.snapshot_deadline: Ns = FOREVER

        # Each item describes an unacknowledged append as (last index, size in bytes).
        self.window: deque[tuple[Index, int]] = deque()
        self.window_bytes = 0
        self.sent_commit: Index = 0
        self.acked_round = 0
        self.last_contact: Ns = now

        # The peer's timestamp in its latest ack, which the next append sends back to it.
        self.echo: Ns = 0

        # How long a write takes on the peer's disk, according to its latest ack.
        self.disk_latency: Ns = 0

    def probe(self, next_: Index) -> None:
        """Start searching backward from ``next_`` for the last entry that both logs share."""
        self.next = max(next_, self.match + 1)
        self.is_probing = True
        self.is_paused = False
        self.snapshot_index = 0
        self._empty_window()

    def await_snapshot(self, index: Index) -> None:
        """Pause replication to the peer until it has installed the snapshot at ``index``."""
        self.snapshot_index = index
        self.snapshot_deadline = FOREVER
        self._empty_window()

    def _empty_window(self) -> None:
        self.window.clear()
        self.window_bytes = 0

    def sent(self, last: Index, size: int) -> None:
        self.next = last + 1
        self.window.append((last, size))
        self.window_bytes += size

    def matched(self, match: Index, held: Index) -> None:
        """Record that the peer has received entries up to ``held`` and synced up to ``match``."""
        self.match = max(self.match, match)
        window = self.window
        while window:
            last, size = window[0]
            if last > held:
                break
            window.popleft()
            self.window_bytes -= size

        if self.is_probing:
            # The last common entry has been found, so start streaming.
            self.is_probing = False
            self.is_paused = False
            self.next = max(match, held) + 1
        elif match >= self.next:
            self.next = match + 1

    def forget(self) -> None:
        """Reset the progress, because the peer may have lost acknowledged entries."""
        self.match = 0
        self.acked_round = 0
        self.probe(self.next)


class LeadershipTransfer:
    """Hands over the leader's role, on request or because the leader's disk has a problem.

    The leader chooses a member as its target and rejects new proposals, so that the target can
    catch up. Once the target has the whole log, a ``Handoff`` message tells it to start an election
    immediately. The leader abandons a transfer that has not succeeded within the election timeout.
    See Ongaro's Raft thesis, section 3.10.
    """

    def __init__(self, state: MemberState, ballot: Ballot, peers: dict[Nid, Progress]) -> None:
        self._state = state
        self._ballot = ballot
        self._peers = peers

        # The target of the current transfer, or 0 if no transfer is in progress.
        self.target: Nid = 0

        self._abandon_at: Ns = 0
        self._has_sent_handoff = False  # True if a Handoff was sent since the last heartbeat.

        # The earliest time at which a leader with a full disk starts another transfer.
        self._full_disk_retry_at: Ns = 0

    def start(self, to: Nid) -> None:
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


class Leader:
    __slots__ = (
        "_confirmed_when",
        "_counts_from",
        "_inherited_last",
        "_peers",
        "_position",
        "_rest_round",
        "_rounds",
        "_state",
        "_was_connected",
        "ballot",
        "next_heartbeat",
        "read_barrier",
        "transfer",
    )

    def __init__(
        self,
        state: MemberState,
        ballot: Ballot,
        *,
        inherited_last: Index,
        read_barrier: Index,
        counts_from: Index,
    ) -> None:
        now = state.now
        self._state = state
        self.ballot = ballot

        self._inherited_last = inherited_last  # The log's last index when this node became leader.

        # The index that must be committed before this leader may serve a read. Every entry that an
        # earlier leader may have committed is at or below it.
        self.read_barrier = read_barrier

        # The lowest index that may be committed by counting acks. Raft (section 5.4.2) allows this
        # only for entries of the leader's own term.
        self._counts_from = counts_from

        self._peers = {nid: Progress(nid, inherited_last + 1, now) for nid in state.peers}
        self.transfer = LeadershipTransfer(state, ballot, self._peers)
        self._rounds = ReadRounds()
        self._confirmed_when = now  # The time at which the last round was confirmed.
        self.next_heartbeat: Ns = now + state.settings.heartbeat
        self._was_connected = True  # The value of is_connected at the last flush.
        self._position = (0, 0)  # The last index and the round, as of the last heartbeat.
        self._rest_round = -1  # The latest round that began during a rest.

        self._begin_round()

    # Peer progress

    @property
    def matches(self) -> tuple[tuple[Nid, Index], ...]:
        return tuple((peer.nid, peer.match) for peer in self._peers.values())

    @property
    def last_contact(self) -> Ns:
        """The last time at which a quorum acknowledged this leader."""
        state = self._state
        times = [peer.last_contact for peer in self._peers.values()]
        return reached([state.now, *times], state.quorum)

    @property
    def is_connected(self) -> bool:
        """True if a quorum has responded within the election timeout."""
        return self._silence_since(self.last_contact) < self._state.election_timeout.limit

    def _silence_since(self, contact: Ns) -> Ns:
        """Return how long the quorum has been silent, less a rest in which it was asked nothing."""
        state = self._state
        has_rested = self._rounds.confirmed <= self._rest_round
        return state.now - contact - (state.settings.rest if has_rested else 0)

    @property
    def committed(self) -> Index:
        """The highest index stored on a quorum, or 0 if that index is below ``counts_from``."""
        state = self._state
        matches = [peer.match for peer in self._peers.values()]
        # The leader counts its own log toward the quorum only after its hard state is on disk.
        # Before that, a crash could make the leader forget that it accepted these entries.
        matches.append(state.durable if state.journal.hard_state_is_durable else 0)
        index = reached(matches, state.quorum)
        return index if index >= self._counts_from else 0

    def on_ack(self, src: Nid, ack: Ack) -> bool:
        """Handle an ack for the current ballot. Return True if the peer's match index advanced.

        The peer's log matches the leader's log up to ``ack.held`` in memory, and up to
        ``ack.match`` on disk.
        """
        peer = self._peers[src]
        previous_match = peer.match
        peer.echo = ack.sent  # The peer's timestamp, which the next append returns.
        peer.disk_latency = ack.disk

        # An ack counts as contact if it acknowledges a round, or if the peer is still writing its
        # promise to disk. A peer that is recovering lost data reports neither.
        if ack.round or ack.promising:
            peer.last_contact = self._state.now
            if ack.round > peer.acked_round:
                peer.acked_round = ack.round
                if ack.round > self._rounds.confirmed:
                    self._confirm()

        if peer.snapshot_index:
            # Keep waiting for the snapshot while the peer still needs compacted entries.
            if max(ack.match, ack.held) < self._state.log.base:
                return False
            peer.probe(ack.held + 1)

        if ack.ok:
            peer.matched(ack.match, ack.held)
        else:
            self._probe_earlier(peer, ack)
        return peer.match > previous_match

    def _probe_earlier(self, peer: Progress, rejection: Ack) -> None:
        """Continue the search for a common entry, after a peer has rejected an append."""
        peer.match = max(peer.match, rejection.match)

        # Use the peer's hint to skip all conflicting entries in one step (Raft, section 5.3), and
        # always move back by at least one entry.
        possible_match = self._state.log.hint(rejection.hint, rejection.hint_ballot)
        refused_next = peer.next
        peer.probe(min(refused_next - 1, possible_match + 1))

        # If ``peer.next`` did not decrease, the peer has rejected entries that it acknowledged
        # earlier. This happens while a peer recovers lost entries. Wait for the next heartbeat
        # instead of retrying in a tight loop.
        peer.is_paused = peer.next >= refused_next

    def on_hello(self, src: Nid, hello: LogHello) -> None:
        """Reply to a peer that may have lost data, and reset its replication progress.

        The reply contains the leader's last log index. The peer must catch up to that index before
        it may vote again.
        """
        self._peers[src].forget()
        last = self._state.log.last
        self._state.send(src, LogHelloAck(self.ballot, hello.nonce, leads=True, last=last))

    def resend_from(self, src: Nid, index: Index) -> None:
        """Resend the entries from ``index`` onward to a peer whose copy of the log is damaged."""
        peer = self._peers[src]
        index = min(index, self._state.log.last + 1)
        peer.match = min(peer.match, index - 1)
        if not peer.snapshot_index:
            peer.probe(index)

    # Timers

    def tick(self) -> bool:
        """Send heartbeats if they are due. Return False if the leader must step down."""
        state = self._state
        now = state.now
        if now < self.next_heartbeat:
            return True

        self.next_heartbeat = now + state.settings.heartbeat
        if self._is_idle:
            self.next_heartbeat += state.settings.rest

        for peer in self._peers.values():
            peer.is_paused = False
            # Give up on a snapshot that was not acknowledged in time.
            if peer.snapshot_index and now >= peer.snapshot_deadline:
                peer.probe(peer.next)
        self._begin_round()
        self._position = (state.log.last, self._rounds.newest)

        # Step down if no quorum has responded for 1.5 election timeouts (CheckQuorum in Raft).
        if self._silence_since(self.last_contact) > state.election_timeout.limit * 3 // 2:
            return False

        self.transfer.on_heartbeat()
        return self.transfer.check_disk()

    @property
    def _is_idle(self) -> bool:
        """True if no write or read has arrived since the last heartbeat, and no write is open."""
        state = self._state
        last = state.log.last
        is_unchanged = self._position == (last, self._rounds.newest)
        return is_unchanged and state.commit == state.durable == last

    @property
    def _rest(self) -> Ns:
        """By how much the time until the next heartbeat exceeds the usual interval."""
        state = self._state
        return max(0, self.next_heartbeat - state.now - state.settings.heartbeat)

    def resume_after_pause(self) -> None:
        """Extend the deadline for reaching a quorum after this process was paused.

        The peers get half an election timeout to respond before the leader steps down.
        """
        state = self._state
        # ``tick`` steps down after 1.5 timeouts, so treat the last contact as one timeout old.
        assumed_contact = state.now - state.settings.election
        for peer in self._peers.values():
            peer.last_contact = max(peer.last_contact, assumed_contact)
        self.next_heartbeat = state.now

    # Reads

    def read(self, requester: Nid, request_id: RequestId) -> None:
        """Queue a read for the next heartbeat round. ``requester`` is 0 for a local read.

        The read fails if too many are waiting, or if the epoch has ended (``state.sealed``), after
        which another core continues the log.
        """
        state = self._state
        if state.sealed or len(self._rounds) >= state.settings.reads_max:
            self._respond(requester, request_id, ok=False)
        else:
            self._rounds.read(requester, request_id, state.commit)

    def serve_reads(self) -> None:
        """Respond to the reads that a quorum has confirmed."""
        if self._state.sealed:
            self.fail_reads()
            return
        for requester, request_id, index in self._rounds.take(
            self.read_barrier, self._state.commit
        ):
            self._respond(requester, request_id, ok=True, index=index)

    def fail_reads(self) -> None:
        """Fail all pending reads, because this leader can no longer confirm them."""
        for requester, request_id in self._rounds.give_up():
            self._respond(requester, request_id, ok=False)

    def _respond(self, requester: Nid, request_id: int, *, ok: bool, index: Index = 0) -> None:
        """Report a read's result to the follower ``requester``, or locally if that is 0."""
        state = self._state
        if requester:
            state.send(requester, ReadAt(self.ballot, request_id, ok, index))
        elif ok:
            state.reads.append((request_id, index))
        else:
            state.reads_failed.append(request_id)

    def _begin_round(self) -> None:
        """Start a heartbeat round, which the next ``flush`` sends to every peer."""
        self._rounds.begin(self._state.now, self._state.commit)
        if self._rest:
            self._rest_round = self._rounds.newest
        for peer in self._peers.values():
            peer.is_due = True
        self._confirm()

    def _confirm(self) -> None:
        """Confirm the newest round that a quorum has acknowledged, counting this leader.

        This also updates the election timeout and the time as of which this node is up to date.
        """
        state = self._state
        rounds = self._rounds
        acked = [peer.acked_round for peer in self._peers.values()]
        acked.append(rounds.newest)
        round_ = reached(acked, state.quorum)
        if round_ > rounds.confirmed:
            state.election_timeout.note_pause(self._silence_since(self._confirmed_when), state.now)
            rounds.confirm(round_)
            self._confirmed_when = state.now
            if state.commit >= self.read_barrier:
                commit = max(rounds.confirmed_commit, self.read_barrier)
                state.freshness.offer(rounds.confirmed_at, commit)

    # Replication

    def flush(self) -> None:
        """Send pending entries, commit index updates and heartbeats to each peer."""
        # Waiting reads need a new round, which starts early unless a round is still in flight.
        if self._rounds.is_wanted and self._rounds.is_idle:
            self._begin_round()
            self.serve_reads()

        state = self._state
        last = state.log.last
        transfer = self.transfer
        self._was_connected = self.is_connected
        for peer in self._peers.values():
            if not peer.snapshot_index and peer.next <= last and not peer.is_paused:
                self._stream(peer, last)

            # Send the new commit index immediately to peers with no appends in flight.
            is_idle = not peer.window and not peer.is_probing
            if peer.is_due or (is_idle and peer.sent_commit < state.commit):
                self._append(peer, ())

            if peer.nid == transfer.target:
                transfer.hand_off_if_ready(peer)

    def _stream(self, peer: Progress, last: Index) -> None:
        """Send a peer the entries that it lacks, as far as its window allows, or a snapshot."""
        state = self._state
        settings = state.settings
        if peer.next <= state.log.base:
            # The entries that the peer needs have been removed by compaction, so send a snapshot
            # instead.
            peer.await_snapshot(state.snap.index)
            state.send_snapshot.append((peer.nid, state.snap.index))
            return

        bytes_max = _PROBE_BYTES_MAX if peer.is_probing else settings.append_bytes_max
        # ``peer.window`` holds the appends that the peer has not acknowledged yet.
        while peer.next <= last and (not peer.window or peer.window_bytes < settings.window_bytes):
            frames, size = state.log.frames(peer.next, bytes_max)
            if peer.is_probing:
                # Send one probe and wait. If its first entry alone is too large, send it empty.
                self._append(peer, frames if size <= bytes_max else ())
                peer.is_paused = True
                return

            end = peer.next + len(frames) - 1
            self._append(peer, frames)
            peer.sent(end, size)

    def _append(self, peer: Progress, frames: tuple[bytes, ...]) -> None:
        """Send a peer an ``Append`` with these entries, or a heartbeat if there are none."""
        state = self._state
        rounds = self._rounds
        log = state.log
        prev = max(peer.next - 1, log.base)  # The entries up to ``log.base`` are compacted.
        # The leader can state the age of its commit index only after a quorum has confirmed a round
        # and the entries of earlier leaders are committed.
        knows_age = rounds.confirmed > 0 and state.commit >= self.read_barrier

        peer.is_due = False
        peer.sent_commit = state.commit

        message = Append(
            ballot=self.ballot,
            prev=prev,
            prev_ballot=log.ballot_at(prev),
            frames=frames,
            commit=state.commit,
            round=rounds.newest,
            base=self._inherited_last,
            connected=self._was_connected,
            age=state.now - rounds.confirmed_at if knows_age else 0,
            echo=peer.echo if knows_age else 0,
            acked=peer.match,
            rest=self._rest,
        )
        state.outbox.append((peer.nid, message))

    def snapshot_sent(self, to: Nid, index: Index, *, ok: bool) -> None:
        """Schedule a retry in case the peer never acknowledges the snapshot."""
        state = self._state
        peer = self._peers.get(to)
        if peer is not None and peer.snapshot_index == index:
            elections = _SNAPSHOT_TIMEOUT if ok else 1
            peer.snapshot_deadline = state.now + elections * state.settings.election
