"""Keep a learner up to date: ``CatchUp`` fetches entries, and ``CatchUpSender`` sends them.

A learner sends a long-polling ``Fetch`` request, and receives entries as soon as its peer has
delivered them to its own state machine. Only one request is in flight at a time. Only the response
to that request triggers the next one, which also acknowledges the response. A lost message
therefore costs one round trip, and a duplicated one causes no additional requests. Entries in late
or duplicate responses are still used, because committed entries never change.

A learner that stops sending requests is eventually forgotten.
"""

from collections.abc import Callable

import msgspec

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.core.entry import parse
from waypost._consensus.core.reads import Freshness
from waypost._consensus.epochs.handover import Handover
from waypost._consensus.epochs.local_log import LocalLog
from waypost._consensus.epochs.peer_messages import UNKNOWN_AGE, Fetch, Fetched
from waypost._consensus.epochs.step import Outbox

# The maximum total size of the entries in one response to a learner. A larger response would delay
# other messages on the same connection.
FETCHED_BYTES_MAX = 1 << 20

# How long to keep tracking an inactive learner, as a multiple of the election timeout. A running
# learner sends a request at least once per election timeout, so this value tolerates many lost
# requests.
FORGOTTEN_AFTER_ELECTIONS = 20

# The maximum age of a peer's data, as a multiple of the election timeout. A peer with older data is
# probably cut off from the leader, so the learner fetches from another peer instead. The limit is
# long enough for a normal election to finish.
STALE_AFTER_ELECTIONS = 4


class Learner(msgspec.Struct):
    """The progress of a learner that fetches from this node."""

    commit: Index  # The index of the last committed entry that the learner has.
    echo: Ns  # The timestamp of the learner's latest request, which the response repeats.
    number: int  # The newest epoch number that the learner reported.
    has_voted: bool  # True if the learner may have been a voting member before.
    last_contact: Ns
    due: Ns  # When to send an empty response if there are no new entries.

    # True if this node has responded to the learner's latest `Fetch` request.
    was_answered: bool = False

    # The index of the snapshot being sent to the learner, or 0 if there is none.
    snapshot: Index = 0


