"""Limit the pending writes and the write rate of each tenant.

A client counts toward an *account*, and each account belongs to a *tenant* (see ``tenants``). An
account is a *subject* if its tenant has other accounts too, like the workloads of one trust rule.
A subject may use only a *share* of its tenant's limits: no more than it leaves free, so at most 50
of 100 units. ``fair_room(free, held)`` returns how much of a share is still unused.

There are two limits:

- A write is *pending* until its result is known. The pending commands and their bytes are limited
  for each tenant, and for the whole node, of which each tenant gets a share.
- A tenant has a budget of commands for each *window*. When the budget is used up, the next window
  can start, but no earlier than a second after the start of the current one.
"""

from typing import Final

from waypost._server.registry.auth.ledger import Ledger, TenantState
from waypost._server.registry.auth.limit_errors import limit_reached
from waypost._server.registry.writes.admission import BYTES_WAITING_MAX, COMMANDS_WAITING_MAX
from waypost._server.tenants import fair_room

_WAITING_COMMANDS_MAX: Final = COMMANDS_WAITING_MAX // 8
"""The maximum number of pending commands per tenant, which leaves most of the queue to others."""
_WAITING_BYTES_MAX: Final = BYTES_WAITING_MAX // 8
"""The maximum total size of the pending commands of one tenant, for the same reason."""
_ALL_TENANTS_FACTOR: Final = 3
"""How many times one tenant's limits on pending writes all tenants may use together.

Together, they then stay below the level at which ``admission`` rejects everyone's requests.
"""
_SECOND_NS: Final = 1_000_000_000
"""The minimum length of a window."""


class WriteUsage:
    """The writes of one account. Each write calls ``begin``, and ``end`` once it has a result."""

    def __init__(
        self, account: str, tenant_name: str, tenant: TenantState, ledger: Ledger, rate_max: int
    ) -> None:
        self._account = account
        self._is_subject = tenant_name != account
        self._tenant = tenant
        self._ledger = ledger
        self._rate_max = rate_max
        """The tenant's budget of commands for each window."""
        self._pending_commands = 0
        self._pending_bytes = 0
        self._last_window_ns = 0
        """The start of the window in which this subject last wrote."""
        self._written = 0
        """The commands that this subject wrote in that window. A new window starts from zero."""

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
        """Stop counting a write as pending."""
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
