"""The counters behind the limits that ``limits`` and ``write_limits`` enforce.

Each client counts toward an *account* (an identity or an address), and accounts are grouped into
*tenants* (see ``tenants``). A write is *pending* from its submission until its result is known.
"""

from collections.abc import Callable
from weakref import WeakValueDictionary

from waypost._server.registry.auth.unread import UnreadResponses
from waypost._server.tenants import SharedLimit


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
        self.window_start_ns = now_ns
        """The start of the current period of the write rate limit, which is called a window."""
        self.writes_left = writes
        """The commands that remain in this window. A large write can make the number negative."""


class Ledger:
    """The resources that all tenants currently use on this node."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.pending = PendingWrites()
        self.resources: dict[str, SharedLimit] = {}
        """The units that each account holds, by the name of the resource."""
        self.tenants = WeakValueDictionary[str, TenantState]()
        """The state of each tenant, which exists while one of its accounts has a ``Usage``."""
        self.locked_minute = 0
        """The minute of the clock for which newly locked keys are currently counted."""