class CatchUpSender:
    def __init__(self, log: LocalLog, outbox: Outbox, heartbeat: Ns, election: Ns) -> None:
        self._log = log
        self._outbox = outbox
        self._heartbeat = heartbeat
        self._forget_after = FORGOTTEN_AFTER_ELECTIONS * election
        self._served: Index = 0  # The last delivered index when ``send_entries`` last ran.
        self.learners: dict[Nid, Learner] = {}

    @property
    def deadline(self) -> Ns:
        learners = self.learners
        return min([learner.due for learner in learners.values()]) if learners else FOREVER

    @property
    def is_due(self) -> bool:
        """True if there are new entries to send to learners."""
        return self._served != self._log.delivered and bool(self.learners)

    def on_fetch(self, now: Ns, nid: Nid, fetch: Fetch) -> None:
        """Record a learner's ``Fetch`` request. The response is sent later by ``send_entries``."""
        learner = self.learners.get(nid)
        due = now + self._heartbeat
        if learner is None:
            self.learners[nid] = Learner(
                commit=fetch.commit,
                echo=fetch.sent,
                number=fetch.number,
                has_voted=fetch.has_voted,
                last_contact=now,
                due=due,
            )
            return

        if fetch.number < learner.number:
            return  # Ignore this outdated request, because a newer one has already arrived.

        learner.commit = fetch.commit
        learner.echo = fetch.sent
        learner.number = fetch.number
        learner.has_voted = fetch.has_voted
        learner.last_contact = now
        learner.due = due
        learner.was_answered = False
        if fetch.commit >= learner.snapshot:
            learner.snapshot = 0  # The learner no longer needs the snapshot.

    def send_entries(self, now: Ns, leader: Nid, fresh: Ns) -> None:
        """Send new entries to each learner, or an empty response if a heartbeat is due.

        ``leader`` is the id of the current leader. ``fresh`` is the latest time at which this node
        was known to be up to date. It is ``FOREVER`` if the node always is, and 0 if it never was.
        """
        log = self._log
        committed = log.delivered
        self._served = committed
        compacted = log.snap.index
        for nid, learner in list(self.learners.items()):
            if now - learner.last_contact > self._forget_after and not learner.snapshot:
                del self.learners[nid]
                continue

            # If the entries that the learner needs have been compacted, send it the snapshot.
            if learner.commit < compacted and not learner.snapshot:
                learner.snapshot = compacted
                self._outbox.send_snapshot.append((nid, compacted))

            has_new_entries = compacted <= learner.commit < committed
            if (has_new_entries and not learner.was_answered) or now >= learner.due:
                learner.was_answered = True
                learner.due = FOREVER  # Wait for the learner's next request.
                self._outbox.send(nid, self._build_response(now, learner, leader, fresh))

    def _build_response(self, now: Ns, learner: Learner, leader: Nid, fresh: Ns) -> Fetched:
        log = self._log
        known = self._log.known
        frames: tuple[bytes, ...] = ()
        if log.snap.index <= learner.commit < log.delivered:
            frames = self._frames_after(learner.commit)

        if fresh == FOREVER:
            age = 0
        elif fresh:
            age = now - fresh
        else:
            age = UNKNOWN_AGE

        return Fetched(
            lineage=known.lineage,
            number=known.newest_number,
            after=learner.commit,
            frames=frames,
            commit=log.delivered,
            leader=leader,
            echo=learner.echo,
            age=age,
            released=known.is_released,
        )

    def _frames_after(self, commit: Index) -> tuple[bytes, ...]:
        """Return the encoded entries after index ``commit``, up to the message size limit.

        The first entry is always included, even if it exceeds the limit.
        """
        frames: list[bytes] = []
        size = 0
        for index in range(commit + 1, self._log.delivered + 1):
            frame = self._log.slice(index, index)[0].frame
            size += len(frame)
            if frames and size > FETCHED_BYTES_MAX:
                break
            frames.append(frame)

        return tuple(frames)

    def snapshot_sent(self, nid: Nid, *, ok: bool) -> bool:
        """Record the end of a snapshot transfer to a learner.

        Return False if no snapshot was being sent to a learner with the id ``nid``.
        """
        learner = self.learners.get(nid)
        if learner is None or not learner.snapshot:
            return False
        if ok:
            learner.commit = max(learner.commit, learner.snapshot)
        # If the learner did not receive the snapshot, its next Fetch request still has the old
        # commit index, which triggers another transfer.
        learner.snapshot = 0
        return True


