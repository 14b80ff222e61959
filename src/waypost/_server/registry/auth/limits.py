"""Limit each tenant's use of a node, so that one tenant cannot starve the others.

Admins have no limits. If several tenants use one limit, or several accounts use their tenant's
limit, each gets a share (see ``tenants``). ``fair_room(free, held)`` returns what is unused of it.

- ``Usage`` counts the resources that an account holds, such as connections. A resource is
  identified by its name in error messages, such as "file descriptors".
- ``WriteUsage`` limits the commands and bytes that are pending, from their submission until their
  result is known. These limits apply to each tenant, and to the whole node.
- It also gives a tenant a budget of commands for each window of time. When the budget is used up,
  the next window can start, but no earlier than a second after the start of the current one.

Stored data is limited when the log is applied (see ``catalog.quotas``).
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from waypost._base.protocol.access.identities import Quota
from waypost._server.registry.auth.unread import UnreadResponses
from waypost._server.registry.writes.admission import BYTES_WAITING_MAX, COMMANDS_WAITING_MAX
from waypost._server.tenants import SharedLimit, describe, fair_room, tenant_of
from waypost.errors import Overloaded

# The remedy for a limit that an operator cannot raise.
USE_ANOTHER_NODE: Final = "use another node"

# The maximum number of pending commands per tenant, which leaves most of the queue to others.
_WAITING_COMMANDS_MAX: Final = COMMANDS_WAITING_MAX // 8

# The maximum size of the pending commands per tenant, which leaves most of the queue to others.
_WAITING_BYTES_MAX: Final = BYTES_WAITING_MAX // 8

# How many times one tenant's limits on pending writes all tenants may use together. Together, they
# then stay below the level at which `admission` rejects everyone's requests.
_ALL_TENANTS_FACTOR: Final = 3

_SECOND_NS: Final = 1_000_000_000  # The minimum length of a window of the write rate limit.

FILES: Final = "file descriptors"
UNFINISHED: Final = "bytes of unfinished requests"

# The limit on one tenant's partially received requests. It allows several large requests, but
# prevents a client from exhausting memory with slow uploads.
UNFINISHED_BYTES_MAX: Final = 16 << 20

# The resource that counts the names and filters of watches, subscriptions and waiting reads.
# `Limits.bytes` applies to it.
WATCHED: Final = "bytes of watches"

# The total size of the keys that one tenant may lock per minute. The catalog remembers a key for up
# to a minute after its lock is lost, without counting it toward a quota. The limit allows about a
# thousand locks per second.
LOCKED_BYTES_PER_MINUTE: Final = 16 << 20

_LOCKED: Final = "bytes of newly locked keys per minute"
_MINUTE_NS: Final = 60_000_000_000

# How an operator can raise the limit of a resource, where that is possible.
_REMEDIES: Final = {
    "connections": "start the nodes with --limit connections=N",
    "watches": "start the nodes with --limit watches=N",
    WATCHED: "start the nodes with --limit bytes=N",
    FILES: "raise the node's open-file limit",
}


class PendingWrites:
    """The pending writes of one tenant, or of all tenants.

    Every write updates these counters, so they are plain attributes instead of a ``SharedLimit``.
    """

    __slots__ = ("bytes", "commands")

    def __init__(self) -> None:
        self.commands = 0
        self.bytes = 0


class TenantState:
    """The state that the accounts of one tenant share."""

    def __init__(self, now_ns: int, writes: int) -> None:
        self.pending = PendingWrites()
        self.unread = UnreadResponses()

        # The start of the current period of the write rate limit, which is called a window.
        self.window_start_ns = now_ns

        # The commands that remain in this window. A large write can make the number negative.
        self.writes_left = writes


class Ledger:
    """The resources that all tenants currently use on this node."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.pending = PendingWrites()

        # The units that each account holds, by the name of the resource.
        self.resources: dict[str, SharedLimit] = {}

        # The state of each tenant, which exists while one of its accounts has a `Usage`.
        self.tenants = WeakValueDictionary[str, TenantState]()

        self.locked_minute = 0  # The clock's minute for which newly locked keys are being counted.


def limit_reached(
    account: str,
    resource: str,
    limit: int,
    *,
    tenant_has_room: bool,
    is_node_wide: bool = False,
    remedy: str = USE_ANOTHER_NODE,
    wait_s: float = 1.0,
) -> Overloaded:
    """Build the error for a limit.

    An example is "The identity 'pay' has reached its limit of 64 watches on this node."

    Args:
        account: The identity or address whose request is refused.
        resource: The name of the resource, such as "watches".
        limit: The number of units that are allowed.
        tenant_has_room: Whether only this account has used up its share. The error then names the
            account instead of its tenant.
        is_node_wide: Whether ``limit`` applies to all tenants together.
        remedy: The alternative to a later retry, as the end of a sentence.
        wait_s: How long the client should wait before it retries.
    """
    tenant = tenant_of(account)
    if is_node_wide:
        problem = f"its share of the {limit} {resource} of this node"
    elif tenant_has_room:
        problem = (
            f"its share of the {limit} {resource} that {describe(tenant)} may have on this node"
        )
    else:
        problem = f"its limit of {limit} {resource} on this node"

    who = describe(account if tenant_has_room else tenant, "The")
    return Overloaded(f"{who} has reached {problem}. Retry later, or {remedy}.", retry_after=wait_s)


