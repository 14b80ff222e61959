"""Keep a learner (a non-voting node) up to date by fetching committed entries from its peers.

Only one ``Fetch`` request is in flight at a time, and only the response to that request triggers
the next request. A duplicated message therefore causes no additional requests. Entries in late or
duplicate responses are still used, because committed entries never change.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.core.entry import parse
from waypost._consensus.core.reads import Freshness
from waypost._consensus.epochs.handover import Handover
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
        self, handover: Handover, outbox: Outbox, election: Ns, random: Callable[[], float]
    ) -> None:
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
        self._freshness.applied(self._handover.applied)
        current = self._target if self._targets else None
        targets = tuple(self._handover.known.peers)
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
        handover = self._handover
        if not self._targets or handover.learner_log is None:
            return

        self._sent_at = now
        self.deadline = now + self._election_timeout
        known = handover.known
        commit = handover.learner_log.commit
        fetch = Fetch(
            known.lineage,
            known.number,
            commit,
            sent=now,
            has_voted=handover.may_have_voted,
            epoch=known.coming,
        )
        self._outbox.send(self._target, fetch)

    def on_fetched(self, now: Ns, src: Nid, message: Fetched) -> None:
        """Add the fetched entries to the log, and send the next ``Fetch`` request."""
        handover = self._handover
        learner_log = self._handover.learner_log
        known = handover.known
        if learner_log is None or known.newest is None:
            return  # Ignore the late response, because this node has stopped fetching.

        # ``released`` means that the members of earlier epochs are no longer needed.
        if message.released and message.number == known.number:
            handover.release(message.number)

        # The frames follow index ``message.after``. Skip those that this node already has.
        previous_commit = learner_log.commit
        if message.after <= previous_commit:
            new_frames = message.frames[previous_commit - message.after :]
            handover.append_fetched([parse(frame) for frame in new_frames])
        if handover.learner_log is None:
            return  # The new entries started an epoch in which this node is a member.

        if message.number == known.number and message.leader != self.leader:
            self.leader = message.leader
            self._outbox.status_is_due = True

        # Only the leader's responses show that this node is up to date. A learner that reaches only
        # followers has recent data, but it cannot forward writes, and the leader expires its
        # sessions. It must count as cut off, as a follower would.
        is_age_known = message.age >= 0
        if is_age_known and src == message.leader:
            # ``echo`` is the local time of the request. The response was sent later, so the commit
            # index was current no earlier than ``age`` before that time.
            self._freshness.offer(message.echo - message.age, message.commit)

        answers_last_request = (
            bool(self._targets) and src == self._target and message.echo == self._sent_at
        )
        if answers_last_request:
            self._choose_target(message, has_advanced=handover.commit != previous_commit)
            self._send_request(now)

    def _choose_target(self, response: Fetched, *, has_advanced: bool) -> None:
        """Choose the peer for the next request, based on the current peer's response."""
        # A negative age means that the age of the peer's data is unknown.
        is_fresh = 0 <= response.age <= STALE_AFTER_ELECTIONS * self._election_timeout
        # A node that is waiting to start a newer epoch knows that more entries exist.
        expects_entries = self._handover.known.coming is not None
        if not has_advanced and (expects_entries or not is_fresh):
            self._position += 1
        elif self.leader in self._targets:
            # Prefer to fetch from the leader, which has new entries first. The leader also needs to
            # track this node's progress before it can promote the node to a voting member.
            self._position = self._targets.index(self.leader)