class CatchUp:
    """Fetches entries from one peer at a time, switching if the peer times out or falls behind."""

    def __init__(
        self,
        log: LocalLog,
        handover: Handover,
        outbox: Outbox,
        election: Ns,
        random: Callable[[], float],
    ) -> None:
        self._log = log
        self._known = log.known
        self._handover = handover
        self._outbox = outbox
        self._election_timeout = election
        self._random = random
        self._targets: tuple[Nid, ...] = ()  # The peers from which this node may fetch.
        self._position = 0  # Selects the current peer from ``_targets``, modulo its length.
        self._sent_at: Ns | None = None  # The time of the latest request since ``start``.
        self.deadline: Ns = FOREVER  # When to send or retry the next `Fetch`.
        self._freshness = Freshness()
        self.leader: Nid = 0  # The leader reported in the latest response, or 0 if unknown.

    @property
    def fresh(self) -> Ns:
        return self._freshness.at

    def applied(self, index: Index) -> None:
        self._freshness.applied(index)

    @property
    def _target(self) -> Nid:
        return self._targets[self._position % len(self._targets)]

    def start(self, now: Ns) -> None:
        """Start fetching entries from the peers in the newest epoch.

        If this node is already fetching from one of those peers, it keeps using that peer.
        """
        self._freshness.applied(self._log.applied)
        current = self._target if self._targets else None
        targets = tuple(self._known.peers)
        self._targets = targets
        self.deadline = now if targets else FOREVER
        self._sent_at = None

        if current in targets:
            self._position = targets.index(current)
        else:
            self._position = int(self._random() * len(targets))

    def stop(self) -> None:
        """Stop fetching, because this node has become a voting member."""
        self._targets = ()
        self.deadline = FOREVER

    def tick(self, now: Ns) -> None:
        """Send a ``Fetch`` request, switching peers if the previous request timed out."""
        if self._sent_at is not None:
            self._position += 1
        self._send_request(now)

    def _send_request(self, now: Ns) -> None:
        learner_log = self._log.learner_log
        if not self._targets or learner_log is None:
            return

        self._sent_at = now
        self.deadline = now + self._election_timeout
        fetch = Fetch(
            lineage=self._known.lineage,  # The id of the cluster's history, which the peer checks.
            number=self._known.newest_number,
            commit=learner_log.commit,
            sent=now,
            has_voted=self._log.may_have_voted,  # Whether this node may be a former member.
            epoch=self._known.coming,  # The peer may not have heard of this epoch yet.
        )
        self._outbox.send(self._target, fetch)

    def on_fetched(self, now: Ns, src: Nid, response: Fetched) -> None:
        """Add the fetched entries to the log, and send the next ``Fetch`` request."""
        learner_log = self._log.learner_log
        # A voting member does not fetch, and a node that knows no epoch has no peers to ask.
        if learner_log is None or self._known.newest is None:
            return

        # ``released`` says that a quorum of the epoch's members has all earlier entries.
        if response.released and response.number == self._known.newest_number:
            self._log.mark_released(response.number)

        previous_commit = learner_log.commit
        self._append_new_entries(response, previous_commit)
        has_become_member = self._log.learner_log is None
        if has_become_member:
            return

        self._update_leader(response)
        self._update_freshness(src, response)
        if self._answers_last_request(src, response):
            self._choose_target(response, has_advanced=self._log.commit != previous_commit)
            self._send_request(now)

    def _append_new_entries(self, response: Fetched, commit: Index) -> None:
        """Append the response's entries after index ``commit``, unless that would leave a gap."""
        # The encoded entries in ``frames`` follow index ``response.after``.
        if response.after <= commit:
            new_frames = response.frames[commit - response.after :]
            self._handover.append_fetched([parse(frame) for frame in new_frames])

    def _update_leader(self, response: Fetched) -> None:
        """Adopt the leader that the peer reports, if both nodes know the same newest epoch."""
        if response.number == self._known.newest_number and response.leader != self.leader:
            self.leader = response.leader
            self._outbox.status_is_due = True

    def _update_freshness(self, src: Nid, response: Fetched) -> None:
        """Derive from a leader's response at which time this node's data was up to date.

        Only the leader's responses count. A learner that reaches only followers has recent data,
        but it cannot forward writes, and the leader expires its sessions. It must therefore count
        as cut off, as a follower would.
        """
        is_age_known = response.age >= 0
        if is_age_known and src == response.leader:
            # If the request left at local time 100 (``echo``), and the leader's data was 5 old when
            # it responded (``age``), then its commit index was current at time 95 or later.
            self._freshness.offer(response.echo - response.age, response.commit)

    def _answers_last_request(self, src: Nid, response: Fetched) -> bool:
        """Return True if the response comes from the current peer and echoes the last send time."""
        return bool(self._targets) and src == self._target and response.echo == self._sent_at

    def _choose_target(self, response: Fetched, *, has_advanced: bool) -> None:
        """Choose the peer for the next request, based on the current peer's response."""
        # A negative age means that the age of the peer's data is unknown.
        is_fresh = 0 <= response.age <= STALE_AFTER_ELECTIONS * self._election_timeout
        # A node that is waiting to start a newer epoch knows that more entries exist.
        expects_entries = self._known.coming is not None
        if not has_advanced and (expects_entries or not is_fresh):
            self._position += 1
        elif self.leader in self._targets:
            # Prefer to fetch from the leader, which has new entries first. The leader also needs to
            # track this node's progress before it can promote the node to a voting member.
            self._position = self._targets.index(self.leader)
