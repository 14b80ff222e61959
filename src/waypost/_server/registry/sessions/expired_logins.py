"""Decide whether a provider is silent only because the registry refuses its expired token.

Such a silence is no evidence against the provider's instances, so ``eviction_pause`` keeps them
even if no other provider is silent. An expired token never renews a lease, and the pause's limit
applies.

If all tokens of an identity have expired, the catalog shows that. Otherwise, some of the identity's
providers may have a valid token, and the node that refuses another one writes ``ReportRefusal``.
The report names only the identity, because the node does not read a request that it refuses.
"""

from collections.abc import Callable
from typing import Final

from waypost._protocol.commands import ReportRefusal
from waypost._protocol.trust_rules import rule_name_of
from waypost._server.catalog.state import Applied, Catalog

REPORT_EVERY_NS: Final = 5_000_000_000
"""The minimum time between the reports about one identity, so refusals cannot flood the log."""
RETRY_NS: Final = 30_000_000_000
"""The time in which a refused provider tries again, unless its lease is longer.

Nacos's Python client is the slowest. A longer time would keep a replica that has crashed while
another one was refused only once.
"""


class ExpiredLogins:
    """The identities whose expired tokens were recently refused by any node."""

    def __init__(self, catalog: Callable[[], Catalog], clock: Callable[[], int]) -> None:
        self._catalog = catalog
        self._clock = clock
        self._reported_ns: dict[str, int] = {}
        self._unreported: set[str] = set()

    def refused(self, name: str) -> None:
        """Record that this node has refused an expired token of the identity ``name``."""
        catalog, now_ns = self._catalog(), self._clock()
        identity, last_ns = catalog.identities.by_name.get(name), self._reported_ns.get(name)
        is_due = last_ns is None or now_ns - last_ns >= REPORT_EVERY_NS
        if is_due and identity and identity.credentials and catalog.owners.owns_any(name):
            self._reported_ns[name] = now_ns
            self._unreported.add(name)

    def explain(self, owner: str, since_ns: int, lease_ns: int) -> bool:
        """Return True if an expired token may be the cause of a silence since ``since_ns``."""
        identity = self._catalog().identities.by_name.get(owner)
        if identity is None or not identity.expired:
            return False
        if not identity.credentials:
            return True
        earliest_ns = max(since_ns, self._clock() - max(lease_ns, RETRY_NS)) - REPORT_EVERY_NS
        return owner in self._reported_ns and self._reported_ns[owner] >= earliest_ns

    def are_revoked(self, owner: str) -> bool:
        """Return True if a workload has lost its tokens for another reason than their expiry."""
        identity = self._catalog().identities.by_name.get(owner)
        return bool(
            identity and rule_name_of(owner) and not (identity.credentials or identity.expired)
        )

    def applied(self, applied: Applied) -> None:
        """Learn the reports of a log entry, and forget the identities without expired tokens."""
        for name in applied.refusals:
            self._reported_ns[name] = self._clock()
        if applied.has_new_access:
            known = self._catalog().identities.by_name
            self._reported_ns = {
                name: at_ns
                for name, at_ns in self._reported_ns.items()
                if name in known and known[name].expired
            }

    def take_reports(self) -> list[ReportRefusal]:
        """Return the reports that this node must write to the log."""
        names, self._unreported = self._unreported, set()
        return [ReportRefusal(name) for name in sorted(names)]
