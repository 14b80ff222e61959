"""Limit each tenant's use of a node, so that one tenant cannot starve the others.

``tenants`` defines the tenants and the shares of their subjects. Admins have no limits. Stored data
is counted separately, when the log is applied (see ``catalog.ownership``).

An *account* is one identity or address. It is a *subject* if it shares its tenant with other
accounts, as the workloads of one trust rule do. Pending writes are counted at three levels: for the
account, for its tenant, and for all tenants. The parameter ``what`` names a resource, in the words
that its error message uses.

A *share* is what ``fair_room`` allows: a tenant or subject may hold no more of a resource than it
leaves free for the others.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from waypost._protocol.access.identities import Quota
from waypost._server.registry.auth.unread import UnreadResponses
from waypost._server.registry.writes.admission import BYTES_WAITING_MAX, COMMANDS_WAITING_MAX
from waypost._server.tenants import SharedLimit, describe, fair_room, tenant_of
from waypost.errors import Overloaded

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
_WAITING_COMMANDS_MAX: Final = COMMANDS_WAITING_MAX // 8
"""The maximum number of pending commands per tenant, which leaves most of the queue to others."""
_WAITING_BYTES_MAX: Final = BYTES_WAITING_MAX // 8
"""The maximum total size of the pending commands of one tenant, for the same reason."""
_ALL_TENANTS_FACTOR: Final = 3
"""How many times one tenant's limits on pending writes all tenants may use together.

Together, they then stay below the level at which ``admission`` rejects everyone's requests.
"""
_SECOND_NS: Final = 1_000_000_000
"""The length of the write rate limit window, in nanoseconds."""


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


class _Pending:
    """The pending writes of an account, a tenant or all tenants.

    Every write updates these counters, so they are plain attributes instead of a ``SharedLimit``.
    """

    __slots__ = ("bytes", "commands")

    def __init__(self) -> None:
        self.commands = 0
        self.bytes = 0


class _Tenant:
    """The state that the accounts of one tenant share."""

    def __init__(self, now_ns: int, writes: int) -> None:
        self.pending = _Pending()
        self.unread = UnreadResponses()
        self.window_start_ns = now_ns
        """The start of the current window of the write rate limit."""
        self.writes_left = writes
        """The commands that remain in this window. A large write can make the number negative."""


class Ledger:
    """The resources that all tenants currently use on this node."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.pending = _Pending()
        self.resources: dict[str, SharedLimit] = {}
        self.tenants = WeakValueDictionary[str, _Tenant]()
        self.locked_minute = 0
        """The minute of the clock for which the ``_LOCKED`` resource currently counts."""


