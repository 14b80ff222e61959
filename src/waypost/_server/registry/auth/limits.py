"""Limit each tenant's use of a node, so that one tenant cannot starve the others.

A client counts toward an *account*, which is its identity or, without a token, its address. Each
account belongs to a *tenant*. A named identity is a tenant of its own, whereas all workloads that
log in by one trust rule form one tenant (see ``tenants``). Admins have no limits.

If several tenants use one limit, or several accounts use their tenant's limit, each gets a *share*:
it may hold no more than it leaves free. Of 100 units, the first can take 50, and the next 25.

This module counts the resources that clients hold, such as connections. A resource is identified by
its name in error messages, such as "file descriptors". Writes are limited in ``write_limits``, and
stored data when the log is applied (see ``catalog.ownership``).
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import msgspec

from waypost._protocol.access.identities import Quota
from waypost._server.registry.auth.ledger import Ledger, TenantState
from waypost._server.registry.auth.limit_errors import USE_ANOTHER_NODE, limit_reached
from waypost._server.registry.auth.write_limits import WriteUsage
from waypost._server.tenants import SharedLimit, tenant_of

FILES: Final = "file descriptors"
UNFINISHED: Final = "bytes of unfinished requests"
UNFINISHED_BYTES_MAX: Final = 16 << 20
"""The maximum total size of the partially received requests of one tenant.

The limit allows several large requests, but prevents a client from exhausting memory with slow
uploads.
"""
WATCHED: Final = "bytes of watches"
"""The names and filters of watches, subscriptions and waiting reads. ``Limits.bytes`` applies."""
LOCKED_BYTES_PER_MINUTE: Final = 16 << 20
"""The total size of the keys that one tenant may lock per minute.

The catalog remembers a key for up to a minute after its lock is lost, without counting it toward a
quota. The limit allows about a thousand locks per second.
"""
_LOCKED: Final = "bytes of newly locked keys per minute"
_MINUTE_NS: Final = 60_000_000_000
_REMEDIES: Final = {
    "connections": "start the nodes with --limit connections=N",
    "watches": "start the nodes with --limit watches=N",
    WATCHED: "start the nodes with --limit bytes=N",
    FILES: "raise the node's open-file limit",
}
"""How an operator can raise the limit of a resource, for the resources where that is possible."""


class Limits(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The limits of each tenant, which are configured with ``serve --limit``."""

    instances: int = 10_000
    checks: int = 10_000
    bytes: int = 64 << 20
    connections: int = 16_384
    """The maximum number of connections, which allows for the agents of 5,000 machines."""
    watches: int = 100_000
    writes: int = 250_000
    """The maximum number of commands per second.

    The default is more than a node handles in separate requests, so it only caps bulk writes. The
    limit on pending commands, not this rate, keeps the write queue available to other tenants.
    """


class Usage:
    """The resources that one account uses. They are counted in the node's ``Ledger``."""

    def __init__(self, account: str, limits: Limits, ledger: Ledger) -> None:
        self.account = account
        self.limits = limits
        self.quota = Quota(limits.instances, limits.checks, limits.bytes)
        self._ledger = ledger
        self._tenant_name = tenant_of(account)
        tenant = ledger.tenants.setdefault(
            self._tenant_name, TenantState(ledger.clock(), limits.writes)
        )
        self.unread = tenant.unread
        """The responses that the clients of the whole tenant have not read yet."""
        self.writes = WriteUsage(account, self._tenant_name, tenant, ledger, limits.writes)

    def take(
        self, resource: str, limit: int, count: int = 1, *, is_node_wide: bool = False
    ) -> None:
        """Reserve ``count`` units of a resource, or raise ``Overloaded``.

        ``limit`` applies to each tenant, or to all of them together if ``is_node_wide`` is true.
        """
        resources = self._ledger.resources
        counts = resources.get(resource)
        if counts is None:
            counts = SharedLimit(limit) if is_node_wide else SharedLimit(per_tenant=limit)
            resources[resource] = counts

        # Every HTTP request passes here, so the exact check is skipped if possible. The smallest
        # share is half of a half (an account's share of its tenant's share), so every account has
        # room while at most a quarter of the limit is in use.
        is_near_limit = count > 0 and 4 * (counts.total + count) > limit
        if is_near_limit and counts.room(self.account) < count:
            raise limit_reached(
                self.account,
                resource,
                limit,
                tenant_has_room=counts.room_of_tenant(self._tenant_name) >= count,
                is_node_wide=is_node_wide,
                remedy=_REMEDIES.get(resource, USE_ANOTHER_NODE),
            )

        counts.add(self.account, count)

    def give_back(self, resource: str, count: int = 1) -> None:
        """Release units that were reserved with ``take``."""
        self._ledger.resources[resource].add(self.account, -count)

    def bytes_max(self, resource: str) -> int:
        """Return the tenant's limit for ``UNFINISHED`` or ``WATCHED`` bytes."""
        return self.limits.bytes if resource == WATCHED else UNFINISHED_BYTES_MAX

    def take_lock(self, size: int) -> None:
        """Count a key that is being locked. Raise ``Overloaded`` if the rate is too high."""
        ledger = self._ledger
        minute = ledger.clock() // _MINUTE_NS
        if minute != ledger.locked_minute:  # Each minute starts counting from zero.
            ledger.locked_minute = minute
            ledger.resources.pop(_LOCKED, None)
        self.take(_LOCKED, LOCKED_BYTES_PER_MINUTE, size)


@contextmanager
def share_of(usage: Usage | None, resource: str, node_limit: int) -> Generator[None]:
    """Reserve one of the ``node_limit`` units that all tenants share, during a ``with`` block."""
    if usage is not None:
        usage.take(resource, node_limit, is_node_wide=True)
    try:
        yield
    finally:
        if usage is not None:
            usage.give_back(resource)
