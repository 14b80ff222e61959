"""Decide when the agent responds from its cache, and keep the cached responses current.

The Consul API, DNS and xDS share these rules:

- If the cache can serve a request, the node gets ``STALE_AFTER_S`` to respond, plus the time that
  the request spends on the network.
- During an outage and shortly after it, a worse response does not replace a cached lookup.
- The cache is emptied if the registry has revoked the access of the agent itself. Any other failed
  login of the agent counts as an outage.

``Refresher`` refreshes entries in the background. Without it, a name that was looked up long before
an outage would resolve to the instances of an earlier deployment. An entry is refreshed for one of
two reasons:

- Its services have changed. The node sends change counters with the response to each heartbeat, and
  the entry's ``stamp`` has the values that its counters had when it was fetched. If the values
  differ now, the entry is outdated.
- It is old: it was neither fetched nor tried for ``AGE_S_MAX`` (see ``Entry.checked_s``).

The refreshes are limited, so the accounts take turns.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec

from waypost._base.net.silence import SilenceTimer
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.native.change_counters import stamp_of
from waypost._compat.agent.cache import DEFAULT_TOKEN_KEY, Cache, Entry, Key
from waypost._compat.agent.session import AgentSession
from waypost._server.runtime.tasks import cancel_all
from waypost._server.tenants import account_at, in_turns, is_address
from waypost.errors import WaypostError

# How long to wait for the node if a cached response exists. Some clients give up after 1 s.
STALE_AFTER_S: Final = 0.5

# The round trips of a request that needs a new tunnel: TCP, TLS, the first frame and the request.
_ROUND_TRIPS: Final = 4

# The timeout of a request that no client waits for. It need not be shorter, because the agent fails
# over from a node that hangs before this time.
LATE_S: Final = 5.0

# How long after an outage the catalog may lack providers. They reconnect within a few seconds.
SETTLE_S: Final = 10.0

SAVE_S: Final = 1.0  # How often a changed cache is saved.

log = logging.getLogger("waypost.agent")

# How often the cache is checked for outdated entries. The agent learns of changes from the
# responses to its heartbeats, which have the same interval.
TICK_S: Final = 1.0

# The limit on refreshes. After a failover, all agents of a node refresh all of their entries.
REFRESHES_PER_TICK: Final = 5

# The limit on refreshed data, so that a large service that changes constantly costs little.
REFRESH_BYTES_PER_S: Final = 512 << 10

# The delay before a failed refresh is repeated, so that other entries get their turn meanwhile.
RETRY_TICKS: Final = 3

# The age at which any entry is refreshed, because the change counters cover only services.
AGE_S_MAX: Final = 300.0

# How often the ages of the entries are checked. It is short compared with `AGE_S_MAX`.
SCAN_S: Final = 10.0

# How long an entry stays without a request. A connection pool can run for days on one lookup.
UNUSED_S: Final = 7 * 86_400.0

# An account that stands for all clients without a token, whatever their address.
_ANY_ADDRESS: Final = account_at("")

Refresh = Callable[[Entry], Awaitable[None]]


class NodeSnapshot(msgspec.Struct, frozen=True, gc=False):
    """What the agent knew about its node when it sent a request.

    These values can change while the request is in flight, and would then not fit the response.
    """

    cluster: str  # The id of the registry, which a restore from a backup changes.
    # How often each service had changed. A new entry records its values as `Entry.stamp`.
    change_counters: bytes
    # False if the node may lag behind the cluster, and so may lack a new token or grant.
    is_up_to_date: bool


class Lookups:
    def __init__(self, cache: Cache, session: AgentSession) -> None:
        self.cache = cache
        self._session = session
        # The requests that continue although their clients got a cached response.
        self._late: dict[Key, asyncio.Task[Any]] = {}

    def find(self, key: Key) -> Entry | None:
        self.honor_revocation()
        return self.cache.use(key)

    def token_key_of(self, token: str) -> bytes:
        """Return the first part of the cache keys for a request with this token.

        A request without a token is sent with the agent's default token, if the agent has one.
        """
        if not token and self._session.default_token():
            return DEFAULT_TOKEN_KEY
        return sha256_of(token)

    def honor_revocation(self) -> None:
        if self._session.is_revoked:
            self.cache.revoke_all()

    def store(self, entry: Entry) -> None:
        """Cache a node's response, unless the agent's access has been revoked."""
        if not self._session.is_revoked:
            self.cache.put(entry)

    def store_unless_worse(self, new: Entry, test_if_empty: Callable[[Entry], bool]) -> bool:
        """Cache a lookup. Return False instead if the client should get the older, cached one.

        Around an outage, a node may wrongly report that a service has no instances, because their
        providers have not reconnected yet or the node has lost data. A cached lookup that has
        instances is then kept. ``test_if_empty`` returns True for an entry without a usable one.
        """
        old = self.cache.get(new.key)
        if old is not None and self._is_protected(old) and not test_if_empty(old):
            has_lost_data = new.cluster != old.cluster or new.revision < old.revision
            if has_lost_data or test_if_empty(new):
                return False

        self.store(new)
        return True

    def _is_protected(self, entry: Entry) -> bool:
        """Return True if a worse response must not replace an entry now.

        That holds for all entries during an outage. For ``SETTLE_S`` after the outage, it still
        holds for the entries that were fetched before the outage ended.
        """
        session = self._session
        if session.reporter.refusal is not None:
            return False  # The agent is out of sync because it is refused, which is no outage.
        if not session.is_in_sync:
            return True

        recovered_at_s = session.sync.synced_at_s
        has_just_recovered = recovered_at_s > time.monotonic() - SETTLE_S
        return has_just_recovered and entry.fetched_s < recovered_at_s

    @property
    def stale_after_s(self) -> float:
        """How long to wait for the node, at its present distance, if a cached response exists."""
        tunnels = self._session.connections.tunnels
        return STALE_AFTER_S + (0 if tunnels is None else _ROUND_TRIPS * tunnels.round_trip_s)

    async def fetch_with_short_timeout[T](
        self, key: Key, fetch: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        """Return the result of ``fetch``, or raise ``TimeoutError`` after ``stale_after_s``.

        One late request per entry continues, so that a slow node still updates the cache. No other
        request for that entry is sent meanwhile.
        """
        if key in self._late:
            raise TimeoutError

        task = asyncio.get_running_loop().create_task(fetch())
        has_ended = asyncio.Event()
        task.add_done_callback(lambda _: has_ended.set())
        timer = SilenceTimer(self.stale_after_s, has_ended.set)
        try:
            await has_ended.wait()
            if not task.done():
                raise TimeoutError
        except BaseException:
            self._leave_running(key, task)
            raise
        finally:
            timer.cancel()
        return task.result()

    def _leave_running(self, key: Key, task: asyncio.Task[Any]) -> None:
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
        while True:
            await asyncio.sleep(SAVE_S)
            await self._save(is_last=False)

    async def _save(self, *, is_last: bool) -> None:
        self.honor_revocation()
        await self.cache.save(is_last=is_last)


class _Scan(msgspec.Struct, frozen=True):
    """The result of a search for outdated entries, and the state in which the search was made."""

    outdated: list[Entry] = []
    change_counters: bytes = b""
    default_token: str = ""
    at_s: float = 0.0


class Refresher:
    """The task that finds outdated entries on each tick, and refreshes a few of them."""

    def __init__(self, cache: Cache, session: AgentSession, refresh: Refresh) -> None:
        """Set up the refresher.

        ``refresh`` fetches the current response for an entry, and stores it in the cache.
        """
        self._cache = cache
        self._session = session
        self._refresh = refresh

    async def run(self) -> None:
        scan = _Scan()
        while True:
            await asyncio.sleep(TICK_S)
            if not self._session.is_in_sync:
                continue

            now_s = time.monotonic()
            if self._needs_new_scan(scan, now_s):
                scan = self._scan(scan, now_s)
            await self._refresh_some(scan.outdated, now_s)

    def _needs_new_scan(self, scan: _Scan, now_s: float) -> bool:
        if scan.outdated:
            return True  # The previous tick has refreshed some entries, so the list is obsolete.
        return (
            self._session.reporter.change_counters != scan.change_counters
            or self._session.default_token() != scan.default_token
            or now_s - scan.at_s > SCAN_S
        )

    def _scan(self, previous: _Scan, now_s: float) -> _Scan:
        """Drop the entries that are no longer needed, and find the outdated ones."""
        default_token = self._session.default_token()
        if default_token != previous.default_token:
            self._outdate_default_token(is_replaced=bool(previous.default_token))

        for entry in self._cache:
            if now_s - entry.used_s > UNUSED_S:
                self._cache.drop(entry.key)

        change_counters = self._session.reporter.change_counters
        outdated = self._outdated(change_counters, now_s)
        return _Scan(outdated, change_counters, default_token, now_s)

    def _outdate_default_token(self, *, is_replaced: bool) -> None:
        """Force a refresh of the entries for the token that the agent lends to its clients.

        Call this when that token has changed, because the new one may have other grants.
        """
        for entry in self._cache:
            if not entry.uses_default_token:
                continue
            entry.stamp = b""  # An empty stamp forces a refresh.

            # An entry that stores no request cannot be refreshed, so it must go with its token.
            if is_replaced and not entry.request:
                self._cache.drop(entry.key)

    def _outdated(self, change_counters: bytes, now_s: float) -> list[Entry]:
        """Return the entries whose services have changed, and at most one that is merely old.

        The accounts take turns in the result, so that one of them cannot delay the others. That
        matters most when the registry revokes any client's token, which outdates all entries. Each
        account's first refresh then comes early, and shows whether its token still works.
        """
        changed: list[Entry] = []
        old: list[Entry] = []
        for entry in sorted(self._cache, key=_refresh_order):
            if not self._cache.can_refresh(entry):
                continue
            if entry.stamp != stamp_of(change_counters, entry.counters):
                changed.append(entry)
            elif now_s - entry.checked_s > AGE_S_MAX:
                old.append(entry)

        changed_in_turns = in_turns(changed, _account_for_turns, size_of=lambda entry: entry.size)
        return changed_in_turns + old[:1]

    async def _refresh_some(self, outdated: list[Entry], now_s: float) -> None:
        """Refresh the first few entries, except those that were attempted in the last few ticks."""
        attempted_before_s = now_s - RETRY_TICKS * TICK_S
        due = [entry for entry in outdated if entry.attempted_s <= attempted_before_s]
        for entry in due[:REFRESHES_PER_TICK]:
            is_still_cached = self._cache.get(entry.key) is entry
            if is_still_cached:
                await self._try_refresh(entry)
                entry.attempted_s = time.monotonic()
                await asyncio.sleep(len(entry.body) / REFRESH_BYTES_PER_S)

    async def _try_refresh(self, entry: Entry) -> None:
        try:
            async with asyncio.timeout(LATE_S):
                await self._refresh(entry)
        except TimeoutError, WaypostError:
            pass
        except Exception:  # A client chose the request, so it must not be able to stop the agent.
            log.exception("The refresh of a cached response failed unexpectedly.")


def _refresh_order(entry: Entry) -> tuple[bool, float]:
    """Sort the least recently checked entries first, but all disposable ones last.

    An entry is disposable if any made-up name yields such a response, as with "not found".
    """
    return entry.is_disposable, entry.checked_s


def _account_for_turns(entry: Entry) -> str:
    """Return the account in whose turn an entry is refreshed.

    A client without a token could look up made-up names from many addresses, and get a turn for
    each address. The disposable entries of all such clients therefore share one account.
    """
    has_no_identity = is_address(entry.account)
    return _ANY_ADDRESS if entry.is_disposable and has_no_identity else entry.account