class WriteUsage:
    """The writes of one account. Each write calls ``begin``, and ``end`` once it has a result."""

    def __init__(
        self, account: str, tenant_name: str, tenant: TenantState, ledger: Ledger, rate_max: int
    ) -> None:
        self._account = account
        self._is_subject = tenant_name != account
        self._tenant = tenant
        self._ledger = ledger
        self._rate_max = rate_max  # The tenant's budget of commands for each window.
        self._pending_commands = 0
        self._pending_bytes = 0
        self._last_window_ns = 0  # The start of the window in which this subject last wrote.

        # The commands that this subject wrote in its last window. A new window starts from zero.
        self._written = 0

    def is_far_from_limits(self, commands: int, size: int) -> bool:
        """Return True if ``begin`` would accept these commands, even as separate writes."""
        of_node = self._ledger.pending
        tenant = self._tenant
        written = self._written if self._last_window_ns == tenant.window_start_ns else 0
        return (
            2 * (of_node.commands + commands) < _WAITING_COMMANDS_MAX
            and 2 * (of_node.bytes + size) < _WAITING_BYTES_MAX
            and fair_room(tenant.writes_left, written) >= commands
        )

    def begin(self, commands: int, size: int) -> None:
        """Count a write toward the rate, and as pending until ``end`` is called.

        Raises:
            Overloaded: The client has too many pending writes or has exceeded its write rate.
        """
        tenant = self._tenant
        of_tenant = tenant.pending
        of_node = self._ledger.pending

        # Check the pending writes. A subject's share is half of its tenant's limit, so no share can
        # be used up while the whole node has less than that half.
        if 2 * of_node.commands >= _WAITING_COMMANDS_MAX or 2 * of_node.bytes >= _WAITING_BYTES_MAX:
            self._require_room(
                "pending writes",
                _WAITING_COMMANDS_MAX,
                of_account=self._pending_commands,
                of_tenant=of_tenant.commands,
                of_node=of_node.commands,
            )
            self._require_room(
                "bytes of pending writes",
                _WAITING_BYTES_MAX,
                of_account=self._pending_bytes,
                of_tenant=of_tenant.bytes,
                of_node=of_node.bytes,
            )

        # Check the write rate. A subject gets only a share of what its tenant has left.
        if self._is_subject:
            written = self._written if self._last_window_ns == tenant.window_start_ns else 0
            if not fair_room(tenant.writes_left, written):
                self._start_window_or_raise()
                written = 0
            self._last_window_ns = tenant.window_start_ns
            self._written = written + commands
        elif tenant.writes_left <= 0:
            self._start_window_or_raise()

        tenant.writes_left -= commands
        self._pending_commands += commands
        self._pending_bytes += size
        of_tenant.commands += commands
        of_tenant.bytes += size
        of_node.commands += commands
        of_node.bytes += size

    def end(self, commands: int, size: int) -> None:
        of_tenant = self._tenant.pending
        of_node = self._ledger.pending

        self._pending_commands -= commands
        self._pending_bytes -= size
        of_tenant.commands -= commands
        of_tenant.bytes -= size
        of_node.commands -= commands
        of_node.bytes -= size

    def _require_room(
        self, resource: str, tenant_limit: int, *, of_account: int, of_tenant: int, of_node: int
    ) -> None:
        """Raise ``Overloaded`` if the account or its tenant may have no more pending writes.

        The keyword arguments are the commands, or the bytes, that are pending at each level.
        """
        if not of_tenant:
            return  # An idle tenant may always write, even if the node is over its limit.

        # A tenant is bound by its share of the node's limit, and by its own limit.
        node_limit = _ALL_TENANTS_FACTOR * tenant_limit
        room_in_node_limit = fair_room(node_limit - of_node, of_tenant)
        room_in_tenant_limit = tenant_limit - of_tenant
        tenant_room = min(room_in_node_limit, room_in_tenant_limit)

        account_room = fair_room(tenant_room, of_account) if self._is_subject else tenant_room
        if tenant_room > 0 and account_room > 0:
            return

        is_node_limit_tighter = room_in_node_limit < room_in_tenant_limit
        raise limit_reached(
            self._account,
            resource,
            node_limit if is_node_limit_tighter else tenant_limit,
            tenant_has_room=tenant_room > 0,
            is_node_wide=is_node_limit_tighter,
            wait_s=0.1,
        )

    def _start_window_or_raise(self) -> None:
        """Start the tenant's next window, or raise ``Overloaded`` if it is too early.

        A large write may exceed the budget of a window. The next window then starts proportionally
        later, so the average rate stays within the limit.
        """
        tenant = self._tenant
        limit = self._rate_max
        now_ns = self._ledger.clock()
        overdraft = max(0, -tenant.writes_left)
        due_ns = tenant.window_start_ns + _SECOND_NS * (limit + overdraft) // limit

        if now_ns < due_ns:
            raise limit_reached(
                self._account,
                "writes per second",
                limit,
                tenant_has_room=tenant.writes_left > 0,
                remedy="start the nodes with --limit writes=N",
                wait_s=(due_ns - now_ns) / 1e9,
            )

        tenant.window_start_ns = now_ns
        tenant.writes_left = limit


class Limits(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The limits of each tenant, which are configured with ``serve --limit``."""

    instances: int = 10_000
    checks: int = 10_000
    bytes: int = 64 << 20

    # The maximum number of connections, which allows for the agents of 5,000 machines.
    connections: int = 16_384

    watches: int = 100_000

    # The maximum number of commands per second. The default is more than a node handles in separate
    # requests, so it only caps bulk writes. The limit on pending commands, not this rate, keeps the
    # write queue available to other tenants.
    writes: int = 250_000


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
        self.unread = tenant.unread  # The unread responses of the whole tenant.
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
