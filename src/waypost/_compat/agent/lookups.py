"""Decide when the agent's APIs respond from the cache, and keep the cache current.

- A node gets ``STALE_AFTER_S`` to respond if the cache can serve the request.
- During an outage and shortly after it, a worse response does not replace a cached one.
- An entry is refreshed in the background when its service has changed, so that a name which was
  looked up long before an outage does not resolve to the instances of an earlier deployment.
- Only a confirmed revocation empties the cache. Any other failed login is an outage.

A *lookup* is a read that finds services or their instances. An entry's *stamp* records how often
its services had changed when it was fetched, so a stamp that no longer matches means that the entry
is outdated. Each entry counts toward an *account*, which is an identity or a client's address.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

import msgspec

from waypost._compat.agent.cache import DEFAULT_OWNER, Cache, Entry, Key
from waypost._compat.agent.session import AgentSession
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.native.change_counters import stamp_of
from waypost._server.runtime.tasks import cancel_all
from waypost._server.tenants import account_at, in_turns, is_address
from waypost.errors import WaypostError

log = logging.getLogger("waypost.agent")

_T = TypeVar("_T")

STALE_AFTER_S: Final = 0.5
"""How long to wait for the node if a cached response exists. Some clients give up after 1 s."""
LATE_S: Final = 5.0
"""The timeout of a request that no client waits for.

It need not be shorter, because the agent fails over from a node that hangs before this time.
"""
SETTLE_S: Final = 10.0
"""How long after an outage the catalog may lack providers. They reconnect within a few seconds."""
TICK_S: Final = 1.0
"""How often the cache is saved and checked for outdated entries.

The agent learns of changes from the responses to its heartbeats, which have the same interval.
"""
REFRESHES_PER_TICK: Final = 5
"""The limit on refreshes. After a failover, all agents of a node refresh all of their entries."""
REFRESH_BYTES_PER_S: Final = 512 << 10
"""The limit on refreshed data, so that a large service that changes constantly costs little."""
RETRY_TICKS: Final = 3
"""The delay before a failed refresh is repeated, so that other entries get their turn meanwhile."""
AGE_S_MAX: Final = 300.0
"""The age at which any entry is refreshed, because the change counters cover only services."""
SCAN_S: Final = 10.0
"""How often the ages of the entries are checked. It is short compared with ``AGE_S_MAX``."""
UNUSED_S: Final = 7 * 86_400.0
"""How long an entry stays without a request. A connection pool can run for days on one lookup."""
_ANY_ADDRESS: Final = account_at("")
"""An account that stands for all clients without a token, whatever their address."""

Refresh = Callable[[Entry], Awaitable[None]]


class NodeSnapshot(msgspec.Struct, frozen=True, gc=False):
    """What the agent knew about its node when it sent a request.

    These values can change while the request is in flight, and would then not fit the response.
    """

    cluster: str
    """The id of the registry, which a restore from a backup changes."""
    changes: bytes
    """The node's change counters, from which the stamp of the new entry is taken."""
    is_current: bool
    """False if the node may lag behind the cluster, and so may lack a new token or grant."""


class _Scan(msgspec.Struct, frozen=True):
    """The result of a search for outdated entries, and the state in which the search was made."""

    outdated: list[Entry] = []
    changes: bytes = b""
    default_token: str = ""
    at_s: float = 0.0


