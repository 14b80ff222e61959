"""Divide the threads and the cache for DNS lookups among a node's clients.

Health checks make a node look up names that its clients have chosen. One client with many or slow
names must not block the checks of the others, so each lookup counts toward an account.
"""

from collections import Counter
from typing import Final, NamedTuple

from waypost._base.net.host_names import NAMES_MAX, THREADS_MAX, LookupPolicy
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import FairQueue, SharedLimit, tenant_of

# The most names that stay when the full cache is cleared. Half keeps the clearing rare.
RETAINED_MAX: Final = NAMES_MAX // 2

# The number of names that `use` keeps once there are too many. Half keeps its sorting rare.
_RETAINED_AFTER_TRIM: Final = RETAINED_MAX // 2


class _Request(NamedTuple):
    account: str
    host: str


class LookupShares(LookupPolicy):
    """Lets the accounts take turns at lookups. The node itself (account "") may use all threads.

    A lookup counts until its thread ends, which can be long after its caller has given up. A name
    waits in the queue of each account that needs it, so no account can hold it back for another.
    """

    def __init__(self) -> None:
        self._threads = SharedLimit(THREADS_MAX)
        # The requests for names without a cached result. They go before the refreshes.
        self._first_lookups = FairQueue[_Request]()
        self._refreshes = FairQueue[_Request]()
        # The queue that holds each waiting request, by host name and then by account.
        self._waiting: dict[str, dict[str, FairQueue[_Request]]] = {}
        self._running: dict[str, str] = {}  # The account of each name that has a thread.
        self._uses = set[tuple[str, str]]()  # The (tenant, host name) pairs of recent requests.

    def push(self, host: str, *, is_new: bool) -> None:
        account = ACCOUNT.get()
        queue = self._first_lookups if is_new else self._refreshes
        queue_by_account = self._waiting.setdefault(host, {})
        queue = queue_by_account.setdefault(account, queue)  # A waiting name keeps its queue.
        queue.push(account, _Request(account, host))

    def pop(self) -> str | None:
        item = self._first_lookups.pop(self._threads) or self._refreshes.pop(self._threads)
        if item is None:
            return None

        # One lookup serves all accounts, so remove the requests of the others for this name.
        account, host = item
        for other, queue in self._waiting.pop(host).items():
            if other != account:
                queue.remove(other, _Request(other, host))

        if account:
            self._running[host] = account
            self._threads.add(account)
        return host

    def done(self, host: str) -> None:
        account = self._running.pop(host, "")
        if account:
            self._threads.add(account, -1)

    def use(self, host: str) -> None:
        """Record a name as one to keep when the cache is cleared.

        A check needs its last known address while the name server is down. If there are too many
        names, those of the tenants with the fewest names are kept.
        """
        self._uses.add((tenant_of(ACCOUNT.get()), host))
        if len(self._uses) > RETAINED_MAX:
            counts = Counter(tenant for tenant, _ in self._uses)

            def size_of_tenant(use: tuple[str, str]) -> int:
                tenant, _ = use
                return counts[tenant]

            smallest_first = sorted(self._uses, key=size_of_tenant)
            self._uses = set(smallest_first[:_RETAINED_AFTER_TRIM])

    def retained(self) -> set[str]:
        return {host for _, host in self._uses}
