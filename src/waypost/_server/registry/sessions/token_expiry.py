"""Propose the log entries that expire tokens and purge revoked identities. The leader runs this.

A workload gets its token from a login, and must renew the token before it expires. That is
impossible while the cluster has no quorum, so workloads get extra time after such an outage.
"""

from collections.abc import Callable
from typing import Final

from waypost._protocol.access.credentials import RENEWAL_GRACE_MS
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import (
    Command,
    ExpireCredentials,
    PurgeRevoked,
)
from waypost._server.registry.writes.queue import WriteQueue

_TOKEN_INTERVAL_NS: Final = 1_000_000_000
"""The minimum interval between log entries that purge revoked identities or expire tokens.

Without this limit, the leader could propose such an entry on every tick.
"""


class TokenExpiry:
    """Proposes ``PurgeRevoked`` and ``ExpireCredentials`` when they are due."""

    def __init__(self, writes: WriteQueue, propose: Callable[[Command], None]) -> None:
        self._writes = writes
        self._propose = propose
        self._purged_ns = 0
        """The time at which this node last proposed to purge revoked identities."""
        self._expired_ns = 0
        """The time at which ``_expire_credentials`` last found something due."""
        self._renewals_until_ns = 0
        """The time until which workloads may renew the tokens that expired during an outage."""

    def extend_renewals(self, now_ns: int) -> None:
        """Restart the extra time for renewals. Call this while the node has no quorum."""
        self._renewals_until_ns = now_ns + RENEWAL_GRACE_MS * 1_000_000

    def tick(self, now_ns: int) -> None:
        """Propose the commands that are due."""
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