class Usage:
    """The part of a ``Ledger`` that belongs to one identity or address.

    It enforces three kinds of limits:

    - Held resources, such as connections, are counted by ``take`` and ``give_back``.
    - Pending writes are counted from ``begin_write`` to ``end_write``.
    - The write rate is checked in ``begin_write``. The tenant has a budget of ``Limits.writes``
      commands per *window*. When the budget is used up, the next window can start, but no earlier
      than a second after the start of the current one.
    """

    def __init__(self, account: str, limits: Limits, ledger: Ledger) -> None:
        self.account = account
        self.limits = limits
        self.quota = Quota(limits.instances, limits.checks, limits.bytes)
        self._ledger = ledger
        self._tenant_name = tenant_of(account)
        self._is_subject = self._tenant_name != account
        self._tenant = ledger.tenants.setdefault(
            self._tenant_name, _Tenant(ledger.clock(), limits.writes)
        )
        self.unread = self._tenant.unread
        self._pending = _Pending()
        self._window_start_ns = 0
        """The start of the rate limit window in which this subject last wrote."""
        self._written = 0
        """The number of commands that this subject wrote in that window."""

    def take(self, what: str, limit: int, count: int = 1, *, is_shared: bool = False) -> None:
        """Reserve ``count`` units of a resource, or raise ``Overloaded``.

        ``limit`` applies to each tenant, or to all of them together if ``is_shared`` is true.
        """
        resources = self._ledger.resources
        resource = resources.get(what)
        if resource is None:
            resource = SharedLimit(limit) if is_shared else SharedLimit(per_tenant=limit)
            resources[what] = resource

        # Every HTTP request passes here. Below a quarter of the limit, any account has room.
        is_near_limit = count > 0 and 4 * (resource.total + count) > limit
        if is_near_limit and resource.room(self.account) < count:
            tenant_has_room = resource.room_of_tenant(self._tenant_name) >= count
            raise self._too_many(what, limit, tenant_has_room=tenant_has_room, is_shared=is_shared)

        resource.add(self.account, count)

    def give_back(self, what: str, count: int = 1) -> None:
        self._ledger.resources[what].add(self.account, -count)

    def bytes_max(self, what: str) -> int:
        """Return the tenant's limit for ``UNFINISHED`` or ``WATCHED`` bytes."""
        return self.limits.bytes if what == WATCHED else UNFINISHED_BYTES_MAX

    def take_lock(self, size: int) -> None:
        """Count a key that is being locked. Raise ``Overloaded`` if the rate is too high."""
        ledger = self._ledger
        minute = ledger.clock() // (60 * _SECOND_NS)
        if minute != ledger.locked_minute:  # Each minute starts counting from zero.
            ledger.locked_minute = minute
            ledger.resources.pop(_LOCKED, None)
        self.take(_LOCKED, LOCKED_BYTES_PER_MINUTE, size)

    def is_far_from_limits(self, commands: int, size: int) -> bool:
        """Return True if ``begin_write`` would accept these commands, even as separate writes."""
        of_all = self._ledger.pending
        tenant = self._tenant
        written = self._written if self._window_start_ns == tenant.window_start_ns else 0
        return (
            2 * (of_all.commands + commands) < _WAITING_COMMANDS_MAX
            and 2 * (of_all.bytes + size) < _WAITING_BYTES_MAX
            and fair_room(tenant.writes_left, written) >= commands
        )

    def begin_write(self, commands: int, size: int) -> None:
        """Count a write as pending until ``end_write`` is called.

        Raises:
            Overloaded: The client has too many pending writes or has exceeded its write rate.
        """
        tenant = self._tenant
        own = self._pending
        of_tenant = tenant.pending
        of_all = self._ledger.pending

        # Check the pending writes. While all tenants together have less than half of one tenant's
        # limits, nobody can have used up a share, so the slower checks are skipped.
        if 2 * of_all.commands >= _WAITING_COMMANDS_MAX or 2 * of_all.bytes >= _WAITING_BYTES_MAX:
            self._require_room("pending writes", "commands", _WAITING_COMMANDS_MAX)
            self._require_room("bytes of pending writes", "bytes", _WAITING_BYTES_MAX)

        # Check the write rate. A subject gets only a share of what its tenant has left.
        if self._is_subject:
            # The subject's count is outdated if the tenant has started a new window since.
            written = self._written if self._window_start_ns == tenant.window_start_ns else 0
            if not fair_room(tenant.writes_left, written):
                self._start_window_or_raise()
                written = 0
            self._window_start_ns = tenant.window_start_ns
            self._written = written + commands
        elif tenant.writes_left <= 0:
            self._start_window_or_raise()

        tenant.writes_left -= commands
        own.commands += commands
        own.bytes += size
        of_tenant.commands += commands
        of_tenant.bytes += size
        of_all.commands += commands
        of_all.bytes += size

    def end_write(self, commands: int, size: int) -> None:
        own = self._pending
        of_tenant = self._tenant.pending
        of_all = self._ledger.pending

        own.commands -= commands
        own.bytes -= size
        of_tenant.commands -= commands
        of_tenant.bytes -= size
        of_all.commands -= commands
        of_all.bytes -= size

    def _require_room(self, what: str, field: str, limit: int) -> None:
        """Raise ``Overloaded`` if the account or its tenant has its share of the pending writes.

        ``field`` is the counter of ``_Pending`` to check, and ``limit`` is its limit for one
        tenant.
        """
        own = getattr(self._pending, field)
        of_tenant = getattr(self._tenant.pending, field)
        of_all = getattr(self._ledger.pending, field)
        if not of_tenant:
            return  # An idle tenant may always write, even if others have exceeded the capacity.

        # A tenant is bound by its share of the common capacity, and by its own limit.
        capacity = _ALL_TENANTS_FACTOR * limit
        room_in_share = fair_room(capacity - of_all, of_tenant)
        room_in_limit = limit - of_tenant
        tenant_room = min(room_in_share, room_in_limit)
        account_room = fair_room(tenant_room, own) if self._is_subject else tenant_room
        if tenant_room > 0 and account_room > 0:
            return

        is_shared = room_in_share < room_in_limit
        raise self._too_many(
            what,
            capacity if is_shared else limit,
            tenant_has_room=tenant_room > 0,
            is_shared=is_shared,
            wait_s=0.1,
        )

    def _start_window_or_raise(self) -> None:
        """Start the next rate limit window, or raise ``Overloaded`` if it is too early.

        A large write may exceed the budget of a window. The next window then starts proportionally
        later, so the average rate stays within the limit.
        """
        tenant = self._tenant
        limit = self.limits.writes
        now_ns = self._ledger.clock()
        overdraft = max(0, -tenant.writes_left)
        due_ns = tenant.window_start_ns + _SECOND_NS * (limit + overdraft) // limit

        if now_ns < due_ns:
            wait_s = (due_ns - now_ns) / 1e9
            raise self._too_many(
                "writes per second", limit, tenant_has_room=tenant.writes_left > 0, wait_s=wait_s
            )

        tenant.window_start_ns = now_ns
        tenant.writes_left = limit

    def _too_many(
        self,
        what: str,
        limit: int,
        *,
        tenant_has_room: bool,
        is_shared: bool = False,
        wait_s: float = 1.0,
    ) -> Overloaded:
        """Build the error for a limit.

        If ``tenant_has_room``, only this account has used up its share, and the error names the
        account. ``is_shared`` means that ``limit`` applies to all tenants together.
        """
        tenant = describe(self._tenant_name)
        if is_shared:
            problem = f"its share of the {limit} {what} of this node"
        elif tenant_has_room:
            problem = f"its share of the {limit} {what} that {tenant} may have on this node"
        else:
            problem = f"its limit of {limit} {what} on this node"

        # Some resources have the name of their ``--limit`` option, and two have another name.
        option = {WATCHED: "bytes", "writes per second": "writes"}.get(what, what)
        if option in Limits.__struct_fields__:
            remedy = f"start the nodes with --limit {option}=N"
        elif what == FILES:
            remedy = "raise the node's open-file limit"
        else:
            remedy = "use another node"

        party = describe(self.account if tenant_has_room else self._tenant_name, "The")
        return Overloaded(
            f"{party} has reached {problem}. Retry later, or {remedy}.", retry_after=wait_s
        )


@contextmanager
def share_of(usage: Usage | None, what: str, of_all: int) -> Generator[None]:
    """Reserve one of the ``of_all`` units that all tenants share, during the ``with`` block."""
    if usage is not None:
        usage.take(what, of_all, is_shared=True)
    try:
        yield
    finally:
        if usage is not None:
            usage.give_back(what)
