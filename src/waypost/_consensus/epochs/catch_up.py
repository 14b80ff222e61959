"""Keep a learner (a non-voting node) up to date by fetching committed entries from its peers.

Only one ``Fetch`` request is in flight at a time, and only the response to that request triggers
the next request. A duplicated message therefore causes no additional requests. Entries in late or
duplicate responses are still used, because committed entries never change.

Terms:

* An *epoch* is a part of the log with fixed voting members. Epochs are numbered.
* ``known`` holds the epochs that this node knows. ``known.coming`` is a newer epoch that the node
  can start only after it has fetched all earlier entries, or None.
* ``LocalLog`` is this node's copy of the log. Its ``learner_log`` is None while the node is a
  voting member.
* ``Handover`` appends the fetched entries, and starts the next epoch when they reach it.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.core.entry import parse
from waypost._consensus.core.reads import Freshness
from waypost._consensus.epochs.handover import Handover
from waypost._consensus.epochs.local_log import LocalLog
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import Fetch, Fetched

STALE_AFTER_ELECTIONS = 4
"""The maximum age of a peer's data, as a multiple of the election timeout.

A peer with older data is probably cut off from the leader, so the learner fetches from another peer
instead. The limit is long enough for a normal election to finish.
"""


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
        self.deadline: Ns = FOREVER
        """The time at which to send or retry the next ``Fetch`` request."""
        self._freshness = Freshness()
        self.leader: Nid = 0
        """The leader reported in the latest response, or 0 if unknown."""

    @property
    def fresh(self) -> Ns:
        """The latest local time at which this node's state was known to be up to date."""
        return self._freshness.at

    def applied(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to ``index``."""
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