class Lookups:
    """The cache of one agent, with the rules that its APIs share."""

    def __init__(self, cache: Cache, session: AgentSession) -> None:
        self.cache = cache
        self._session = session
        self._late: dict[Key, asyncio.Task[Any]] = {}
        """The requests that continue although their clients got a cached response."""

    def find(self, key: Key) -> Entry | None:
        """Return the entry for a client's request."""
        self.honor_revocation()
        return self.cache.use(key)

    def owner_of(self, token: str) -> bytes:
        """Return the owner of the entries for a request's own token, which may be ""."""
        return DEFAULT_OWNER if not token and self._session.default_token() else sha256_of(token)

    def honor_revocation(self) -> None:
        """Empty the cache if the agent's access has been revoked."""
        if self._session.is_revoked:
            self.cache.revoke_all()

    def store(self, entry: Entry, is_empty: Callable[[Entry], bool] | None = None) -> bool:
        """Store a node's response. Return False if the client should get the cached one instead.

        Around an outage, a node may wrongly report that a service has no instances, because their
        providers have not reconnected yet or the node has lost data. The cached lookup is then
        kept. To get this protection, a caller passes ``is_empty``, a function that returns True for
        an entry without a usable instance.
        """
        old = self.cache.get(entry.key)
        if is_empty is not None and old is not None and self._is_protected(old):
            has_lost_data = entry.cluster != old.cluster or entry.revision < old.revision
            if not is_empty(old) and (has_lost_data or is_empty(entry)):
                return False

        # An agent whose access is revoked caches nothing, but still passes on the response.
        if not self._session.is_revoked:
            self.cache.put(entry)
        return True

    def _is_protected(self, entry: Entry) -> bool:
        """Return True during an outage. For ``SETTLE_S`` after it, do so for the older entries."""
        session = self._session
        if session.refusal is not None:
            return False  # The agent is out of sync because it is refused, which is no outage.
        if not session.is_in_sync:
            return True

        recovered_at_s = session.sync.synced_at_s
        has_just_recovered = recovered_at_s > time.monotonic() - SETTLE_S
        return has_just_recovered and entry.fetched_s < recovered_at_s

    async def fetch_with_short_timeout(
        self, key: Key, fetch: Callable[[], Coroutine[Any, Any, _T]]
    ) -> _T:
        """Return the result of ``fetch``, or raise ``TimeoutError`` after ``STALE_AFTER_S``.

        One late request per entry continues, so that a slow node still updates the cache. No other
        request for that entry is sent meanwhile.
        """
        if key in self._late:
            raise TimeoutError

        task = asyncio.get_running_loop().create_task(fetch())
        try:
            await asyncio.wait([task], timeout=STALE_AFTER_S)
            if not task.done():
                raise TimeoutError
        except BaseException:
            self._leave_running(key, task)
            raise
        return task.result()

    def _leave_running(self, key: Key, task: "asyncio.Task[Any]") -> None:
        """Let a late request continue for ``LATE_S``, or cancel it if the entry has one already."""
        is_first = self._late.setdefault(key, task) is task
        timeout_s = LATE_S if is_first else 0
        timer = asyncio.get_running_loop().call_later(timeout_s, task.cancel)

        def end(_: object) -> None:
            timer.cancel()
            if is_first:
                del self._late[key]
            if not task.cancelled():
                task.exception()  # No client waits for the error.

        task.add_done_callback(end)

    async def stop(self) -> None:
        """End the late requests, and save the cache."""
        await cancel_all(self._late.values())
        await self._save(is_last=True)

    async def keep_saved(self) -> None:
        """Save the cache after each change until the task is canceled."""
        while True:
            await asyncio.sleep(TICK_S)
            await self._save(is_last=False)

    async def _save(self, *, is_last: bool) -> None:
        self.honor_revocation()
        await self.cache.save(is_last=is_last)

    async def keep_current(self, refresh: Refresh) -> None:
        """Pass each outdated entry to ``refresh`` until the task is canceled."""
        scan = _Scan()
        while True:
            await asyncio.sleep(TICK_S)
            if not self._session.is_in_sync:
                continue

            now_s = time.monotonic()
            if self._needs_new_scan(scan, now_s):
                scan = self._scan(scan, now_s)
            await self._refresh_some(scan.outdated, refresh, now_s)

    def _needs_new_scan(self, scan: _Scan, now_s: float) -> bool:
        if scan.outdated:
            return True  # The previous tick has refreshed some entries, so the list is obsolete.
        session = self._session
        has_changed = (
            session.changes != scan.changes or session.default_token() != scan.default_token
        )
        return has_changed or now_s - scan.at_s > SCAN_S

    def _scan(self, previous: _Scan, now_s: float) -> _Scan:
        """Drop the entries that are no longer needed, and find the outdated ones."""
        default_token = self._session.default_token()
        if default_token != previous.default_token:
            self._outdate_default_token(is_replaced=bool(previous.default_token))

        for entry in self.cache:
            if now_s - entry.used_s > UNUSED_S:
                self.cache.drop(entry.key)

        return _Scan(self._outdated(now_s), self._session.changes, default_token, now_s)

    def _outdate_default_token(self, *, is_replaced: bool) -> None:
        """Have the default token's entries refreshed, because a new token may have other grants."""
        for entry in self.cache:
            if not entry.uses_default_token:
                continue
            entry.stamp = b""  # An empty stamp forces a refresh.

            # An entry that stores no request cannot be refreshed, so it must go with its token.
            if is_replaced and not entry.request:
                self.cache.drop(entry.key)

    def _outdated(self, now_s: float) -> list[Entry]:
        """Return the entries whose services have changed, and at most one that is merely old.

        The accounts take turns in the result, so that one tenant cannot delay the others. That
        matters most after a token is revoked, which outdates all entries: each account's first
        refresh comes early, and shows whether its token still works.
        """
        changes = self._session.changes
        changed: list[Entry] = []
        old: list[Entry] = []
        for entry in sorted(self.cache, key=lambda entry: (entry.is_disposable, entry.checked_s)):
            if not self.cache.can_refresh(entry):
                continue
            if entry.stamp != stamp_of(changes, entry.counters):
                changed.append(entry)
            elif now_s - entry.checked_s > AGE_S_MAX:
                old.append(entry)
        return [*in_turns(changed, _account_for_turns, lambda entry: entry.size), *old[:1]]

    async def _refresh_some(self, outdated: list[Entry], refresh: Refresh, now_s: float) -> None:
        """Refresh the first few entries, except those that were attempted in the last few ticks."""
        attempted_before_s = now_s - RETRY_TICKS * TICK_S
        due = [entry for entry in outdated if entry.attempted_s <= attempted_before_s]
        for entry in due[:REFRESHES_PER_TICK]:
            is_still_cached = self.cache.get(entry.key) is entry
            if is_still_cached:
                await _try_refresh(refresh, entry)
                entry.attempted_s = time.monotonic()
                await asyncio.sleep(len(entry.body) / REFRESH_BYTES_PER_S)


async def _try_refresh(refresh: Refresh, entry: Entry) -> None:
    try:
        async with asyncio.timeout(LATE_S):
            await refresh(entry)
    except (TimeoutError, WaypostError):
        pass
    except Exception:  # A client chose the request, so it must not be able to stop the agent.
        log.exception("The refresh of a cached response failed unexpectedly.")


def _account_for_turns(entry: Entry) -> str:
    """Return the account in whose turn an entry is refreshed.

    A client without a token could look up made-up names from many addresses, and get a turn for
    each address. All such entries therefore share one account.
    """
    may_be_made_up = entry.is_disposable
    has_no_identity = is_address(entry.account)
    return _ANY_ADDRESS if may_be_made_up and has_no_identity else entry.account
