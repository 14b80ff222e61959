"""Fetch committed entries from peers on a learner (a node without a core).

One ``Fetch`` is in flight at a time, and only its response triggers the next request, so duplicated
messages do not multiply. Entries from any response are used, because they are committed.
"""

from collections.abc import Callable

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.core.entry import parse
from waypost._consensus.core.reads import Freshness
from waypost._consensus.epochs.handover import Handover
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import Fetch, Fetched

STALE_AFTER_ELECTIONS = 4
"""The age, in election timeouts, beyond which a peer's data is considered stale.

Such a peer is probably partitioned, so the learner switches to another peer. The limit is long
enough for a normal election to finish.
"""


class CatchUp:
    """Fetches entries from one peer, and switches peers if that peer times out or lags."""

    def __init__(
        self, log: Handover, outbox: Outbox, election: Ns, random: Callable[[], float]
    ) -> None:
        self._log = log
        self._outbox = outbox
        self._election = election
        self._random = random
        self._targets: tuple[Nid, ...] = ()
        self._position = 0
        self._sent: Ns = -1
        self.deadline: Ns = FOREVER
        """The time at which to send the first ``Fetch`` or retry the current request."""
        self._freshness = Freshness()
        self.leader: Nid = 0
        """The leader reported in the latest response, or 0 if unknown."""

    @property
    def fresh(self) -> Ns:
        """The local time as of which this node's state is known to be up to date."""
        return self._freshness.at

    def applied(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to ``index``."""
        self._freshness.applied(index)

    @property
    def _target(self) -> Nid:
        return self._targets[self._position % len(self._targets)]

    def start(self, now: Ns) -> None:
        """Start fetching from the newest epoch's peers, keeping the current peer if possible."""
        self._freshness.applied(self._log.applied)
        current = self._target if self._targets else 0
        self._targets = targets = tuple(self._log.known.peers)
        self.deadline = now if targets else FOREVER
        self._sent = -1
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
        if self._sent >= 0:
            self._position += 1
        self._send_request(now)

    def _send_request(self, now: Ns) -> None:
        log = self._log
        if not self._targets or log.learner_log is None:
            return
        self._sent = now
        self.deadline = now + self._election
        known, commit = log.known, log.learner_log.commit
        fetch = Fetch(known.lineage, known.number, commit, now, log.may_have_voted, known.coming)
        self._outbox.send(self._target, fetch)

    def on_fetched(self, now: Ns, src: Nid, message: Fetched) -> None:
        """Add the fetched entries to the log, and send the next ``Fetch`` request."""
        log, learner_log = self._log, self._log.learner_log
        known = log.known
        if learner_log is None or known.newest is None:
            return  # This node is not fetching, so the response is outdated.
        if message.released and message.number == known.number:
            log.release(message.number)
        before = learner_log.commit
        if message.after <= before:
            log.take([parse(frame) for frame in message.frames[before - message.after :]])
        if log.learner_log is None:
            return
        if message.number == known.number and message.leader != self.leader:
            self.leader = message.leader
            self._outbox.status_is_due = True
        if message.age >= 0:
            self._freshness.offer(message.echo - message.age, message.commit)
        if self._targets and src == self._target and message.echo == self._sent:
            is_fresh = 0 <= message.age <= STALE_AFTER_ELECTIONS * self._election
            if log.commit == before and (known.coming is not None or not is_fresh):
                self._position += 1
            elif self.leader in self._targets:
                # Prefer to fetch from the leader. It receives new entries first, and it must see a
                # learner's progress before it can add that learner as a member.
                self._position = self._targets.index(self.leader)
            self._send_request(now)
