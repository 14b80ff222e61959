"""Run a node's periodic checks for dead sessions and expired tokens, and write their results.

A node that is cut off expires no leases. It redirects its clients, because other nodes may still
have a quorum. When the node regains a quorum, every session gets a full lease, since its client may
have been unable to renew anywhere. Workloads likewise get extra time to renew their tokens.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._base.protocol.access.credentials import RENEWAL_GRACE_MS
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.commands import (
    Command,
    Expire,
    ExpireCredentials,
    Outcome,
    PurgeRevoked,
    Suspect,
    Sweep,
)
from waypost._consensus.core.contract import FOREVER
from waypost._server.catalog.eviction import HOLD_MS
from waypost._server.catalog.instances.sessions import report_of_silence
from waypost._server.catalog.keys.lock_sessions import is_native_lease
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.leases import Reconciler, TrackedSessions
from waypost._server.registry.sessions.lost_locks import GAP_NS, LostLocks
from waypost._server.registry.sessions.lost_nodes import LOOK_NS, LostNodes, NodeSessions
from waypost._server.registry.sessions.sweeper import Sweeper
from waypost._server.registry.writes.queue import WriteQueue
from waypost.errors import WaypostError
from waypost.model import Attachment, SessionId

# The time between two redirects, which lets the clients reconnect.
_REDIRECT_INTERVAL_NS: Final = 2_000_000_000

# The additional wait before the first redirect. After a power failure, all nodes start at the same
# time. Redirecting clients is then pointless, because the other nodes are not ready either.
_STARTUP_DELAY_NS: Final = 8_000_000_000

# The minimum interval between log entries that purge revoked identities or expire tokens. Without
# it, the leader could propose such an entry on every tick.
_TOKEN_INTERVAL_NS: Final = 1_000_000_000

log = logging.getLogger("waypost.server")

# The least time between two steps of the sweeper, which leaves most of the time for clients.
_SWEEP_STEP_NS: Final = 10_000_000


class Liveness:
    """Expires the sessions that one node is responsible for."""

    def __init__(
        self,
        name: str,
        writes: WriteQueue,
        clock: Callable[[], int],
        *,
        is_cut_off: Callable[[], bool],
        age_ms: Callable[[], int],
        last_contact_ns: Callable[[str], int],
        move_clients: Callable[[], None],
        hold_ms: int = HOLD_MS,
    ) -> None:
        """Create the object.

        ``clock`` returns monotonic nanoseconds. ``age_ms`` returns the time since this node was
        last known to be up to date. ``last_contact_ns`` returns the time of the last message from
        a named node, or 0. ``hold_ms`` is the longest time for which a suspect instance is kept.
        """
        self._name = name
        self._writes = writes
        self._clock = clock
        self._is_cut_off = is_cut_off
        self._age_ms = age_ms
        self._is_stopping = False

        # The proposals without an outcome. Repeating them would only slow down a slow log.
        self._pending: set[Command] = set()
        self._sweeper = Sweeper(self._propose, hold_ms)
        self._tokens = TokenExpiry(writes, self._propose)
        self._serving_since_ns = clock()  # When the node started or last regained its quorum.
        self.sessions = TrackedSessions(self._propose, self.build_report)
        self._reconciler = Reconciler(name, self.sessions)
        self.evicted_count = 0  # The number of instances that this node has evicted.

        nodes = NodeSessions(self._node_names, self._sessions_of, self._count_of, last_contact_ns)
        self._lost_nodes = LostNodes(name, nodes, self._propose, self.report_for_lost_node)
        self.lost_locks = LostLocks()
        self._locks_checked_ns = 0
        self._not_leading_ns = 0  # The latest check at which this node was not the leader.

        # Whether `tick` has seen a loss of the quorum that `end_outage` has not yet ended.
        self._was_cut_off = False

        self._move_clients = move_clients
        # The earliest time at which the node redirects its clients, if it has no quorum.
        self._next_redirect_ns = clock() + _STARTUP_DELAY_NS + _REDIRECT_INTERVAL_NS

    def on_elected(self, now_ns: int) -> None:
        """Start monitoring the other nodes for failures after this node has become the leader."""
        self._lost_nodes.begin(now_ns)

    def on_peer_serving(self, now_ns: int) -> None:
        """End the wait after startup, because another node could take this node's clients."""
        self._next_redirect_ns = min(self._next_redirect_ns, now_ns + _REDIRECT_INTERVAL_NS)

    def deny_hold_to_inherited(self) -> None:
        """Evict the instances of the previous run after two leases, unless they are heard again."""
        now_ms = self._writes.cluster_ms(self._clock())
        self._sweeper.deny_hold_to_inherited(self._writes.catalog, now_ms)

    def stop(self) -> None:
        """Stop logging the failures of proposed commands, which are expected during a shutdown."""
        self._is_stopping = True

    def reconcile(self, now_ns: int) -> None:
        """Update the tracked sessions to match this node's sessions in the catalog."""
        own = self._sessions_of(self._name)
        self._sweeper.stop()  # Its pass may be reading a catalog that has been replaced.
        self._reconciler.reconcile_all(self._writes.catalog.sessions.find, own, now_ns)
        self.lost_locks.reload(self._writes.catalog, now_ns)

        # Also adopt the silences that the catalog has already recorded for these sessions.
        services = self._writes.catalog.services
        for record in map(services.record, services.suspects):
            session = self._writes.catalog.sessions.find(record.session)
            if session and record.silence and record.silence.source == "session":
                self._reconciler.adopt_silence(session, now_ns)

    def build_report(
        self, session: SessionId, attachment: Attachment, silent_ms: int
    ) -> Suspect | Expire | None:
        """Return the command that reports a suspect session, unless the catalog already knows."""
        return report_of_silence(self._writes.catalog, session, attachment, silent_ms)

    def report_for_lost_node(
        self, session: SessionId, attachment: Attachment, silent_ms: int
    ) -> Suspect | Expire | None:
        """Like ``build_report``, but leave the leases of native locks to ``lost_locks``."""
        if is_native_lease(self._writes.catalog, session):
            return None
        return self.build_report(session, attachment, silent_ms)

    def on_applied(self, applied: Applied) -> None:
        """Update the tracked sessions after a log entry has been applied."""
        self.sessions.mark_unchecked(applied.reattached)
        if applied.reattached:
            self.lost_locks.update(self._writes.catalog, applied.reattached, self._clock())
        for report in applied.suspected:
            session = self._writes.catalog.sessions.find(report.session)
            if session is not None and session.attachment == report.attachment:
                self._reconciler.adopt_silence(session, self._clock())
        for record, by in applied.superseded:
            self.sessions.notify_superseded(record, by)

    def on_stall(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked."""
        # After a stall, the node appears to have lost its quorum until it has read the queued peer
        # messages. Postpone redirecting clients, so that the node can read those messages first.
        self._next_redirect_ns = max(self._next_redirect_ns, now_ns + _REDIRECT_INTERVAL_NS)
        self.sessions.extend_all(for_ns, now_ns)
        self._lost_nodes.stalled(for_ns, now_ns)

    def tick(self, now_ns: int) -> None:
        """Check the leases and, on the leader, propose any due evictions and token expirations."""
        catalog = self._writes.catalog
        writes = self._writes
        self._reconciler.reconcile_changed(catalog.sessions.find, now_ns)

        if self._is_cut_off():
            self._was_cut_off = True
            self._tokens.extend_renewals(now_ns)
            if now_ns >= self._next_redirect_ns:
                self._next_redirect_ns = now_ns + _REDIRECT_INTERVAL_NS
                self._move_clients()
            return

        self.end_outage(now_ns)
        # If the quorum is lost, redirect at once, as if the last redirect was at time 0.
        self._next_redirect_ns = _REDIRECT_INTERVAL_NS
        self.sessions.tick(now_ns)
        if now_ns - self._locks_checked_ns >= LOOK_NS:
            self._locks_checked_ns = now_ns
            self._check_locks(now_ns)

        # Only the leader can append to the log. With the etcd engine, every node can.
        if writes.can_append:
            # With etcd, there is no leader, and ``engine.etcd.expirer`` handles the lost nodes.
            if writes.leader_nid:
                self._lost_nodes.tick(now_ns)
            self._tokens.tick(now_ns)

        if writes.can_append and catalog.services.suspects:
            serving_ms = (now_ns - self._serving_since_ns) // 1_000_000
            self._sweeper.tick(catalog, writes.cluster_ms(now_ns), serving_ms)
        else:
            self._sweeper.stop()

    def _check_locks(self, now_ns: int) -> None:
        """Set the deadlines of the native locks on silent nodes, and expire those that are due."""
        # With etcd, there is no leader, and ``engine.etcd.expirer`` sets the deadlines.
        if self._writes.can_append and self._writes.leader_nid:
            # A silence proves something only up to the time at which this node surely led.
            led_ns = now_ns - (self._age_ms() + 1) * 1_000_000
            others = (name for name in self._node_names() if name != self._name)
            lost = {name for name in others if led_ns - self._silent_since_ns(name) > GAP_NS}
            for lease in self.lost_locks.without_deadline(lost):
                lease.count_from(self._silent_since_ns(lease.session.node))
        else:
            self._not_leading_ns = now_ns

        if self._writes.can_append:
            for command in self.lost_locks.due(now_ns):
                self._propose(command)

    def _silent_since_ns(self, name: str) -> int:
        return max(self._lost_nodes.silent_since_ns(name), self._not_leading_ns)

    def next_due_ns(self, now_ns: int) -> int:
        """Return the time of the next ``tick`` that must not wait for the node's periodic work."""
        if self._was_cut_off:
            return FOREVER
        sweep_ns = now_ns + _SWEEP_STEP_NS if self._sweeper.is_running else FOREVER
        return min(self.sessions.schedule.next_due_ns, sweep_ns)

    def end_outage(self, now_ns: int) -> None:
        """Restart all leases if the node has regained its quorum since the last call."""
        if self._was_cut_off and not self._is_cut_off():
            self._was_cut_off = False
            self._serving_since_ns = now_ns
            self._sweeper.stop()  # Its pass has measured the silences before the outage.
            self.sessions.renew_all(now_ns)
            self._lost_nodes.begin(now_ns)

    def _count_of(self, name: str) -> int:
        return self._writes.catalog.sessions.count_of_node(name)

    def _node_names(self) -> list[str]:
        return self._writes.catalog.sessions.nodes

    def _sessions_of(self, name: str) -> list[Session]:
        return list(self._writes.catalog.sessions.of_node(name))

    def _propose(self, command: Command) -> None:
        """Write a command to the log, unless the same command is still waiting for its outcome."""
        # Without a quorum, a client may have disconnected only because this node redirected it.
        if self._is_cut_off():
            return

        key = _key_of(command)
        if key not in self._pending:
            self._pending.add(key)
            self._writes.own.offer([command], _Proposal(self, command))

    def on_committed(self, command: Command, outcome: Outcome) -> None:
        """Handle the successful commit of a command that this node proposed."""
        self._pending.discard(_key_of(command))
        if isinstance(command, Expire):
            self.sessions.untrack_expired(command.session, command.attachment)
        if isinstance(command, Expire | Sweep) and isinstance(outcome, int):
            # The outcome is the number of evicted instances.
            self.evicted_count += outcome

    def on_failed(self, command: Command, error: WaypostError) -> None:
        """Handle a proposed command that was rejected or whose outcome is unknown."""
        self._pending.discard(_key_of(command))
        if not self._is_stopping:
            log.warning("The %s command was not committed: %s", type(command).__name__, error)


def _key_of(command: Command) -> Command:
    """Return a value that is equal for the repetitions of a report.

    Each repetition of a ``Suspect`` has a longer silence, so the key leaves that field out.
    """
    return Suspect(command.session, command.attachment) if isinstance(command, Suspect) else command


class _Proposal(NamedTuple):
    """Receives the outcome of a command that the node itself proposed."""

    liveness: Liveness
    command: Command

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        self.liveness.on_committed(self.command, outcomes[0])

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self.liveness.on_failed(self.command, error)


class TokenExpiry:
    """Proposes ``PurgeRevoked`` and ``ExpireCredentials`` when they are due."""

    def __init__(self, writes: WriteQueue, propose: Callable[[Command], None]) -> None:
        self._writes = writes
        self._propose = propose
        self._purged_ns = 0  # When this node last proposed to purge revoked identities.
        self._expired_ns = 0  # When `_expire_credentials` last found something due.

        # The time until which workloads may renew the tokens that expired during an outage.
        self._renewals_until_ns = 0

    def extend_renewals(self, now_ns: int) -> None:
        """Restart the extra time for renewals. Call this while the node has no quorum."""
        self._renewals_until_ns = now_ns + RENEWAL_GRACE_MS * 1_000_000

    def tick(self, now_ns: int) -> None:
        may_purge = now_ns - self._purged_ns >= _TOKEN_INTERVAL_NS
        # The request that revoked an identity may have failed before the purge was complete.
        if may_purge and self._writes.catalog.identities.revoked:
            self._purged_ns = now_ns
            self._propose(PurgeRevoked())

        if now_ns - self._expired_ns >= _TOKEN_INTERVAL_NS:
            self._expire_credentials(now_ns)

    def _expire_credentials(self, now_ns: int) -> None:
        """Propose ``ExpireCredentials`` if a token is due to expire or to be forgotten.

        The command is also proposed if the cluster clock needs a log entry to record the time.
        """
        catalog = self._writes.catalog
        clock = self._writes.cluster_clock
        now_ms = clock.stamp(catalog, now_ns)

        # A time of 0 means that nothing is scheduled.
        has_expired_token = 0 < catalog.identities.next_end_ms <= now_ms
        can_forget = 0 < catalog.identities.next_forget_ms <= now_ms
        is_due = has_expired_token or can_forget
        if not is_due:
            # If this returns True, the clock assumes that the entry will be written.
            is_due = clock.mark_time_entry_if_due(catalog, now_ns)
        if not is_due:
            return

        self._expired_ns = now_ns
        # After an outage, the command is held back so that workloads can renew. That must not
        # extend any other token, although the command then also expires the workloads' tokens.
        awaits_renewals = has_expired_token and now_ns < self._renewals_until_ns
        if not awaits_renewals or self._has_other_expiry(now_ms):
            self._propose(ExpireCredentials())

    def _has_other_expiry(self, now_ms: int) -> bool:
        """Return True if a token has expired that does not come from a login."""
        for name, identity in self._writes.catalog.identities.by_name.items():
            is_from_login = bool(rule_name_of(name))
            if is_from_login:
                continue
            if any(0 < credential.until_ms <= now_ms for credential in identity.credentials):
                return True
        return False
